//! A way between two processes of this machine that is like one between machines: it takes its time, or carries only so
//! much a second.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::net::sockopt::set_socket_recv_buffer_size;

const CHUNK_BYTES: usize = 16 << 10;
/// Chunks that may be under way. More wait where they come from, as with a network.
const MAX_CHUNKS_IN_FLIGHT: usize = 1024;
/// A network takes no more than it can carry soon. The system's buffers would take megabytes.
const BUFFER_BYTES: usize = 64 << 10;

/// What was said, and when it arrives.
type Chunk = (Instant, Vec<u8>);

/// How a way is.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LinkConfig {
    /// How long it takes, in one direction.
    pub(crate) delay: Duration,
    /// How much all connections together can say in one direction, if there is a bound.
    pub(crate) bytes_per_second: Option<f64>,
}

/// One direction of a way.
#[derive(Debug)]
struct Direction {
    link: LinkConfig,
    /// When all that was said is on its way.
    busy_until: Mutex<Instant>,
}

impl Direction {
    fn new(link: LinkConfig) -> Arc<Self> {
        let busy_until = Mutex::new(Instant::now());
        Arc::new(Self { link, busy_until })
    }

    /// Waits until so many bytes have gone; returns when they arrive.
    fn transmit(&self, bytes: usize) -> Instant {
        let now = Instant::now();
        let Some(rate) = self.link.bytes_per_second else {
            return now + self.link.delay;
        };
        let sent_at = {
            let mut busy_until = self
                .busy_until
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            *busy_until = now.max(*busy_until) + Duration::from_secs_f64(bytes as f64 / rate);
            *busy_until
        };
        thread::sleep(sent_at.saturating_duration_since(now));
        sent_at + self.link.delay
    }
}

/// Listens in the place of a server at `to`, for as long as this process lives; whatever is said to that, or by it,
/// goes this way. Returns where.
pub(crate) fn start(target: SocketAddr, link: LinkConfig) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let (upstream, downstream) = (Direction::new(link), Direction::new(link));
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // If nobody listens there, the connection ends at once, as it would without the distance.
            if let Ok(server) = TcpStream::connect(target) {
                let _ = forward(&client, &server, &upstream)
                    .and_then(|()| forward(&server, &client, &downstream));
            }
        }
    });
    Ok(address)
}

/// Carries what `from` says to `to`.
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
    // The end travels, too.
    let _ = to.shutdown(Shutdown::Both);
}

/// An address at which nobody listens.
pub(crate) fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}
