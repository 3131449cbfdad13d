//! Connections to the leader, with retries and a [`ConnectionMonitor`] for silent failures.

use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ConnectError};
use plurix_net::{Connection, Credentials, LeaderLocator, MAX_TIMEOUT, NetError, Traffic};
use plurix_protocol::Time;
use plurix_protocol::team::CheckpointClientSettings;
use plurix_protocol::team::liveness::{ConnectionAction, ConnectionMonitor};
use plurix_wire::ClusterId;
use plurix_wire::message::team_checkpoint::TeamCheckpointResponse::{Fatal, Latest, Pong, Retry};
use plurix_wire::message::team_checkpoint::{
    TeamCheckpoint, TeamCheckpointError, TeamCheckpointRequest,
};
use plurix_wire::message::{IncarnationTag, ToLeader, ToStation};

use crate::{Error, SessionWatch};

/// Minimum and maximum pause between two attempts to reach the page server.
pub(crate) const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(100);
/// Interval between two checks of a connection's liveness.
pub const CHECK_PERIOD: Duration = Duration::from_millis(50);

/// Opens the connections over which a station stores and loads checkpoints.
#[derive(Debug, Clone)]
pub struct CheckpointConnector {
    /// Finds the leader among the page servers.
    pub route: LeaderLocator,
    /// The cluster that the page servers must belong to.
    pub cluster: ClusterId,
    /// Authenticate the connections.
    pub credentials: Credentials,
    /// Maximum time for which the page server may be unreachable.
    pub timeout: Duration,
    /// Maximum duration of one attempt to connect.
    pub handshake_timeout: Duration,
    /// The station's session, which reports changes of the leader.
    pub session: SessionWatch,
    /// The incarnation whose requests the leader refuses once it has been declared failed.
    pub sender: IncarnationTag,
    /// The station's role in its team's checkpoints.
    pub settings: CheckpointClientSettings,
    /// Delay between a checkpoint barrier and the collection of its pages, during which the page
    /// server may snoop them.
    pub delay: Duration,
}

impl CheckpointConnector {
    pub(crate) fn client(&self) -> Client<'_> {
        Client {
            credentials: &self.credentials,
            cluster: Some(self.cluster),
            shm_transport: true,
            timeout: self.handshake_timeout,
        }
    }

    pub(crate) fn connect(&self) -> Result<(Connection, Liveness), ConnectError> {
        // Read the leader's term before connecting, so that a leader change during the attempt is
        // detected later. The connection may then be to the old leader.
        let term = self.session.view().term;
        let (connection, _) = self.route.connect(&self.client())?;
        let liveness = Liveness {
            monitor: ConnectionMonitor::new(Time(0), self.session.failure_timeout(), term),
            opened: Instant::now(),
            checked: Instant::now(),
            traffic: connection.traffic(),
            was_full: false,
        };
        Ok((connection, liveness))
    }

    pub(crate) fn request(&self, request: TeamCheckpointRequest) -> ToLeader {
        ToLeader::TeamCheckpoint(self.sender, request)
    }

    /// Asks the page server for the number of the new membership epoch and the team's latest
    /// checkpoint.
    pub fn get_latest(&self) -> Result<(u64, Option<TeamCheckpoint>), Error> {
        let start = Instant::now();
        let mut deadline = start + self.timeout.min(MAX_TIMEOUT);
        loop {
            let answer = self.connect().and_then(|(connection, liveness)| {
                let address = self.route.address();
                self.get_latest_on(connection, liveness, &mut deadline)
                    .map_err(|source| ConnectError::HandshakeFailed { address, source })
            });
            match answer {
                Ok(Some(ToStation::TeamCheckpoint(Latest { epoch, checkpoint }))) => {
                    return Ok((epoch, checkpoint));
                }
                Ok(Some(ToStation::TeamCheckpoint(Fatal(reason)))) => {
                    return Err(match reason {
                        TeamCheckpointError::ShardLost(_) => Error::Unavailable(reason),
                        _ => Error::Lost(reason),
                    });
                }
                Err(error) if error.is_transient() && Instant::now() < deadline => {
                    std::thread::sleep(retry_pause(start));
                }
                Err(error) => return Err(Error::Connect(error)),
                Ok(_) => {
                    let error = ConnectError::TimedOut(self.route.address());
                    return Err(Error::Connect(error));
                }
            }
        }
    }

    /// Sends the request of [`get_latest`](Self::get_latest). Returns `None` if `deadline` passes
    /// without a response.
    fn get_latest_on(
        &self,
        mut connection: Connection,
        mut liveness: Liveness,
        deadline: &mut Instant,
    ) -> Result<Option<ToStation>, NetError> {
        let request = self.request(TeamCheckpointRequest::GetLatest(self.settings.team));
        let start = Instant::now();
        connection.queue(&request)?;
        while Instant::now() < *deadline {
            match connection.wait_until(Instant::now() + CHECK_PERIOD, Connection::next)? {
                None | Some(ToStation::TeamCheckpoint(Pong)) => {}
                // The leader limits its own wait for the shard stores.
                Some(ToStation::TeamCheckpoint(Retry)) => {
                    std::thread::sleep(retry_pause(start));
                    *deadline = Instant::now() + self.timeout.min(MAX_TIMEOUT);
                    connection.queue(&request)?;
                }
                answer => return Ok(answer),
            }
            liveness.check(&mut connection, self)?;
        }
        Ok(None)
    }
}

/// The pause before the next attempt to connect, in an outage that began at `since`.
pub(crate) fn retry_pause(since: Instant) -> Duration {
    (since.elapsed() / 8).clamp(RETRY_MIN, RETRY_MAX)
}

/// Feeds the traffic of one connection to its [`ConnectionMonitor`].
pub(crate) struct Liveness {
    monitor: ConnectionMonitor,
    opened: Instant,
    checked: Instant,
    /// The connection's traffic at the previous check.
    traffic: Traffic,
    /// The socket's send buffer was full at the previous check.
    was_full: bool,
}

impl Liveness {
    /// Queues a ping if one is due, and fails if the connection must be replaced.
    pub(crate) fn check(
        &mut self,
        connection: &mut Connection,
        connector: &CheckpointConnector,
    ) -> Result<(), NetError> {
        if self.checked.elapsed() < CHECK_PERIOD {
            return Ok(());
        }
        self.checked = Instant::now();
        let now = Time(self.opened.elapsed().as_nanos() as u64);
        let before = std::mem::replace(&mut self.traffic, connection.traffic());
        // Sent bytes count as progress only if the socket's send buffer was full, because a buffer
        // with free space accepts bytes even if the peer is gone.
        let was_full = std::mem::replace(&mut self.was_full, connection.is_sending());
        if self.traffic.received > before.received || (was_full && self.traffic.sent > before.sent)
        {
            self.monitor.progressed(now);
        }
        match self.monitor.tick(now, &connector.session.view()) {
            None => Ok(()),
            Some(ConnectionAction::Ping) => {
                connection.queue(&connector.request(TeamCheckpointRequest::Ping))
            }
            Some(ConnectionAction::Reconnect) => Err(NetError::Closed),
        }
    }
}
