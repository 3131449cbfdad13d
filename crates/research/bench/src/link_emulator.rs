//! A TCP proxy that emulates a network link by adding latency.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

const CHUNK_BYTES: usize = 16 << 10;
/// Maximum number of queued chunks per connection and direction. A full queue applies backpressure
/// to the sender.
const MAX_CHUNKS_IN_FLIGHT: usize = 1024;

/// Data in flight, with its delivery time.
type Chunk = (Instant, Vec<u8>);

/// Starts a proxy that forwards connections to `target` with a one-way `delay`, and returns its
/// address. The proxy runs until the process exits.
pub(crate) fn start(target: SocketAddr, delay: Duration) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // If the target is not listening, close the client's connection immediately.
            if let Ok(server) = TcpStream::connect(target) {
                let _ = forward(&client, &server, delay)
                    .and_then(|()| forward(&server, &client, delay));
            }
        }
    });
    Ok(address)
}

/// Spawns threads that forward the data from `from` to `to`.
fn forward(from: &TcpStream, to: &TcpStream, delay: Duration) -> std::io::Result<()> {
    to.set_nodelay(true)?;
    let (from, to) = (from.try_clone()?, to.try_clone()?);
    let (sender, receiver) = sync_channel(MAX_CHUNKS_IN_FLIGHT);
    thread::spawn(move || read_chunks(from, delay, &sender));
    thread::spawn(move || write_chunks(to, &receiver));
    Ok(())
}

fn read_chunks(mut from: TcpStream, delay: Duration, sender: &SyncSender<Chunk>) {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut chunk) {
        let delayed = (Instant::now() + delay, chunk[..bytes].to_vec());
        if sender.send(delayed).is_err() {
            break;
        }
    }
}

fn write_chunks(mut to: TcpStream, receiver: &Receiver<Chunk>) {
    for (due, bytes) in receiver {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        if to.write_all(&bytes).is_err() {
            break;
        }
    }
    // Propagate the end of the stream.
    let _ = to.shutdown(Shutdown::Both);
}

/// Returns a loopback address with a currently unused port.
pub(crate) fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}
