//! Latency of a commit and of a page miss, with the page server in another process. The baseline is
//! a raw round trip of the same size between the same two CPUs.

use std::hint::black_box;

use anyhow::{Result, ensure};
use plurix::{Options, Station};
use plurix_apps::bank::SplitMix64;

use super::heap_layout::{fill, word_at};
use crate::echo::Echo;
use crate::machine::{PinGuard, on_second_cpu};
use crate::measurement::{Measurement, Rounds, Target};
use crate::message_sizes::{self, MessageSizes};
use crate::server::{Server, ServerConfig};
use crate::timing::{Plan, repeat};
use crate::transport::{Transport, WaitMode};

/// Number of pages in each of the ranges that transactions read and write.
pub(crate) const PAGES: u64 = 64;
/// Index of the cache line that transactions access in each page. The middle of the page gives an
/// average message size, because the bit masks of higher cache lines take more bytes to encode.
pub(crate) const CACHE_LINE: u64 = 32;

/// Measures a transaction with one read and one write.
pub(crate) fn commit(plan: &Plan) -> Result<Vec<Measurement>> {
    let (sizes, workload) = (message_sizes::commit()?, "1 read + 1 write");
    let max_ratio = |wait_mode| match wait_mode {
        WaitMode::Spinning => 1.5,
        WaitMode::Blocking => 1.15,
    };
    let measure = |server: &Server, echo: &mut Echo, options| {
        let mut station = Station::join(&server.address, options)?;
        let mut random = SplitMix64::new(1);
        let mut commit = || update(&mut station, &mut random);
        repeat(plan.rounds, || {
            echo.compare(&server.process, plan, &mut commit)
        })
    };
    measure_variants("commit", workload, sizes, max_ratio, measure)
}

/// Measures a transaction that reads an uncached page.
pub(crate) fn miss(plan: &Plan) -> Result<Vec<Measurement>> {
    let (sizes, workload) = (message_sizes::miss()?, "transaction with one page miss");
    let measure = |server: &Server, echo: &mut Echo, mut options: Options| {
        // Each round starts with a tenth as many transactions for warm-up.
        let pages = plan.rounds * plan.round_trips * 11 / 10;
        let mut random = SplitMix64::new(7);
        fill(&mut server.join()?, pages as u64, || random.next_u64())?;
        options.read_ahead = 1;
        let (mut station, mut page) = (Station::join(&server.address, options)?, 0);
        let mut read = || {
            black_box(station.transaction(|tx| Ok(*tx.get(word_at(page, 0))?))?);
            page += 1;
            Ok(())
        };
        let rounds = repeat(plan.rounds, || {
            echo.compare(&server.process, plan, &mut read)
        })?;
        let misses = station.statistics().misses;
        ensure!(misses >= page, "only {misses} of {page} reads missed");
        Ok(rounds)
    };
    measure_variants("miss", workload, sizes, |_| 1.3, measure)
}

/// Calls `measure` for each wait mode and transport, with a page server, an echo server and station
/// options that use them.
fn measure_variants(
    name: &str,
    workload: &str,
    sizes: MessageSizes,
    max_ratio: fn(WaitMode) -> f64,
    measure: impl Fn(&Server, &mut Echo, Options) -> Result<Rounds>,
) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let mut measurements = Vec::new();
    for wait_mode in WaitMode::ALL {
        for transport in Transport::DEFAULTS {
            let directory = tempfile::tempdir()?;
            let mut options = transport.station_options();
            options.spin = wait_mode.spin_duration();
            let mut config = ServerConfig::from(transport);
            config.spin = Some(options.spin);
            let mut echo = on_second_cpu(|| Echo::start(transport, wait_mode, sizes))?;
            let server = on_second_cpu(|| Server::start(directory.path(), config))?;
            let rounds = measure(&server, &mut echo, options)?;

            let (waiting, baseline) = (wait_mode.name(), echo.description);
            let name = format!("{name}-{}-{waiting}", transport.name());
            let description = format!(
                "{workload}, {}, both {waiting}, p50",
                transport.description()
            );
            let result = Measurement::with_baseline(name, description, "µs", baseline, &rounds);
            measurements.push(result.goal(Target::RatioAtMost(max_ratio(wait_mode))));
        }
    }
    Ok(measurements)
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
