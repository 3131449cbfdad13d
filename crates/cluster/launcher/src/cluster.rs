//! Access to a running cluster, and a probe that polls its leader's status. The probe is not a
//! member: each request uses a new connection and changes nothing in the heap.

use std::io;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use plurix::net::{Address, Credentials};
use plurix::platform::IDLE_PERIOD;
use plurix::{CheckpointTiming, Options, RaftRole, Station, Status};

use crate::pacer::{Pacer, backoff};
use crate::threads::{lock, spawn};

/// Interval between status requests while a recovery is measured, and therefore the resolution of
/// the measured times. The leader needs about 0.1 ms for a request.
pub const FAST_PERIOD: Duration = Duration::from_millis(1);
/// Maximum interval between requests to a leader that responds slowly.
const SLOW_PERIOD: Duration = Duration::from_secs(2);

/// The page servers of a cluster. All clones learn of a new leader or page server together.
#[derive(Debug, Clone)]
pub struct Cluster {
    address: Arc<Mutex<Address>>,
    /// The credentials for connecting to the page servers.
    pub credentials: Credentials,
}

impl Cluster {
    /// Creates a handle without connecting.
    pub fn new(address: Address, credentials: Credentials) -> Self {
        let address = Arc::new(Mutex::new(address));
        Self {
            address,
            credentials,
        }
    }

    /// Returns the page servers, with the last known leader first.
    pub fn address(&self) -> Address {
        lock(&self.address).clone()
    }

    /// Adds page servers to a replicated cluster, or replaces the address of a standalone one.
    pub(crate) fn learn(&self, address: Address) {
        match &mut *lock(&self.address) {
            Address::Any(known) => {
                let mut new = address.into_vec();
                new.retain(|it| !known.contains(it));
                known.extend(new);
            }
            known => *known = address,
        }
    }

    /// Requests the leader's status. Also orders the page servers, so that a new connection does
    /// not first time out on a failed one.
    pub(crate) fn status(&self) -> plurix::Result<Status> {
        let status = plurix::status(&self.address(), &self.credentials)?;
        if let Address::Any(servers) = &mut *lock(&self.address) {
            let listed = status.servers.iter().flat_map(|it| it.address.parse());
            let new = Vec::from_iter(listed.filter(|it| !servers.contains(it)));
            servers.extend(new);
            servers.sort_by_cached_key(|server| match role(&status, &server.to_string()) {
                Some(RaftRole::Leader) => 0,
                Some(RaftRole::Unreachable) | None => 2,
                _ => 1,
            });
        }
        Ok(status)
    }

    /// Joins the cluster as an observer.
    pub(crate) fn join(&self) -> plurix::Result<Station> {
        Station::join(&self.address(), observer_options(self.credentials.clone()))
    }

    /// Asks the leader to add a page server to the Raft membership, or to remove it.
    pub(crate) fn change_servers(&self, server: &Address, is_add: bool) -> plurix::Result<Status> {
        plurix::change_servers(&self.address(), &self.credentials, server, is_add)
    }
}

/// Returns the options for joining as an observer: a member that runs no tasks or jobs.
pub fn observer_options(credentials: Credentials) -> Options {
    let mut options = Options::default();
    (options.observer, options.credentials) = (true, credentials);
    // Spinning and frequent polling would take processor time from the job.
    (options.spin, options.service_period) = (Duration::ZERO, IDLE_PERIOD);
    options
}

/// Iterates over the stations that report the checkpoints of a running team.
pub fn checkpoint_timings(status: &Status) -> impl Iterator<Item = (u32, CheckpointTiming)> {
    let stations = status.stations.iter();
    stations.filter_map(|it| Some((it.station, it.stats.as_ref()?.team.checkpoints?)))
}

/// Returns the Raft role of the page server at `address`, if it is a member.
pub(crate) fn role(status: &Status, address: &str) -> Option<RaftRole> {
    Some(status.servers.iter().find(|it| it.address == address)?.role)
}

pub(crate) fn is_listed(status: &Status, station: u32) -> bool {
    status.stations.iter().any(|it| it.station == station)
}

pub(crate) fn is_connected(status: &Status, station: u32) -> bool {
    let mut stations = status.stations.iter();
    stations.any(|it| it.station == station && it.connected)
}

/// A thread that polls the leader's status until this is dropped.
#[derive(Debug)]
pub(crate) struct Probe(Sender<Duration>);

impl Probe {
    /// Starts an idle probe that passes the time of each request and its result to `report`.
    pub(crate) fn spawn(
        cluster: Cluster,
        report: impl Fn(Instant, plurix::Result<Box<Status>>) + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, periods) = channel();
        spawn("plurix-probe", move || {
            let (mut pacer, mut outage_start) = (Pacer::new(Duration::ZERO, SLOW_PERIOD), None);
            let (mut period, mut pause) = (Duration::MAX, Duration::ZERO);
            let mut changed_at = Instant::now();
            loop {
                // Frequent requests would slow down a long, uneventful run.
                let quiet = (changed_at.elapsed() / 8).min(SLOW_PERIOD / 2);
                let is_fast = period == FAST_PERIOD;
                let delay = if is_fast { period } else { period.max(quiet) };
                match periods.recv_timeout(delay.saturating_sub(pause)) {
                    Ok(new) => {
                        period = periods.try_iter().last().unwrap_or(new);
                        changed_at = Instant::now();
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                let (requested_at, status) = (Instant::now(), cluster.status());
                let since = outage_start.unwrap_or(requested_at);
                outage_start = status.is_err().then_some(since);
                pause = match outage_start {
                    _ if period == FAST_PERIOD => Duration::ZERO,
                    Some(since) => backoff(since),
                    None => pacer.pause_after(requested_at.elapsed()),
                };
                report(requested_at, status.map(Box::new));
                // Each request costs the page servers a handshake, so nothing skips this pause.
                std::thread::sleep(pause);
            }
        })?;
        Ok(Self(sender))
    }

    /// Requests the status now, and then every `period`.
    pub(crate) fn poll_every(&self, period: Duration) {
        // The thread ends only after the sender has been dropped.
        let _ = self.0.send(period);
    }
}
