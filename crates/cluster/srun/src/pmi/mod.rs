//! A server for versions 1 and 2 of the Process Management Interface, through which MPICH and its
//! derivatives find their peers (Balaji et al., "PMI: A Scalable Parallel Process-Management
//! Interface for Extreme-Scale Systems", EuroMPI 2010).
//!
//! Each task inherits a socket, whose number is in `PMI_FD`. The tasks publish their addresses in a
//! key-value store, meet at a barrier, and read those of the others.

mod message;
mod server;

use std::io::{self, BufReader, Write as _};
use std::os::unix::net::UnixStream;

pub(crate) use message::Message;
use message::Version;
pub(crate) use server::Server;

/// Starts a thread that passes each request on a task's `socket` to `on_request`.
pub(crate) fn receive_requests(
    socket: &UnixStream,
    on_request: impl Fn(Message) + Send + 'static,
) -> io::Result<()> {
    let mut reader = BufReader::new(socket.try_clone()?);
    std::thread::Builder::new().spawn(move || {
        let mut version = Version::One;
        // An error means that the task has closed its socket.
        while let Ok(request) = Message::read(&mut reader, version) {
            if request.command == "init" && request.get("pmi_version") == Some("2") {
                version = Version::Two;
            }
            on_request(request);
        }
    })?;
    Ok(())
}

/// Sends `reply` on a task's `socket`.
pub(crate) fn send(mut socket: &UnixStream, reply: &Message) {
    // An error means that the task has ended, which the step learns separately.
    let _ = socket.write_all(reply.encode().as_bytes());
}
