//! Teams: what a fault, a barrier and a lock cost between two stations, against a raw
//! round trip of the same bytes.

mod microbenchmark;

use std::time::Duration;

use anyhow::Result;
use plurix::Options;
use plurix::net::Address;
use plurix::team::{Report, TeamOptions};
use plurix_wire::PAGE_BYTES;
use serde::{Deserialize, Serialize};

use crate::echo::EchoBaseline;
use crate::machine;
use crate::measurement::{Measurement, Target, format_median, percentile};
use crate::message_sizes::MessageSizes;
use crate::process::{Affinity, Process, Server, Transport, WaitMode};
use crate::roles::Role;
use crate::timing::{Latencies, Plan};
use microbenchmark::{Kind, Microbenchmark};

/// Bytes of a message that carries no page.
const SMALL_MESSAGE_BYTES: usize = 16;
/// Longer than any measurement.
const SPIN: Duration = Duration::from_secs(10);

/// The station that is asked.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Responder {
    join: String,
    kind: Kind,
    count: usize,
    team: String,
    transport: Transport,
}

impl Responder {
    pub(crate) fn run(self) -> Result<()> {
        let micro = Microbenchmark {
            kind: self.kind,
            count: self.count,
            is_measuring: false,
        };
        let options = team_options(&self.team, self.transport);
        plurix::team::run(&self.join.parse()?, Options::default(), &options, &micro)?;
        Ok(())
    }
}

fn team_options(name: &str, transport: Transport) -> TeamOptions {
    let mut options = TeamOptions::new(name).stations(2);
    options.shm_transport = transport == Transport::Shared;
    // By themselves, members on one host meet at a Unix socket, however they have joined.
    options.listen = (transport == Transport::Tcp).then(|| Address::Tcp("127.0.0.1:0".to_owned()));
    options.spin = SPIN;
    options.read_ahead = 1;
    options
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for transport in Transport::ALL {
        for kind in [
            Kind::Fault,
            Kind::FaultBusy,
            Kind::SequentialLoad,
            Kind::SequentialStore,
            Kind::Barrier,
            Kind::ChangedOne,
            Kind::ChangedHalf,
            Kind::LockHere,
            Kind::LockThere,
        ] {
            measurements.push(measure(plan, transport, kind)?);
        }
    }
    Ok(measurements)
}

impl Kind {
    fn description(self) -> &'static str {
        match self {
            Self::Fault => "a load from a page of an idle station",
            Self::FaultBusy => "the same of a station that computes",
            Self::SequentialLoad => "a load from a sequential page of an idle station",
            Self::SequentialStore => {
                "a store to a sequential page that an idle station has a copy of"
            }
            Self::Barrier => "a barrier, nothing written",
            Self::ChangedOne => "a barrier, a byte of 1024 pages changed by both, each page",
            Self::ChangedHalf => {
                "a barrier, half the bytes of 256 pages changed by each, each page"
            }
            Self::LockHere => "a lock last held here",
            Self::LockThere => "a lock last held by the other, with one page changed",
        }
    }

    fn target(self) -> Target {
        match self {
            Self::FaultBusy => Target::ValueAtMost(60.0),
            Self::Barrier => Target::RatioAtMost(1.3),
            Self::ChangedOne => Target::ValueAtMost(5.0),
            Self::ChangedHalf => Target::ValueAtMost(8.0),
            Self::LockHere => Target::ValueAtMost(0.2),
            Self::LockThere => Target::RatioAtMost(2.0),
            // The fault itself comes on top of the round trip: see the benchmark of bare faults.
            Self::Fault | Self::SequentialLoad | Self::SequentialStore => Target::RatioAtMost(1.2),
        }
    }
}

fn measure(plan: &Plan, transport: Transport, kind: Kind) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), transport)?;
    // Who computes must be able to give way to who answers for it.
    let is_busy = kind == Kind::FaultBusy;
    let affinity = if is_busy {
        Affinity::Any
    } else {
        Affinity::Cpu(1)
    };
    let _pinned = (!is_busy).then(|| machine::PinGuard::new(0)).transpose()?;
    let reply = match kind {
        Kind::Fault | Kind::FaultBusy | Kind::SequentialLoad => PAGE_BYTES + SMALL_MESSAGE_BYTES,
        _ => SMALL_MESSAGE_BYTES,
    };
    let sizes = MessageSizes {
        request: SMALL_MESSAGE_BYTES,
        reply,
    };
    let wait_mode = WaitMode::Spinning;
    let mut baseline =
        EchoBaseline::start(directory.path(), transport, wait_mode, sizes, affinity)?;
    let (mut rounds, mut p99s) = (Vec::new(), Vec::new());
    for round in 0..plan.rounds {
        baseline.process.pause()?;
        let name = format!("round-{round}");
        let count = match kind {
            Kind::ChangedOne | Kind::ChangedHalf => plan.round_trips / 40,
            Kind::LockHere => plan.round_trips / 10,
            _ => plan.round_trips,
        };
        let report = run_team(&server, transport, kind, count, &name, affinity)?;
        let mut times = report.outputs.into_iter().flatten().collect::<Vec<_>>();
        times.sort_by(f64::total_cmp);
        baseline.process.resume()?;
        let raw = Latencies::measure(plan.warm_up(), plan.round_trips, || {
            baseline.client.round_trip()
        })?;
        rounds.push((percentile(&times, 50), raw.p50()));
        p99s.push(percentile(&times, 99));
    }
    let name = format!("{kind:?}").to_lowercase();
    let name = format!("team-{name}-{}", transport.name());
    let description = format!("{}, {}, p50", kind.description(), transport.description());
    let measurement = Measurement::with_baseline(
        name,
        description,
        "µs",
        transport.describe_round_trip(sizes),
        &rounds,
    );
    let measurement = measurement.target(transport.filter_target(kind.target()));
    Ok(measurement.note(format!("p99 {} µs", format_median(p99s))))
}

/// One team of two stations, of which this process is one.
fn run_team(
    server: &Server,
    transport: Transport,
    kind: Kind,
    count: usize,
    name: &str,
    affinity: Affinity,
) -> Result<Report<Vec<f64>>> {
    let responder = Role::TeamResponder(Responder {
        join: server.address.to_string(),
        kind,
        count,
        team: name.to_owned(),
        transport,
    });
    let other = Process::spawn_role(&responder, affinity)?;
    let micro = Microbenchmark {
        kind,
        count,
        is_measuring: true,
    };
    let options = team_options(name, transport);
    let report = plurix::team::run(
        &server.address,
        transport.station_options(),
        &options,
        &micro,
    )?;
    other.shutdown()?;
    Ok(report)
}
