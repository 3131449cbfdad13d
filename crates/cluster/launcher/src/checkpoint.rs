//! Requests a checkpoint from the running jobs before their processes are stopped.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use plurix::net::{Address, Credentials};
use plurix::team::request_checkpoint;
use plurix::{Station, Status};

use crate::client::join::observer_options;
use crate::drain::REQUEST_PERIOD;
use crate::status::checkpoint_timings;
use crate::units::format_duration;

/// Maximum wait until the job can take a checkpoint. It is below the 30 s after which Slurm and
/// Kubernetes send SIGKILL by default.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed for writing the checkpoint, as a multiple of its expected duration.
const COST_MARGIN: u32 = 3;
/// A checkpoint that is not overdue gets this much more time, up to [`EXTENDED_TIMEOUT`], because
/// its expected duration may be wrong.
const EXTENSION: Duration = Duration::from_secs(5);
const EXTENDED_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Like [`take`], but does nothing unless a job that takes checkpoints is computing.
pub(crate) fn take_if_running(address: &Address, credentials: &Credentials) -> anyhow::Result<()> {
    let status = plurix::status(address, credentials).unwrap_or_default();
    match checkpoint_timings(&status).count() {
        0 => Ok(()),
        _ => take(address, credentials, Instant::now(), None),
    }
}

/// Requests a checkpoint, and waits until it has committed. The timeout counts from `start`. Fails
/// if the program has been restarted since then, or since the `earlier` status.
pub(crate) fn take(
    address: &Address,
    credentials: &Credentials,
    start: Instant,
    earlier: Option<&Status>,
) -> anyhow::Result<()> {
    let mut options = observer_options(credentials.clone());
    options.connect_timeout = START_TIMEOUT;
    let mut station = Station::join(address, options)?;
    let request = station.transaction(request_checkpoint)?;
    let (mut requested_at, mut timeout) = (Instant::now(), START_TIMEOUT);
    let computing = |status: &Status| -> (BTreeSet<_>, Vec<_>) {
        let connected = status.stations.iter().filter(|it| it.connected);
        connected
            .filter_map(|it| Some((it.incarnation, it.stats.as_ref()?.team.checkpoints?)))
            .unzip()
    };
    // The sessions that were computing first. A later one has been rolled back.
    let (mut original, _) = earlier.map(computing).unwrap_or_default();
    let mut has_warned = false;
    while start.elapsed() < timeout {
        if start.elapsed() > START_TIMEOUT && !std::mem::replace(&mut has_warned, true) {
            crate::output::eprint_line(
                "warning: there is no final checkpoint yet; if the job is killed now, it will \
                 resume from its previous checkpoint, or start over if it has none",
            );
        }
        // The status is unavailable while the page servers elect a leader.
        let status = plurix::status(address, credentials).unwrap_or_default();
        let (sessions, timings) = computing(&status);
        if original.is_empty() {
            original.clone_from(&sessions);
        }
        if timings.iter().map(|it| it.served_request).min() >= Some(request) {
            ensure!(
                !original.is_disjoint(&sessions),
                "the program was killed first"
            );
            return Ok(());
        }
        // The result of a job that has ended is in the heap.
        if timings.is_empty()
            && let [job] = &plurix_jobs::list(&mut station)?[..]
            && job.state != plurix_jobs::State::Running
        {
            ensure!(job.failure.is_none(), "the job has failed");
            return Ok(());
        }
        let mut stats = status.stations.iter().filter_map(|it| it.stats.as_ref());
        if !timings.is_empty() && stats.all(|it| it.team.checkpoint_overdue_ms == 0) {
            timeout = timeout.max(EXTENDED_TIMEOUT.min(start.elapsed() + EXTENSION));
        }
        for timing in timings {
            let cost = Duration::from_millis(timing.cost_ms);
            timeout = timeout.max(START_TIMEOUT + cost * COST_MARGIN);
        }
        if requested_at.elapsed() >= REQUEST_PERIOD {
            station.transaction(request_checkpoint)?;
            requested_at = Instant::now();
        }
        sleep(POLL_PERIOD);
    }
    bail!("it did not complete within {}", format_duration(timeout))
}
