//! How a team comes together: each station enters itself in the heap, waits until all have, and connects
//! to them.

use std::io::ErrorKind as ErrorKindOfSystem;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_memory::{Error as MemoryError, View};
use plurix_net::datagrams::digest;
use plurix_net::{Address, FOREVER, Listener};
use plurix_protocol::team::{KeeperSettings, Peer, Settings};
use plurix_wire::{Incarnation, Rank, Snooping};

use super::courier::Courier;
use super::engine::{Engine, Ties};
use super::keeper::{LineClient, Mailbox};
use super::mesh::Meeting;
use super::record::{self, Formation};
use super::recovery_line::{LineOptions, Lines};
use super::watchdog::{Warnings, Watchdog};
use super::{TeamError, TeamOptions};
use crate::error::{ErrorKind, Result};
use crate::station::Station;

/// While stations meet, it is looked this often whether the team is still the same.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// What is written before a cut is mostly read behind it: so for one part in so many of the time from one line to the next, the page
/// server may hear it pass before it is named.
const PASSING: u32 = 10;

/// Where a station waits for the others of its team.
pub(super) struct Door {
    listener: Listener,
    /// What the others are told.
    address: Address,
    /// The incarnation in which the station takes part. A later one is fenced.
    pub(super) incarnation: Incarnation,
}

impl Door {
    /// Opens one for stations that are where the page server is: on this machine, if it was found here.
    pub(super) fn open(station: &Station, team: &TeamOptions) -> Result<Self> {
        let host = match &station.reached {
            Some(route) => route.address().own_host().map_err(TeamError::from)?,
            None => IpAddr::V4(Ipv4Addr::LOCALHOST),
        };
        let address = match &team.listen {
            Some(address) => address.clone(),
            None if host.is_loopback() => {
                // No other station has both.
                let (cluster, life) = (station.cluster(), station.incarnation());
                Address::Unix(format!("@plurix-team-{cluster}-{life}").into())
            }
            None => SocketAddr::new(host, 0).into(),
        };
        // The task belongs to the incarnation that claimed it, which may have ended already.
        let claim = station.activities.claim;
        let incarnation = claim.map_or_else(|| station.incarnation(), |claim| claim.incarnation);
        Self::bind(station, &address, host, incarnation)
    }

    fn bind(
        station: &Station,
        address: &Address,
        host: IpAddr,
        incarnation: Incarnation,
    ) -> Result<Self> {
        let credentials = station.shared.driver().options().credentials.clone();
        let bound = Listener::check(address, &credentials).and_then(|()| Listener::bind(address));
        let listener = bound.map_err(|error| TeamError::Listen(Arc::new(error)))?;
        let address = listener.address().map_err(TeamError::from)?.at(host);
        Ok(Self {
            listener,
            address,
            incarnation,
        })
    }

    /// Makes it one that `other` can reach, a station of another machine.
    fn face(&mut self, station: &Station, team: &TeamOptions, other: &Address) -> Result<()> {
        let host = other.own_host().map_err(TeamError::from)?;
        match &team.listen {
            None => {
                *self = Self::bind(
                    station,
                    &SocketAddr::new(host, 0).into(),
                    host,
                    self.incarnation,
                )?
            }
            Some(_) => self.address = self.listener.address().map_err(TeamError::from)?.at(host),
        }
        match self.address.is_local() {
            true => Err(TeamError::OutOfReach(self.address.clone()).into()),
            false => Ok(()),
        }
    }
}

/// Memory for the team's regions. That of the formation before may be in its way, which a thread is giving
/// back.
fn reserve(
    station: &Station,
    team: &TeamOptions,
    giving_back: Option<JoinHandle<()>>,
) -> Result<View, TeamError> {
    let bytes = station.heap_bytes();
    let place = team.addresses.as_ref();
    let mut view = View::reserve_at(bytes, team.mechanism, place);
    if view.is_err()
        && let Some(thread) = giving_back
    {
        // A panic there has been printed; there is nothing to add.
        let _ = thread.join();
        view = View::reserve_at(bytes, team.mechanism, place);
    }
    view.map_err(|error| match &error {
        MemoryError::View { source, .. } if source.kind() == ErrorKindOfSystem::OutOfMemory => {
            TeamError::Reservation(bytes)
        }
        _ => TeamError::Memory(Arc::new(error)),
    })
}

/// Waits until the team is complete, and connects to all of it.
pub(super) fn gather(
    station: &mut Station,
    team: &TeamOptions,
    door: &mut Door,
    giving_back: Option<JoinHandle<()>>,
) -> Result<(Engine, Formation)> {
    // First: others need not wait for a member that cannot be one.
    let view = reserve(station, team, giving_back)?;
    let (ties, formation) = connect(station, team, door)?;
    let settings = Settings {
        read_ahead: team.read_ahead,
        ..Settings::default()
    };
    let peer = Peer::new(Rank(formation.rank), formation.size(), settings, view);
    let engine = Engine::new(peer, ties, team.spin).map_err(ErrorKind::system)?;
    engine.with(|core| core.on_failure = team.on_failure);
    Ok((engine, formation))
}

/// The same for a station that has an engine already.
pub(super) fn connect(
    station: &mut Station,
    team: &TeamOptions,
    door: &mut Door,
) -> Result<(Ties, Formation)> {
    let deadline = Instant::now() + team.patience.min(FOREVER);
    let credentials = station.shared.driver().options().credentials.clone();
    let (formation, mut links) = loop {
        let formation = form(station, team, door, deadline)?;
        let meeting = Meeting {
            listener: &door.listener,
            cluster: station.cluster(),
            credentials: &credentials,
            shares_memory: team.shared_memory,
            team: formation.key,
            rank: Rank(formation.rank),
            addresses: &formation.addresses,
            deadline,
        };
        let mut looked = Instant::now();
        let mut watchdog = Watchdog::new(station.watch_session(), &team.name, &formation);
        let still = |connected: &[Rank]| {
            if looked.elapsed() < LOOK_AGAIN {
                return Ok(true);
            }
            looked = Instant::now();
            station.latest()?;
            watchdog.check_meeting(connected)?;
            let now = record::enlist(station, team, &door.address, door.incarnation)?;
            Ok(now.as_ref() == Some(&formation))
        };
        if let Some(links) = meeting.meet(still)? {
            break (formation, links);
        }
        if Instant::now() > deadline {
            return Err(TeamError::Absent(Rank(team.stations - 1)).into());
        }
    };
    let mailbox = Mailbox::new().map_err(ErrorKind::system)?;
    // Without a page server that can be reached there is nowhere to keep them.
    let options = team.lines.filter(|_| station.reached.is_some());
    let lines = Lines::new(options, mailbox);
    let (snooping, cluster) = (station.snooping(), station.cluster());
    let courier = Courier::begin(snooping, cluster, &formation, &mut links)?;
    Ok((
        Ties {
            links,
            courier,
            lines,
        },
        formation,
    ))
}

/// What the station's recovery lines need, unless it has no page server that can be reached.
pub(super) fn line_client(
    station: &Station,
    formation: &Formation,
    team: &TeamOptions,
) -> Option<LineClient> {
    let route = station.reached.clone()?;
    let options = station.shared.driver().options().clone();
    let snoops = station.snooping() != Snooping::Off;
    let lines = team.lines.filter(|lines| snoops && !lines.is_blocking());
    Some(LineClient {
        route,
        cluster: station.cluster(),
        credentials: options.credentials,
        patience: options.patience,
        session: station.watch_session(),
        incarnation: formation.incarnations[usize::from(formation.rank)],
        generation: station.generation(),
        settings: KeeperSettings {
            team: formation.team,
            rank: Rank(formation.rank),
            size: formation.size(),
            is_blocking: team.lines.is_some_and(LineOptions::is_blocking),
            names: snoops.then_some(digest),
        },
        delay: lines.map_or(Duration::ZERO, |lines| lines.every / PASSING),
    })
}

/// Enters the team and waits until all its stations are there, and can reach each other.
fn form(
    station: &mut Station,
    team: &TeamOptions,
    door: &mut Door,
    deadline: Instant,
) -> Result<Formation> {
    let mut warnings = Warnings::new(station.watch_session(), &team.name);
    loop {
        let mut formation = record::enlist(station, team, &door.address, door.incarnation)?;
        if formation.is_none() {
            // It may have entered just now, and be the last one: nobody else would bring it any news.
            formation = record::enlist(station, team, &door.address, door.incarnation)?;
        }
        if let Some(formation) = formation {
            let mut addresses = formation.addresses.iter();
            match addresses.find(|address| !address.is_local()) {
                Some(other) if door.address.is_local() => {
                    door.face(station, team, other)?;
                    continue;
                }
                // Who is on one machine with the page server finds out just now that others are not.
                Some(_) if formation.addresses.iter().any(Address::is_local) => {}
                _ => return Ok(formation),
            }
        }
        if Instant::now() > deadline {
            return Err(TeamError::Absent(Rank(team.stations - 1)).into());
        }
        warnings.check_vacancies(station, team.stations)?;
        station.wait_for_news(LOOK_AGAIN)?;
        station.latest()?;
    }
}
