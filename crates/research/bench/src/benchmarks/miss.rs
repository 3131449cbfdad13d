//! Latency of the first access to an uncached page. The baseline is a raw round trip with a
//! page-sized reply.

use std::hint::black_box;

use anyhow::{Result, ensure};
use plurix::Station;
use plurix_apps::bank::SplitMix64;

use super::commit::start_servers;
use super::heap_layout::{fill, word_at};
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target, format_median};
use crate::message_sizes;
use crate::process::{Affinity, Transport, WaitMode};
use crate::timing::Plan;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for wait_mode in WaitMode::ALL {
        for transport in Transport::ALL {
            measurements.push(measure(plan, transport, wait_mode)?);
        }
    }
    Ok(measurements)
}

fn measure(plan: &Plan, transport: Transport, wait_mode: WaitMode) -> Result<Measurement> {
    let _pinned = PinGuard::new(0)?;
    let directory = tempfile::tempdir()?;
    let (sizes, affinity) = (message_sizes::miss()?, Affinity::Cpu(1));
    let (server, mut baseline) =
        start_servers(directory.path(), transport, wait_mode, sizes, affinity)?;
    let pages_per_round = (plan.warm_up() + plan.round_trips) as u64;
    let mut random = SplitMix64::new(7);
    let pages = plan.rounds as u64 * pages_per_round;
    fill(&mut server.join()?, pages, || random.next_u64())?;

    let mut options = transport.station_options();
    options.spin = wait_mode.spin_duration();
    options.read_ahead = 1;
    let mut station = Station::join(&server.address, options)?;
    let (mut rounds, mut p99s) = (Vec::new(), Vec::new());
    let mut page = 0;
    for _ in 0..plan.rounds {
        let (measured, raw) = baseline.measure_round(&server.process, plan, || {
            page += 1;
            black_box(station.transaction(|tx| Ok(*tx.get(word_at(page - 1, 0))?))?);
            Ok(())
        })?;
        rounds.push((measured.p50(), raw.p50()));
        p99s.push(measured.p99());
    }
    let misses = station.statistics().misses;
    let all_missed = misses >= page;
    ensure!(all_missed, "only {misses} misses in {page} transactions");
    let name = format!("miss-{}-{}", transport.name(), wait_mode.name());
    let (transport_name, wait_name) = (transport.description(), wait_mode.name());
    let description =
        format!("transaction with one page miss, {transport_name}, both {wait_name}, p50");
    let baseline = transport.describe_round_trip(sizes);
    let measurement = Measurement::with_baseline(name, description, "µs", baseline, &rounds);
    let measurement = measurement.target(transport.filter_target(Target::RatioAtMost(1.3)));
    Ok(measurement.note(format!("p99 {} µs", format_median(p99s))))
}
