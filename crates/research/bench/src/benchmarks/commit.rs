//! Latency of a transaction with one read and one write, with the leader in another process. The
//! baseline is a raw round trip of the same size between the same two CPUs.

use std::path::Path;

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;

use super::heap_layout::word_at;
use crate::echo::EchoBaseline;
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target, format_median};
use crate::message_sizes::{self, MessageSizes};
use crate::process::{Affinity, Server, ServerConfig, Transport, WaitMode};
use crate::timing::Plan;

/// Number of pages in each of the ranges that transactions read and write.
pub(crate) const PAGES: u64 = 64;
/// Index of the cache line that transactions access in each page. The middle of the page gives an
/// average message size, because the bit masks of higher cache lines take more bytes to encode.
pub(crate) const CACHE_LINE: u64 = 32;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for wait_mode in WaitMode::ALL {
        for transport in Transport::ALL {
            measurements.push(measure(plan, transport, wait_mode, Affinity::Cpu(1))?);
        }
    }
    for transport in [Transport::Shared, Transport::Unix] {
        let same_cpu = Affinity::Cpu(0);
        measurements.push(measure(plan, transport, WaitMode::Blocking, same_cpu)?);
    }
    Ok(measurements)
}

/// Starts a page server and, as the baseline, a paused echo server with the same settings.
pub(super) fn start_servers(
    directory: &Path,
    transport: Transport,
    wait_mode: WaitMode,
    sizes: MessageSizes,
    affinity: Affinity,
) -> Result<(Server, EchoBaseline)> {
    let mut config = ServerConfig::from(transport);
    (config.spin, config.affinity) = (Some(wait_mode.spin_duration()), affinity);
    let server = Server::start(directory, config)?;
    let baseline = EchoBaseline::start(directory, transport, wait_mode, sizes, affinity)?;
    baseline.process.pause()?;
    Ok((server, baseline))
}

fn measure(
    plan: &Plan,
    transport: Transport,
    wait_mode: WaitMode,
    affinity: Affinity,
) -> Result<Measurement> {
    let _pinned = PinGuard::new(0)?;
    let directory = tempfile::tempdir()?;
    let sizes = message_sizes::commit()?;
    let (server, mut baseline) =
        start_servers(directory.path(), transport, wait_mode, sizes, affinity)?;
    let mut options = transport.station_options();
    options.spin = wait_mode.spin_duration();
    let mut station = Station::join(&server.address, options)?;
    let mut random = SplitMix64::new(1);
    let (mut rounds, mut p99s) = (Vec::new(), Vec::new());
    for _ in 0..plan.rounds {
        let operation = || update(&mut station, &mut random);
        let (measured, raw) = baseline.measure_round(&server.process, plan, operation)?;
        rounds.push((measured.p50(), raw.p50()));
        p99s.push((measured.p99(), raw.p99()));
    }
    let same_cpu = affinity == Affinity::Cpu(0);
    let target = transport.filter_target(match wait_mode {
        _ if same_cpu => Target::None,
        WaitMode::Spinning => Target::RatioAtMost(1.5),
        WaitMode::Blocking => Target::RatioAtMost(1.15),
    });
    let (suffix, cpu_note) = match same_cpu {
        true => ("-same-cpu", ", same CPU"),
        false => ("", ""),
    };
    let name = format!("commit-{}-{}{suffix}", transport.name(), wait_mode.name());
    let (transport_name, wait_name) = (transport.description(), wait_mode.name());
    let description =
        format!("1 read + 1 write, {transport_name}, both {wait_name}{cpu_note}, p50");
    let p99 = format_median(p99s.iter().map(|(measured, _)| *measured));
    let raw_p99 = format_median(p99s.iter().map(|(_, raw)| *raw));
    let note = format!("p99 {p99} µs, baseline p99 {raw_p99} µs");
    let baseline = transport.describe_round_trip(sizes);
    let measurement = Measurement::with_baseline(name, description, "µs", baseline, &rounds);
    Ok(measurement.target(target).note(note))
}

fn update(station: &mut Station, random: &mut SplitMix64) -> plurix::Result<()> {
    let (read, written) = (random.next_below(PAGES), PAGES + random.next_below(PAGES));
    // Write a random value, so that all eight bytes of the word usually change and the commit
    // message has the size that the baseline assumes.
    let value = random.next_u64();
    station.transaction(|tx| {
        let seen = *tx.get(word_at(read, CACHE_LINE))?;
        *tx.get_mut(word_at(written, CACHE_LINE))? = value ^ (seen & 1);
        Ok(())
    })
}
