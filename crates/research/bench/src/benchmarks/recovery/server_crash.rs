//! Recovery from a page server crash. The server is killed long after its last
//! checkpoint while two stations commit. A new server starts immediately and replays the WAL.

use std::time::Duration;

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;
use plurix_wire::CheckpointStrategy;

use super::outage_ms;
use crate::benchmarks::bank_workload::Bank;
use crate::benchmarks::checkpoint::create_heap;
use crate::measurement::{Measurement, Target, format_number, median};
use crate::server::Server;
use crate::threads::on_each_station;
use crate::timing::{Plan, monotonic_ns, repeat};

/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 7;
/// Commits of each station between the checkpoint and the first crash, per heap page.
const COMMITS_PER_PAGE: u64 = 2;
/// Time that the stations commit in each round before the server is killed.
const KILL_AFTER: Duration = Duration::from_millis(5);

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let (directory, config) = (tempfile::tempdir()?, CheckpointStrategy::NonBlocking.into());
    create_heap(directory.path(), plan, config)?;
    let mut server = Server::start(directory.path(), config)?;
    let mut stations = [server.join()?, server.join()?];
    let bank = Bank::new(plan.heap_pages);
    on_each_station(&mut stations, |station, seed| {
        let mut random = SplitMix64::new(seed);
        (0..plan.heap_pages * COMMITS_PER_PAGE)
            .try_for_each(|_| bank.transfer(station, &mut random))
    })?;
    let transfer = |station: &mut Station, _, random: &mut _| bank.transfer(station, random);
    let mut million_records = Vec::new();
    let times = repeat(plan.pairs.min(MAX_ROUNDS), || {
        outage_ms(&mut stations, transfer, || {
            std::thread::sleep(KILL_AFTER);
            let killed_at_ns = monotonic_ns();
            server.process.kill();
            server = Server::start(directory.path(), config)?;
            million_records.push(server.replayed_records as f64 / 1e6);
            Ok(killed_at_ns)
        })
    })?;
    let description = format!(
        "from killing the page server until both stations commit again, {}, {} M WAL records \
         since the checkpoint",
        plan.heap_size_label(),
        format_number(median(million_records)),
    );
    let result = Measurement::new("server-crash", description, "ms", times);
    Ok(vec![result.goal(Target::ValueAtMost(1000.0))])
}
