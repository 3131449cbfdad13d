//! A TCP proxy between a worker and the page server. It delays or drops traffic and closes
//! connections, without needing privileges.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::plan::Direction;

/// Interval at which a stalled forwarding thread rechecks the mode.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How the proxy treats traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Forward all bytes.
    Pass,
    /// Hold bytes until the mode changes.
    Stall(Direction),
    /// Drop bytes. The connection must be closed before leaving this mode, because the stream has a
    /// gap.
    Discard(Direction),
    /// Close new connections immediately.
    Refuse,
}

/// The proxy for one worker.
#[derive(Debug)]
pub(crate) struct Proxy {
    /// The address to which the worker connects.
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    server: SocketAddr,
    mode: Mode,
    open: Vec<TcpStream>,
}

impl Proxy {
    /// Starts a proxy on a free loopback port that forwards to `server`.
    pub(crate) fn start(server: SocketAddr) -> std::io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let state = Arc::new(Mutex::new(State {
            server,
            mode: Mode::Pass,
            open: Vec::new(),
        }));
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for worker in listener.incoming().flatten() {
                connect(worker, &shared);
            }
        });
        Ok(Self { address, state })
    }

    /// Sets the page server address for new connections.
    pub(crate) fn set_server(&self, server: SocketAddr) {
        lock(&self.state).server = server;
    }

    pub(crate) fn set_mode(&self, mode: Mode) {
        lock(&self.state).mode = mode;
    }

    /// Closes both ends of all open connections.
    pub(crate) fn disconnect(&self) {
        for stream in lock(&self.state).open.drain(..) {
            // The peer may already have closed the stream.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

fn lock(state: &Mutex<State>) -> std::sync::MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Connects to the page server and starts forwarding. On failure, closes the worker's connection.
fn connect(worker: TcpStream, state: &Arc<Mutex<State>>) {
    let State { server, mode, .. } = *lock(state);
    if mode == Mode::Refuse {
        return;
    }
    let Ok(server) = TcpStream::connect_timeout(&server, Duration::from_secs(1)) else {
        return;
    };
    let directions = [
        (&worker, &server, Direction::Outbound),
        (&server, &worker, Direction::Inbound),
    ];
    for (from, to, direction) in directions {
        // Disable Nagle's algorithm, because frames are small and latency matters.
        let _ = from.set_nodelay(true);
        let (Ok(from), Ok(to), Ok(open)) = (from.try_clone(), to.try_clone(), from.try_clone())
        else {
            return;
        };
        let shared = Arc::clone(state);
        lock(state).open.push(open);
        thread::spawn(move || copy(from, to, direction, &shared));
    }
}

/// Copies one direction until either end is closed.
fn copy(mut from: TcpStream, mut to: TcpStream, direction: Direction, state: &Mutex<State>) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = match from.read(&mut buffer) {
            Ok(count @ 1..) => count,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            _ => break,
        };
        let is_affected = |by| by == direction || by == Direction::Both;
        let discarded = loop {
            match lock(state).mode {
                Mode::Stall(by) if is_affected(by) => {}
                Mode::Discard(by) => break is_affected(by),
                _ => break false,
            }
            thread::sleep(POLL_INTERVAL);
        };
        if !discarded && to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    for stream in [from, to] {
        let _ = stream.shutdown(Shutdown::Both);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a proxy and both ends of a connection through it.
    fn connected_pair() -> (Proxy, TcpStream, TcpStream) {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Proxy::start(server.local_addr().unwrap()).unwrap();
        let worker = TcpStream::connect(proxy.address).unwrap();
        let (server, _) = server.accept().unwrap();
        let limit = Some(Duration::from_millis(300));
        for end in [&worker, &server] {
            end.set_read_timeout(limit).unwrap();
        }
        (proxy, worker, server)
    }

    #[test]
    fn stall_delays_bytes_and_discard_drops_them() {
        let (proxy, mut worker, mut server) = connected_pair();
        let mut byte = [0];
        worker.write_all(&[1]).unwrap();
        server.read_exact(&mut byte).unwrap();

        proxy.set_mode(Mode::Stall(Direction::Outbound));
        worker.write_all(&[2]).unwrap();
        server.write_all(&[3]).unwrap();
        assert!(server.read_exact(&mut byte).is_err());
        worker.read_exact(&mut byte).unwrap();
        assert_eq!(byte, [3]);
        proxy.set_mode(Mode::Pass);
        server.read_exact(&mut byte).unwrap();
        assert_eq!(byte, [2]);

        proxy.set_mode(Mode::Discard(Direction::Both));
        worker.write_all(&[4]).unwrap();
        assert!(server.read_exact(&mut byte).is_err());
        proxy.disconnect();
        assert_eq!(server.read(&mut byte).unwrap(), 0);
        assert_eq!(worker.read(&mut byte).unwrap(), 0);
    }
}
