//! Latency of page faults, barriers and locks between two stations of a team, against a raw round
//! trip of the same size.

mod microbenchmark;

use anyhow::Result;
use plurix::Options;
use plurix::net::Address;
use plurix::team::TeamOptions;
use plurix_wire::PAGE_BYTES;
use serde::{Deserialize, Serialize};

use crate::echo::Echo;
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target, median};
use crate::message_sizes::MessageSizes;
use crate::roles::Role;
use crate::server::Server;
use crate::timing::Plan;
use crate::transport::{Transport, WaitMode};
use microbenchmark::{Kind, Microbenchmark};

/// Size of a message without page data.
const SMALL_MESSAGE_BYTES: usize = 16;

/// The station that serves the requests of the measuring station.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Responder {
    join: String,
    program: Microbenchmark,
    team: String,
    transport: Transport,
}

impl Responder {
    pub(crate) fn run(self) -> Result<()> {
        let (address, team) = (self.join.parse()?, team_options(&self.team, self.transport));
        plurix::team::run(&address, Options::default(), &team, &self.program)?;
        Ok(())
    }
}

fn team_options(name: &str, transport: Transport) -> TeamOptions {
    let mut options = TeamOptions::new(name).stations(2);
    options.shm_transport = transport == Transport::Shared;
    // To measure TCP, listen on a TCP address explicitly. By default, stations on one host connect
    // to each other through a Unix socket, even if they joined the cluster over TCP.
    options.listen = (transport == Transport::Tcp).then(|| Address::Tcp("127.0.0.1:0".to_owned()));
    options.spin = WaitMode::Spinning.spin_duration();
    options.tuning.read_ahead = 1;
    options
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for transport in Transport::DEFAULTS {
        for kind in [
            Kind::ReadFault,
            Kind::ReadFaultBusy,
            Kind::SequentialLoad,
            Kind::SequentialStore,
            Kind::Barrier,
            Kind::SparseDiff,
            Kind::DenseDiff,
            Kind::LocalLock,
            Kind::RemoteLock,
        ] {
            measurements.push(measure(plan, transport, kind)?);
        }
    }
    Ok(measurements)
}

impl Kind {
    fn description(self) -> &'static str {
        match self {
            Self::ReadFault => "read fault on a page of an idle station",
            Self::ReadFaultBusy => "read fault on a page of a busy station",
            Self::SequentialLoad => "read fault on a sequential page of an idle station",
            Self::SequentialStore => "write fault on a sequential page that an idle station caches",
            Self::Barrier => "barrier without writes",
            Self::SparseDiff => "barrier after both write 1 byte in each of 1024 pages, per page",
            Self::DenseDiff => "barrier after both write half the bytes of 256 pages, per page",
            Self::LocalLock => "lock last held by this station",
            Self::RemoteLock => "lock last held by the other station, one page changed",
        }
    }

    fn target(self) -> Target {
        match self {
            Self::ReadFaultBusy => Target::ValueAtMost(60.0),
            Self::Barrier => Target::RatioAtMost(1.3),
            Self::SparseDiff => Target::ValueAtMost(5.0),
            Self::DenseDiff => Target::ValueAtMost(8.0),
            Self::LocalLock => Target::ValueAtMost(0.2),
            Self::RemoteLock => Target::RatioAtMost(2.0),
            // Allow for the page fault trap in addition to the round trip.
            Self::ReadFault | Self::SequentialLoad | Self::SequentialStore => {
                Target::RatioAtMost(1.2)
            }
        }
    }
}

fn measure(plan: &Plan, transport: Transport, kind: Kind) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), transport)?;
    // Do not pin a busy station: its worker must not starve the thread that serves its pages.
    let is_pinned = kind != Kind::ReadFaultBusy;
    let pin = |cpu| is_pinned.then(|| PinGuard::new(cpu)).transpose();
    let _pinned = pin(0)?;
    let reply = match kind {
        Kind::ReadFault | Kind::ReadFaultBusy | Kind::SequentialLoad => {
            PAGE_BYTES + SMALL_MESSAGE_BYTES
        }
        _ => SMALL_MESSAGE_BYTES,
    };
    let sizes = MessageSizes {
        request: SMALL_MESSAGE_BYTES,
        reply,
    };
    let mut echo = {
        let _pinned = pin(1)?;
        Echo::start(transport, WaitMode::Spinning, sizes)?
    };
    let mut rounds = Vec::new();
    for round in 0..plan.rounds {
        let name = format!("round-{round}");
        let count = match kind {
            Kind::SparseDiff | Kind::DenseDiff => plan.round_trips / 40,
            Kind::LocalLock => plan.round_trips / 10,
            _ => plan.round_trips,
        };
        let program = |is_measuring| Microbenchmark {
            kind,
            count,
            is_measuring,
        };
        let responder = Role::TeamResponder(Responder {
            join: server.address.to_string(),
            program: program(false),
            team: name.clone(),
            transport,
        });
        let mut other = {
            let _pinned = pin(1)?;
            responder.spawn()?
        };
        let options = transport.station_options();
        let team = team_options(&name, transport);
        let report = plurix::team::run(&server.address, options, &team, &program(true))?;
        other.shutdown()?;
        rounds.push((median(report.outputs.concat()), echo.round_trip_us(plan)?));
    }
    let name = String::deserialize(serde_json::to_value(kind)?)?;
    let name = format!("team-{name}-{}", transport.name());
    let description = format!("{}, {}, p50", kind.description(), transport.description());
    let result = Measurement::with_baseline(name, description, "µs", echo.description, &rounds);
    Ok(result.goal(kind.target()))
}
