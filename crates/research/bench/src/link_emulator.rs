//! A TCP proxy that emulates a network link by adding latency and limiting bandwidth.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::net::sockopt::set_socket_recv_buffer_size;

const CHUNK_BYTES: usize = 16 << 10;
/// Maximum number of queued chunks per connection and direction. A full queue applies backpressure
/// to the sender.
const MAX_CHUNKS_IN_FLIGHT: usize = 1024;
/// Receive buffer size on a bandwidth-limited link. The kernel's default buffer would absorb
/// megabytes and hide the limit from the sender.
const BUFFER_BYTES: usize = 64 << 10;

/// Data in flight, with its delivery time.
type Chunk = (Instant, Vec<u8>);

/// Latency and bandwidth of an emulated link.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LinkConfig {
    /// One-way latency.
    pub(crate) delay: Duration,
    /// Bandwidth per direction, shared by all connections. `None` means unlimited.
    pub(crate) bytes_per_second: Option<f64>,
}

/// One direction of a link.
#[derive(Debug)]
struct Direction {
    link: LinkConfig,
    /// Time at which all data accepted so far will have been transmitted.
    busy_until: Mutex<Instant>,
}

impl Direction {
    fn new(link: LinkConfig) -> Arc<Self> {
        let busy_until = Mutex::new(Instant::now());
        Arc::new(Self { link, busy_until })
    }

    /// Blocks until `bytes` bytes have been transmitted, and returns their delivery time.
    fn transmit(&self, bytes: usize) -> Instant {
        let now = Instant::now();
        let Some(rate) = self.link.bytes_per_second else {
            return now + self.link.delay;
        };
        let sent_at = {
            let mut busy_until = self.busy_until.lock().expect("the lock is not poisoned");
            *busy_until = now.max(*busy_until) + Duration::from_secs_f64(bytes as f64 / rate);
            *busy_until
        };
        thread::sleep(sent_at.saturating_duration_since(now));
        sent_at + self.link.delay
    }
}

/// Starts a proxy that forwards connections to `target` over the emulated link, and returns its
/// address. The proxy runs until the process exits.
pub(crate) fn start(target: SocketAddr, link: LinkConfig) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let (upstream, downstream) = (Direction::new(link), Direction::new(link));
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // If the target is not listening, close the client's connection immediately.
            if let Ok(server) = TcpStream::connect(target) {
                let _ = forward(&client, &server, &upstream)
                    .and_then(|()| forward(&server, &client, &downstream));
            }
        }
    });
    Ok(address)
}

/// Spawns threads that forward the data from `from` to `to`.
fn forward(from: &TcpStream, to: &TcpStream, direction: &Arc<Direction>) -> std::io::Result<()> {
    to.set_nodelay(true)?;
    if direction.link.bytes_per_second.is_some() {
        set_socket_recv_buffer_size(from, BUFFER_BYTES)?;
    }
    let (from, to, direction) = (from.try_clone()?, to.try_clone()?, Arc::clone(direction));
    let (sender, receiver) = sync_channel(MAX_CHUNKS_IN_FLIGHT);
    thread::spawn(move || read_chunks(from, &direction, &sender));
    thread::spawn(move || write_chunks(to, &receiver));
    Ok(())
}

fn read_chunks(mut from: TcpStream, direction: &Direction, sender: &SyncSender<Chunk>) {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut chunk) {
        let delayed = (direction.transmit(bytes), chunk[..bytes].to_vec());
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
