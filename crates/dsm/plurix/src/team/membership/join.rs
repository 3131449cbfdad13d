//! Joining a team: each station registers in the heap, waits until all stations have registered,
//! and connects to them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_checkpoint::{CheckpointConnector, Mailbox};
use plurix_memory::{Error as MemoryError, View};
use plurix_net::datagrams::digest;
use plurix_net::{Address, Listener, MAX_TIMEOUT};
use plurix_protocol::team::{CheckpointClientSettings, Peer};
use plurix_wire::message::PageRange;
use plurix_wire::{Incarnation, PAGE_BYTES, PageNumber, Rank, Snooping};

use super::mesh::{Links, MeshBuilder, scale_period};
use super::watchdog::{Warnings, Watchdog};
use crate::error::{ErrorKind, Result, is_address_error};
use crate::station::Station;
use crate::team::engine::datagram_transport::DatagramTransport;
use crate::team::engine::{Engine, EpochResources};
use crate::team::record::{self, Epoch};
use crate::team::recovery::checkpoint::Checkpoints;
use crate::team::recovery::load::PreviousMemory;
use crate::team::{CheckpointPolicy, TeamError, TeamOptions};

/// Interval at which a joining station checks for membership changes.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// The upload of a checkpoint is delayed by the checkpoint interval divided by this number. Pages
/// written before a checkpoint barrier are mostly read by other stations soon after it, so the
/// delay lets the page server snoop them.
const SNOOP_DELAY_DIVISOR: u32 = 10;

/// The endpoint on which a station accepts connections from its peers.
pub(crate) struct Endpoint {
    pub(super) listener: Listener,
    /// The address that is advertised to the peers.
    pub(super) address: Address,
    /// The incarnation that joined the team. Later incarnations of this station are fenced.
    pub(crate) incarnation: Incarnation,
    /// The [attempt](Epoch::attempt) after the latest one in which this station has connected.
    next_attempt: u64,
}

impl Endpoint {
    /// Opens an endpoint on the interface that reaches the page server, or a Unix socket if the
    /// page server is local.
    pub(crate) fn open(station: &Station, team: &TeamOptions) -> Result<Self> {
        let host = match &station.route {
            Some(route) => route.address().local_ip().map_err(TeamError::from)?,
            None => IpAddr::V4(Ipv4Addr::LOCALHOST),
        };
        let server = station.route.as_ref().map(|it| it.address());
        let address = match (&team.listen, server) {
            (Some(address), _) => address.clone(),
            (None, _) if host.is_loopback() && plurix_net::can_use_abstract_sockets() => {
                // The pair of cluster id and incarnation is unique.
                let (cluster, incarnation_id) = (station.cluster(), station.incarnation());
                Address::Unix(format!("@plurix-team-{cluster}-{incarnation_id}").into())
            }
            // The page server's directory protects this socket file like its own.
            (None, Some(Address::Unix(path))) => {
                let path = path.with_extension(station.incarnation().to_string());
                Address::Unix(path).absolute()
            }
            (None, _) => SocketAddr::new(host, 0).into(),
        };
        // Within a task, join as the incarnation that claimed the task. If that incarnation has
        // ended, the station is then fenced.
        let claim = station.tasks.claim;
        let incarnation = claim.map_or_else(|| station.incarnation(), |claim| claim.incarnation);
        Self::bind(station, &address, host, incarnation)
    }

    fn bind(
        station: &Station,
        address: &Address,
        host: IpAddr,
        incarnation: Incarnation,
    ) -> Result<Self> {
        let credentials = station.shared.driver().options.credentials.clone();
        let bound = Listener::check_credentials(address, &credentials)
            .and_then(|()| Listener::bind(address));
        let listener = bound.map_err(|error| TeamError::Listen(Arc::new(error)))?;
        let address = listener.address().map_err(TeamError::from)?;
        Ok(Self {
            address: address.with_default_host(host),
            listener,
            incarnation,
            next_attempt: 0,
        })
    }

    /// Publishes this endpoint in the team's record. Returns the epoch once the team is complete.
    fn register(&self, station: &mut Station, team: &TeamOptions) -> Result<Option<Epoch>> {
        record::register(
            station,
            team,
            &self.address,
            self.incarnation,
            self.next_attempt,
        )
    }

    /// Makes the endpoint reachable from `other`, a station on another host.
    pub(super) fn expose_to(
        &mut self,
        station: &Station,
        team: &TeamOptions,
        other: &Address,
    ) -> Result<()> {
        let host = other.local_ip().map_err(TeamError::from)?;
        if team.listen.is_some() {
            let address = self.listener.address().map_err(TeamError::from)?;
            self.address = address.with_default_host(host);
        } else {
            let any_port = SocketAddr::new(host, 0).into();
            *self = Self {
                next_attempt: self.next_attempt,
                ..Self::bind(station, &any_port, host, self.incarnation)?
            };
        }
        match self.address.is_local() {
            true => Err(TeamError::UnreachableAddress(self.address.clone()).into()),
            false => Ok(()),
        }
    }
}

/// Reserves address space for the team's regions.
fn reserve_view(station: &Station, team: &TeamOptions) -> Result<View, TeamError> {
    let bytes = station.heap_bytes();
    let view = View::reserve(bytes, team.mechanism);
    view.map_err(|error| match &error {
        MemoryError::View { source, .. } if source.kind() == io::ErrorKind::OutOfMemory => {
            TeamError::Reservation(bytes)
        }
        _ => TeamError::Memory(Arc::new(error)),
    })
}

/// Waits until the team is complete, connects to all peers, and creates the engine.
pub(crate) fn create_engine(
    station: &mut Station,
    team: &TeamOptions,
    endpoint: &mut Endpoint,
    previous: Option<PreviousMemory>,
) -> Result<(Engine, Epoch)> {
    // Reserve memory first, so that peers do not wait for a station that is going to fail.
    let (view, retained_from) = match previous {
        Some(previous) => (previous.view, previous.checkpoint),
        None => (reserve_view(station, team)?, None),
    };
    let (mut resources, epoch) = connect(station, team, endpoint)?;
    resources.checkpoints.loads.retained_from = retained_from;
    let peer = Peer::new(Rank(epoch.rank), epoch.size(), team.tuning.clone(), view);
    let engine = Engine::new(peer, resources, team.spin).map_err(ErrorKind::system)?;
    engine.with(|core| core.on_failure = team.on_failure);
    Ok((engine, epoch))
}

/// Waits until the team is complete, and connects to all peers.
pub(crate) fn connect(
    station: &mut Station,
    team: &TeamOptions,
    endpoint: &mut Endpoint,
) -> Result<(EpochResources, Epoch)> {
    let deadline = Instant::now() + team.join_timeout.min(MAX_TIMEOUT);
    // After a restart of the page server, failed stations hold their ranks for a failure timeout.
    // Their addresses may belong to another network or, by now, to another process.
    let all_expired = deadline.min(Instant::now() + 2 * station.failure_timeout());
    let (epoch, mut links) = loop {
        match try_connect(station, team, endpoint, deadline) {
            Ok(Some(connected)) => break connected,
            Ok(None) if Instant::now() > deadline => {
                return Err(TeamError::JoinTimeout(Rank(team.stations - 1)).into());
            }
            Ok(None) => {}
            Err(error) if is_address_error(&error) && Instant::now() < all_expired => {
                std::thread::sleep(5 * POLL_PERIOD);
                station.latest()?;
            }
            Err(error) => return Err(error),
        }
    };
    endpoint.next_attempt = epoch.attempt + 1;
    let mailbox = Mailbox::new().map_err(ErrorKind::system)?;
    // Checkpoints require a reachable page server.
    let options = team.checkpoints.filter(|_| station.route.is_some());
    let checkpoints = Checkpoints::new(options, mailbox);
    let (snooping, cluster) = (station.snooping(), station.cluster());
    let window = options.map_or(Duration::MAX, snoop_delay);
    let datagrams = DatagramTransport::open(snooping, window, cluster, &epoch, &mut links)?;
    let resources = EpochResources {
        links,
        datagrams,
        checkpoints,
    };
    Ok((resources, epoch))
}

/// Connects to the peers of the next membership epoch. Returns `None` if that epoch ends first.
fn try_connect(
    station: &mut Station,
    team: &TeamOptions,
    endpoint: &mut Endpoint,
    deadline: Instant,
) -> Result<Option<(Epoch, Links)>> {
    let credentials = station.shared.driver().options.credentials.clone();
    let epoch = await_epoch(station, team, endpoint, deadline)?;
    let mesh = MeshBuilder {
        listener: &endpoint.listener,
        cluster: station.cluster(),
        credentials: &credentials,
        shm_transport: team.shm_transport,
        team: epoch.id,
        rank: Rank(epoch.rank),
        addresses: &epoch.addresses,
        deadline,
    };
    let mut last_check = Instant::now();
    let mut watchdog = Watchdog::new(station.watch_session(), &team.name, &epoch);
    let is_current = |connected: &[Rank]| {
        if last_check.elapsed() < scale_period(POLL_PERIOD, epoch.addresses.len()) {
            return Ok(true);
        }
        last_check = Instant::now();
        station.latest()?;
        watchdog.check_connecting(connected)?;
        station.transaction(|tx| (team.check_tasks)(tx, team.stations))?;
        let current = endpoint.register(station, team)?;
        Ok(current.as_ref() == Some(&epoch))
    };
    Ok(mesh.connect_all(is_current)?.map(|links| (epoch, links)))
}

/// Returns the connector for the station's checkpoints, or `None` if the page server has no
/// address.
pub(crate) fn checkpoint_connector(
    station: &Station,
    epoch: &Epoch,
    team: &TeamOptions,
) -> Option<CheckpointConnector> {
    let mut connector = station.checkpoint_connector(epoch.team)?;
    let snoops = station.snooping() != Snooping::Off;
    let policy = team.checkpoints.filter(|it| snoops && !it.is_blocking());
    connector.sender.incarnation = epoch.incarnations[usize::from(epoch.rank)];
    connector.settings = CheckpointClientSettings {
        rank: Rank(epoch.rank),
        size: epoch.size(),
        published: team.published.iter().filter_map(pages_of).collect(),
        digest: snoops.then_some(digest),
        ..connector.settings
    };
    if let Some(policy) = policy {
        connector.delay = snoop_delay(policy);
    }
    Some(connector)
}

fn snoop_delay(policy: CheckpointPolicy) -> Duration {
    policy.schedule.interval(Duration::ZERO) / SNOOP_DELAY_DIVISOR
}

/// Returns the pages that overlap a range of heap offsets, or `None` if there are none.
fn pages_of(bytes: &Range<u64>) -> Option<PageRange> {
    let first = u32::try_from(bytes.start / PAGE_BYTES as u64).ok()?;
    let end = bytes.end.div_ceil(PAGE_BYTES as u64);
    let count = u32::try_from(end.checked_sub(first.into())?).ok()?;
    Some(PageRange::new(PageNumber(first), count))
}

/// Registers this station, and waits until all stations have registered mutually reachable
/// addresses.
fn await_epoch(
    station: &mut Station,
    team: &TeamOptions,
    endpoint: &mut Endpoint,
    deadline: Instant,
) -> Result<Epoch> {
    let mut warnings = Warnings::new(station.watch_session(), &team.name);
    loop {
        let mut epoch = endpoint.register(station, team)?;
        if epoch.is_none() {
            // `register` returns `None` whenever it writes this station's entry, even if that
            // completes the team. Check again now, because no further commit may arrive to end the
            // wait below.
            epoch = endpoint.register(station, team)?;
        }
        if let Some(epoch) = epoch {
            let mut addresses = epoch.addresses.iter();
            match addresses.find(|address| !address.is_local()) {
                Some(other) if endpoint.address.is_local() => {
                    endpoint.expose_to(station, team, other)?;
                    continue;
                }
                // The team spans several hosts, but a peer still advertises a host-local address.
                // Wait until it has registered a reachable one.
                Some(_) if epoch.addresses.iter().any(Address::is_local) => {}
                _ => return Ok(epoch),
            }
        }
        if Instant::now() > deadline {
            return Err(TeamError::JoinTimeout(Rank(team.stations - 1)).into());
        }
        station.transaction(|tx| (team.check_tasks)(tx, team.stations))?;
        warnings.check_vacancies(station, team.stations)?;
        station.wait_for_update(POLL_PERIOD)?;
        station.latest()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn team_forms_again_only_once_all_stations_have_left_its_epoch() {
        let ([mut first, mut second], _cluster) = crate::test_support::stations();
        let team = &TeamOptions::new("team").stations(2);
        let enter = |station: &mut Station| {
            let fingerprint = record::fingerprint::Fingerprint {
                team: 0,
                process: 0,
            };
            record::lifecycle::enter(station, team, fingerprint).unwrap();
            Endpoint::open(station, team).unwrap()
        };
        let (mut early, mut late) = (enter(&mut first), enter(&mut second));
        let former = std::thread::scope(|scope| {
            scope.spawn(|| connect(&mut second, team, &mut late).unwrap());
            connect(&mut first, team, &mut early).unwrap().1
        });

        // The first call may write the station's entry, and then returns no epoch in any case.
        let poll = |station: &mut Station, endpoint: &Endpoint| {
            station.latest().unwrap();
            endpoint.register(station, team).unwrap();
            endpoint.register(station, team).unwrap().map(|it| it.id)
        };
        assert_eq!(poll(&mut first, &early), None);
        let next = poll(&mut second, &late).unwrap();
        assert_ne!(next, former.id);
        assert_eq!(poll(&mut first, &early), Some(next));
    }

    #[test]
    fn team_forms_although_a_failed_station_has_left_an_unusable_address() {
        let ([mut failed, mut first, mut second], _cluster) = crate::test_support::stations();
        let team = &TeamOptions::new("team").stations(2);
        let fingerprint = record::fingerprint::Fingerprint {
            team: 0,
            process: 0,
        };
        record::lifecycle::enter(&mut failed, team, fingerprint).unwrap();
        let (address, incarnation) = ("192.0.2.1:1".parse().unwrap(), failed.incarnation());
        record::register(&mut failed, team, &address, incarnation, 0).unwrap();
        let join = |station: &mut Station| {
            record::lifecycle::enter(station, team, fingerprint)?;
            connect(station, team, &mut Endpoint::open(station, team)?)
        };
        std::thread::scope(|scope| {
            scope.spawn(|| join(&mut first).unwrap());
            std::thread::sleep(10 * POLL_PERIOD);
            drop(failed);
            join(&mut second).unwrap();
        });
    }
}
