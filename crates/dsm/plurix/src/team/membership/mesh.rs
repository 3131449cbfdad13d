//! Builds the full mesh of connections between the stations of a team. Each station connects to all
//! lower ranks, and accepts connections from all higher ranks.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ConnectError, Progress, ServerHandshake, connect};
use plurix_net::{Address, Connection, Credentials, Listener, NetError};
use plurix_wire::frame::HANDSHAKE_BYTES_MAX;
use plurix_wire::message::peer::{PeerHello, PeerHelloAck};
use plurix_wire::{ClusterId, Rank};
use rustix::event::{PollFd, PollFlags, poll};

use crate::error::{ErrorKind, Result};
use crate::session::HANDSHAKE_TIMEOUT;
use crate::team::TeamError;

/// Maximum time to retry a live peer's host-local address. If it stays unreachable, the peer is
/// assumed to be on another host, connected to the page server through a tunnel.
const LOCAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(1);
/// Maximum time of a wait after which the membership is checked, in a small team.
const CHECK_PERIOD: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(100);

/// Lengthens a polling `period` for a team of `size` stations. A poll costs time in proportion to
/// the size, and many stations may share a core.
pub(crate) fn scale_period(period: Duration, size: usize) -> Duration {
    period * (1 + size as u32 / 8).min(16)
}

/// The connections to the peers, indexed by rank. The station's own entry is `None`.
pub(crate) type Links = Vec<Option<Connection>>;

pub(crate) struct MeshBuilder<'a> {
    pub(crate) listener: &'a Listener,
    pub(crate) cluster: ClusterId,
    pub(crate) credentials: &'a Credentials,
    /// Use the shm transport for peers on the same host.
    pub(crate) shm_transport: bool,
    /// The unique id of the membership epoch.
    pub(crate) team: u64,
    pub(crate) rank: Rank,
    /// The listening address of each station, by rank.
    pub(crate) addresses: &'a [Address],
    /// The time by which all peers must be connected.
    pub(crate) deadline: Instant,
}

impl MeshBuilder<'_> {
    /// Returns the maximum time between two calls of `is_current`.
    fn period(&self) -> Duration {
        scale_period(CHECK_PERIOD, self.addresses.len())
    }

    /// Connects to all other stations, and returns a connection for each rank except its own.
    ///
    /// `is_current` is called during every wait, with the ranks that are connected so far. If it
    /// returns `false`, or if a peer belongs to another membership epoch, the result is `None`.
    pub(crate) fn connect_all(
        &self,
        mut is_current: impl FnMut(&[Rank]) -> Result<bool>,
    ) -> Result<Option<Links>> {
        let mut connected = Vec::new();
        let mut links: Links = self.addresses.iter().map(|_| None).collect();
        let own = usize::from(self.rank.0);
        for (rank, address) in self.addresses.iter().enumerate().take(own) {
            match self.connect_to(address, &mut || is_current(&connected))? {
                Some(link) => links[rank] = Some(link),
                None => return Ok(None),
            }
            connected.push(Rank(rank as u16));
        }
        while let Some(missing) = (own + 1..links.len()).find(|rank| links[*rank].is_none()) {
            if Instant::now() > self.deadline {
                return Err(TeamError::JoinTimeout(Rank(missing as u16)).into());
            }
            match self.listener.accept(HANDSHAKE_BYTES_MAX) {
                // A client that fails to identify itself is not a member, and is ignored.
                Ok(Some(connection)) => match self.accept_peer(connection) {
                    Ok(Some((rank, link))) => {
                        links[rank] = Some(link);
                        connected.push(Rank(rank as u16));
                    }
                    // Stations of a newer epoch retry immediately, so the listener may never be
                    // idle. Check for a new epoch here too.
                    _ if !is_current(&connected)? => return Ok(None),
                    _ => {}
                },
                Ok(None) if !is_current(&connected)? => return Ok(None),
                Ok(None) => {
                    let timeout = self.period().try_into().ok();
                    let mut listener = [PollFd::new(self.listener, PollFlags::IN)];
                    // After an interruption, the loop waits again.
                    let _ = poll(&mut listener, timeout.as_ref());
                }
                Err(source) => return Err(TeamError::from(source).into()),
            }
        }
        Ok(Some(links))
    }

    fn connect_to(
        &self,
        address: &Address,
        is_current: &mut impl FnMut() -> Result<bool>,
    ) -> Result<Option<Connection>> {
        let client = Client {
            credentials: self.credentials,
            cluster: Some(self.cluster),
            shm_transport: self.shm_transport,
            timeout: HANDSHAKE_TIMEOUT,
        };
        let start = Instant::now();
        let mut link = loop {
            // Connect in another thread, because the attempt blocks if the peer's host has crashed.
            let (target, (sender, attempt)) = (address.clone(), channel());
            let spawned = client.spawn(move |client| drop(sender.send(connect(&target, client))));
            spawned.map_err(ErrorKind::system)?;
            let outcome = loop {
                match attempt.recv_timeout(self.period()) {
                    Ok(outcome) => break outcome,
                    Err(RecvTimeoutError::Timeout) if is_current()? => {}
                    Err(_) => return Ok(None),
                }
            };
            match outcome {
                Ok((link, _)) => break link,
                Err(error @ ConnectError::Unreachable { .. })
                    if address.is_local() && start.elapsed() > LOCAL_CONNECT_TIMEOUT =>
                {
                    return Err(TeamError::Connect(Arc::new(error)).into());
                }
                Err(error) if error.is_transient() && Instant::now() < self.deadline => {
                    if !is_current()? {
                        return Ok(None);
                    }
                    std::thread::sleep((start.elapsed() / 8).clamp(POLL_PERIOD, RETRY_MAX));
                }
                Err(error) => return Err(TeamError::Connect(Arc::new(error)).into()),
            }
        };
        let hello = PeerHello {
            team: self.team,
            rank: self.rank,
        };
        if link.queue(&hello).is_err() {
            return Ok(None);
        }
        let deadline = (Instant::now() + HANDSHAKE_TIMEOUT).min(self.deadline);
        while Instant::now() < deadline && is_current()? {
            let until = Instant::now() + self.period();
            match link.wait_until(until, Connection::next::<PeerHelloAck>) {
                Ok(Some(PeerHelloAck(true))) => return Ok(Some(link)),
                Ok(None) => {}
                Ok(Some(PeerHelloAck(false))) | Err(_) => break,
            }
        }
        Ok(None)
    }

    /// Performs the handshake on an accepted connection. Returns `None` if the client is not a peer
    /// in this epoch.
    fn accept_peer(&self, mut link: Connection) -> Result<Option<(usize, Connection)>, NetError> {
        let deadline = (Instant::now() + HANDSHAKE_TIMEOUT).min(self.deadline);
        let mut handshake = ServerHandshake::new(self.cluster, self.credentials.clone());
        let accepted = link.wait_until(deadline, |link| {
            Ok(match handshake.advance(link)? {
                Progress::Waiting => None,
                Progress::Accepted => Some(true),
                Progress::Rejected(_) | Progress::Redirected => Some(false),
            })
        });
        if !matches!(accepted, Ok(Some(true))) {
            link.close_gracefully(deadline.saturating_duration_since(Instant::now()));
            return Ok(None);
        }
        let hello = link.wait_until(deadline, Connection::next::<PeerHello>)?;
        let Some(PeerHello { team, rank }) = hello else {
            return Ok(None);
        };
        let rank = usize::from(rank.0);
        let is_ours =
            team == self.team && rank > usize::from(self.rank.0) && rank < self.addresses.len();
        link.queue(&PeerHelloAck(is_ours))?;
        while !link.flush()? {
            if Instant::now() > deadline {
                return Ok(None);
            }
            link.wait(POLL_PERIOD)?;
        }
        Ok(is_ours.then_some((rank, link)))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpStream};

    use super::*;

    #[test]
    fn stale_epoch_is_detected_while_rejecting_connections() {
        let listener = Listener::bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = listener.address().unwrap();
        for _ in 0..3 {
            drop(TcpStream::connect(address.to_string()).unwrap());
        }
        let mesh = MeshBuilder {
            listener: &listener,
            cluster: ClusterId::default(),
            credentials: &Credentials::default(),
            shm_transport: false,
            team: 1,
            rank: Rank(0),
            addresses: &[address.clone(), address],
            deadline: Instant::now() + Duration::from_secs(60),
        };
        assert!(mesh.connect_all(|_| Ok(false)).unwrap().is_none());
        let waiting = listener.accept(HANDSHAKE_BYTES_MAX).unwrap();
        assert!(waiting.is_some(), "connect_all drained the accept queue");
    }
}
