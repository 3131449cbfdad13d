//! The connection used for a snapshot transfer, which distinguishes a slow disk from a failed peer.
//!
//! Either side may spend a long time in a read, an `fsync` or a checksum pass. A second thread
//! sends heartbeats meanwhile, so the timeout expires only if the peer's process or the network has
//! failed.

use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use plurix_net::{Connection, NetError};
use plurix_wire::message::replication::{SnapshotChunk, ToServer};

use crate::lock;

/// Number of heartbeats within one timeout.
const HEARTBEATS: u32 = 10;
/// Timeout for a peer that is alive but makes no progress, for example because its disk hangs.
const STALL_MAX: Duration = Duration::from_secs(600);

pub(super) struct TransferLink {
    connection: Mutex<Connection>,
    timeout: Duration,
}

impl TransferLink {
    /// Runs `transfer`, whose waits fail when the peer has been silent for `timeout`.
    pub(super) fn run<T>(
        connection: Connection,
        timeout: Duration,
        transfer: impl FnOnce(&Self) -> io::Result<T>,
    ) -> io::Result<T> {
        let link = &Self {
            connection: Mutex::new(connection),
            timeout,
        };
        thread::scope(|scope| {
            let (_running, ended) = channel::<()>();
            let heartbeats = move || {
                while ended.recv_timeout(timeout / HEARTBEATS) == Err(RecvTimeoutError::Timeout) {
                    // Ignore a send error, because the transferring thread detects a broken
                    // connection.
                    let _ = lock(&link.connection).send(&ToServer::Heartbeat);
                }
            };
            let thread = thread::Builder::new().name("plurix-heartbeat".to_owned());
            thread.spawn_scoped(scope, heartbeats)?;
            transfer(link)
        })
    }

    /// Sends `message` and waits until the socket has accepted all of it.
    pub(super) fn send(&self, message: &ToServer) -> io::Result<()> {
        let sent = lock(&self.connection).send(message);
        if sent.map_err(io::Error::other)? {
            return Ok(());
        }
        self.wait(|connection| {
            if connection.flush()? {
                return Ok(Some(()));
            }
            discard_heartbeats(connection).map(|()| None)
        })
    }

    /// Receives the next chunk of the snapshot.
    pub(super) fn receive(&self) -> io::Result<SnapshotChunk> {
        self.wait(|connection| {
            // Process messages that arrived before the peer closed the connection.
            let received = if connection.has_frame() {
                Ok(true)
            } else {
                connection.receive()
            };
            while let Some(message) = connection.next()? {
                if let ToServer::Snapshot(chunk) = message {
                    return Ok(Some(chunk));
                }
            }
            received.and_then(|_| connection.flush()).map(|_| None)
        })
    }

    /// Waits until the receiver has installed the snapshot. Closing earlier would reset the
    /// connection and destroy the data that the receiver has not read yet.
    pub(super) fn wait_for_close(&self) -> io::Result<()> {
        self.wait(|connection| {
            let open = discard_heartbeats(connection).and_then(|()| connection.flush());
            Ok(open.is_err().then_some(()))
        })
    }

    fn wait<T>(
        &self,
        mut poll: impl FnMut(&mut Connection) -> Result<Option<T>, NetError>,
    ) -> io::Result<T> {
        let mut connection = lock(&self.connection);
        let started = Instant::now();
        let (mut last_received, mut heartbeat) = (started, started);
        loop {
            let before = connection.traffic().received;
            if let Some(result) = poll(&mut connection).map_err(io::Error::other)? {
                return Ok(result);
            }
            if connection.traffic().received != before {
                last_received = Instant::now();
            }
            for (since, limit, what) in [
                (last_received, self.timeout, "sent nothing"),
                (started, STALL_MAX, "made no progress"),
            ] {
                if since.elapsed() > limit {
                    let message = format!("the other page server has {what} for {limit:?}");
                    return Err(io::Error::new(io::ErrorKind::TimedOut, message));
                }
            }
            // Send heartbeats here, because this wait holds the lock that the heartbeat thread
            // needs.
            let period = self.timeout / HEARTBEATS;
            if heartbeat.elapsed() >= period && !connection.is_sending() {
                heartbeat = Instant::now();
                let _ = connection.send(&ToServer::Heartbeat);
            }
            connection.wait(period).map_err(io::Error::other)?;
        }
    }
}

fn discard_heartbeats(connection: &mut Connection) -> Result<(), NetError> {
    connection.receive()?;
    while connection.next::<ToServer>()?.is_some() {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use plurix_net::handshake::{Client, ClientKind, Progress, ServerHandshake, connect_to};
    use plurix_net::{Credentials, Listener};
    use plurix_wire::ClusterId;
    use plurix_wire::frame::HANDSHAKE_BYTES_MAX;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);
    /// Enough chunks to overflow the socket buffers.
    const CHUNKS: usize = 16;

    fn pair() -> (Connection, Connection) {
        let listener = Listener::bind(&"127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.address().unwrap();
        let client = thread::spawn(move || {
            let credentials = Credentials::default();
            let client = Client::new(&credentials, None, Duration::from_secs(60));
            connect_to(&address, &client, ClientKind::Server).unwrap()
        });
        let mut server = loop {
            match listener.accept(HANDSHAKE_BYTES_MAX).unwrap() {
                Some(connection) => break connection,
                None => thread::sleep(Duration::from_millis(1)),
            }
        };
        let mut handshake = ServerHandshake::new(ClusterId([1; 16]), Credentials::default());
        while matches!(handshake.advance(&mut server).unwrap(), Progress::Waiting) {
            server.flush().unwrap();
            server.wait(Duration::from_secs(60)).unwrap();
            server.receive().unwrap();
        }
        server.flush().unwrap();
        (server, client.join().unwrap().connection)
    }

    fn send_chunks(link: &TransferLink) -> io::Result<()> {
        let chunk = ToServer::Snapshot(SnapshotChunk::Bytes(vec![7; 1 << 20].into()));
        (0..CHUNKS).try_for_each(|_| link.send(&chunk))
    }

    #[test]
    fn slow_disk_on_either_side_does_not_abort_transfer() {
        let (sender, receiver) = pair();
        let sender = thread::spawn(move || {
            TransferLink::run(sender, TIMEOUT, |link| {
                thread::sleep(TIMEOUT * 3 / 2);
                send_chunks(link).and_then(|()| link.wait_for_close())
            })
        });
        let received = TransferLink::run(receiver, TIMEOUT, |link| {
            link.receive()?;
            thread::sleep(TIMEOUT * 3 / 2);
            (1..CHUNKS).try_for_each(|_| link.receive().map(drop))
        });
        received.unwrap();
        sender.join().unwrap().unwrap();
    }

    #[test]
    fn every_wait_times_out_on_silent_peer() {
        let waits: [fn(&TransferLink) -> io::Result<()>; 3] = [
            send_chunks,
            |link| link.receive().map(drop),
            TransferLink::wait_for_close,
        ];
        for wait in waits {
            let (connection, _silent) = pair();
            let error = TransferLink::run(connection, TIMEOUT / 10, wait).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
    }
}
