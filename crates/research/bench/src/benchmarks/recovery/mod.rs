//! Recovery times after the failure of a station or the page server, and after a cluster restart.

pub(super) mod cluster_restart;
pub(super) mod server_crash;
pub(crate) mod station;
pub(crate) mod task_takeover;

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;

use crate::threads::{on_each_station, with_background};
use crate::timing::{monotonic_ns, ms_between};

/// Runs `fail` while all stations call `commit` in a loop, each with its index and its own random
/// numbers. `fail` injects a server failure and returns its time. Returns the milliseconds from
/// then until each station has committed a transaction that started after `fail` returned.
pub(super) fn outage_ms(
    stations: &mut [Station],
    commit: impl Fn(&mut Station, u64, &mut SplitMix64) -> plurix::Result<()> + Sync,
    fail: impl FnOnce() -> Result<u64>,
) -> Result<f64> {
    let (failed_at_ns, committed_at_ns) = with_background(fail, |fail| {
        on_each_station(stations, |station, index| {
            let mut random = SplitMix64::new(index);
            while fail.is_running() {
                commit(station, index, &mut random)?;
            }
            commit(station, index, &mut random)?;
            Ok(monotonic_ns())
        })
    })?;
    let last_ns = committed_at_ns.into_iter().fold(0, u64::max);
    Ok(ms_between(failed_at_ns, last_ns))
}
