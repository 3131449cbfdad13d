//! Requests a checkpoint from the running jobs before their processes are stopped.
//!
//! Requests are numbered, and each station that takes checkpoints reports a *timing* in the
//! leader's status: the latest request that it has served, and how long its checkpoints take.
//! Such a station is called *computing*. A *team* is the group of stations that runs one job. A
//! station gets a new *incarnation* number each time it joins the cluster.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use plurix::team::request_checkpoint;
use plurix::{CheckpointTiming, Station, Status, Transaction};
use plurix_jobs::{Job, State};

use crate::clock::format_duration;
use crate::cluster::{Cluster, checkpoint_timings, observer_options};

/// Maximum wait until the job can take a checkpoint. It is below the 30 s after which Slurm and
/// Kubernetes send SIGKILL by default.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed for writing the checkpoint, as a multiple of its expected duration.
const COST_MARGIN: u32 = 3;
/// A checkpoint that is not overdue gets this much more time, up to [`EXTENDED_TIMEOUT`], because
/// its expected duration may be wrong.
const EXTENSION: Duration = Duration::from_secs(5);
pub(crate) const EXTENDED_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// Interval at which a checkpoint request is repeated, because a team that restarts loses it.
pub(crate) const REQUEST_PERIOD: Duration = Duration::from_secs(1);
/// Replaces [`REQUEST_PERIOD`] while no station has started or restarted since the request. It has
/// then almost certainly arrived, and a repetition would cause a second checkpoint.
const STABLE_REQUEST_PERIOD: Duration = Duration::from_secs(20);

/// Why a requested checkpoint does not exist.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum CheckpointError {
    #[error("the job takes no checkpoints")]
    Disabled,
    #[error("the job was still starting")]
    NotStarted,
    #[error("it was interrupted")]
    Interrupted,
    #[error("the program was killed first")]
    Restarted,
    #[error("the program has ended")]
    Ended,
    #[error("the job has failed")]
    JobFailed,
    #[error("it did not complete within {}", format_duration(*.0))]
    Timeout(Duration),
    #[error(transparent)]
    Cluster(#[from] plurix::Error),
}

/// Takes a checkpoint if a job that takes checkpoints is starting or computing.
pub fn take_if_running(cluster: &Cluster) -> Result<(), CheckpointError> {
    let is_computing = checkpoint_timings(&cluster.status()?).count() > 0;
    if is_computing || started_jobs(&mut cluster.join()?)? > 0 {
        take(cluster, request_checkpoint, START_TIMEOUT, None)?;
    }
    Ok(())
}

/// Counts the jobs that take checkpoints and have workers. The status shows them only later.
fn started_jobs(station: &mut Station) -> plurix::Result<usize> {
    let is_started = |job: &&Job| {
        job.checkpoint_policy.is_some() && job.live_workers > 0 && job.waiting.is_none()
    };
    let jobs = plurix_jobs::list(station)?;
    Ok(jobs.iter().filter(is_started).count())
}

/// Returns whether the heap has a running job or unfinished tasks.
pub(crate) fn has_work(station: &mut Station) -> plurix::Result<bool> {
    let jobs = plurix_jobs::list(station)?;
    let is_running = jobs.iter().any(|it| it.state == State::Running);
    Ok(is_running || station.task_counts()?.outstanding() > 0)
}

/// Requests a checkpoint of the running jobs with `send_request`, and waits until all of them have
/// committed it, or until no work is left. Times out after `start_timeout` if no station has been
/// computing. Otherwise waits as long as `time_needed` allows, and warns at `start_timeout`.
///
/// Fails with `Restarted` if the program was restarted meanwhile, or since the `earlier` status.
/// The checkpoint then lacks the work that the restart has discarded. Fails with `JobFailed` if no
/// work is left because the only job has failed.
pub(crate) fn take(
    cluster: &Cluster,
    send_request: fn(&mut Transaction<'_>) -> plurix::Result<u64>,
    start_timeout: Duration,
    earlier: Option<&Status>,
) -> Result<(), CheckpointError> {
    let start = Instant::now();
    let mut station = join_as_observer(cluster)?;
    let mut request = PendingRequest::send(cluster, &mut station, send_request)?;
    let mut timeout = start_timeout;

    // To detect a restart, remember the incarnations of the first computing stations that are seen.
    let mut first_seen = earlier.map(computing_incarnations).unwrap_or_default();
    let mut has_warned = false;
    while start.elapsed() < timeout {
        let is_late = start.elapsed() > start_timeout;
        if is_late && !has_warned {
            has_warned = true;
            warn_of_late_checkpoint();
        }

        // The status is unavailable during a leader election. An empty one makes the loop continue.
        let status = cluster.status().unwrap_or_default();
        let (incarnations, timings) = computing_stations(&status);
        if first_seen.is_empty() {
            first_seen.clone_from(&incarnations);
        }

        // A job that has just started is not in the status yet, but needs a checkpoint too. Wait
        // for it, unless the checkpoint is already late.
        let is_complete = have_all_served(&timings, request.number)
            && (is_late || timings.len() >= started_jobs(&mut station)?);
        if is_complete {
            return fail_if_restarted(&first_seen, &incarnations);
        }
        // A job that has ended needs no checkpoint, because its result is in the heap.
        if timings.is_empty() && !has_work(&mut station)? {
            return fail_if_job_failed(&mut station);
        }

        // The timeout only grows, so an empty status does not undo an extension.
        let needed = time_needed(&status, &timings, start.elapsed(), start_timeout);
        timeout = timeout.max(needed);

        request.repeat_if_due(&mut station, &incarnations)?;
        sleep(POLL_PERIOD);
    }
    Err(CheckpointError::Timeout(timeout))
}

/// A checkpoint request that is repeated, because a team that starts or restarts ignores earlier
/// requests.
struct PendingRequest {
    /// The number of the first request. A repetition has a higher number, so its checkpoint also
    /// serves this one.
    number: u64,
    send_request: fn(&mut Transaction<'_>) -> plurix::Result<u64>,
    /// The incarnations of the stations that were computing just before the first request.
    recipients: BTreeSet<u64>,
    sent_at: Instant,
    period: Duration,
}

impl PendingRequest {
    /// Sends the first request.
    fn send(
        cluster: &Cluster,
        station: &mut Station,
        send_request: fn(&mut Transaction<'_>) -> plurix::Result<u64>,
    ) -> plurix::Result<Self> {
        let recipients = computing_incarnations(&cluster.status().unwrap_or_default());
        let number = station.transaction(send_request)?;
        Ok(Self {
            number,
            send_request,
            recipients,
            sent_at: Instant::now(),
            period: STABLE_REQUEST_PERIOD,
        })
    }

    /// Repeats the request: often once a team may have missed it, and otherwise rarely, to avoid a
    /// second checkpoint. `computing` has the incarnations of the stations that compute now.
    fn repeat_if_due(
        &mut self,
        station: &mut Station,
        computing: &BTreeSet<u64>,
    ) -> plurix::Result<()> {
        let may_have_been_missed = self.recipients.is_empty() || *computing != self.recipients;
        if may_have_been_missed {
            self.period = REQUEST_PERIOD;
        }
        if self.sent_at.elapsed() >= self.period {
            station.transaction(self.send_request)?;
            self.sent_at = Instant::now();
        }
        Ok(())
    }
}

/// Joins `cluster` as a member that runs no jobs.
fn join_as_observer(cluster: &Cluster) -> Result<Station, CheckpointError> {
    let mut options = observer_options(cluster.credentials.clone());
    options.connect_timeout = START_TIMEOUT;
    Ok(Station::join(&cluster.address(), options)?)
}

/// Fails if none of the `first` incarnations of the computing stations is among the `last` ones,
/// which means that the program has been restarted and rolled back.
fn fail_if_restarted(first: &BTreeSet<u64>, last: &BTreeSet<u64>) -> Result<(), CheckpointError> {
    if first.is_disjoint(last) {
        Err(CheckpointError::Restarted)
    } else {
        Ok(())
    }
}

fn warn_of_late_checkpoint() {
    tracing::warn!(
        target: "plurix::progress",
        "there is no new checkpoint yet; if the job is killed now, it will \
         resume from its previous checkpoint, or start over if it has none",
    );
}

/// Whether there are stations, and each has served the checkpoint request number `request`.
fn have_all_served(timings: &[CheckpointTiming], request: u64) -> bool {
    !timings.is_empty() && timings.iter().all(|it| it.served_request >= request)
}

/// Fails if the heap has exactly one job, and that job has failed.
fn fail_if_job_failed(station: &mut Station) -> Result<(), CheckpointError> {
    match &plurix_jobs::list(station)?[..] {
        [job] if job.failure.is_some() => Err(CheckpointError::JobFailed),
        _ => Ok(()),
    }
}

/// Returns the incarnations of the connected stations that take checkpoints, and their timings.
fn computing_stations(status: &Status) -> (BTreeSet<u64>, Vec<CheckpointTiming>) {
    let connected = status.stations.iter().filter(|it| it.connected);
    connected
        .filter_map(|it| Some((it.incarnation, it.stats.as_ref()?.team.checkpoints?)))
        .unzip()
}

fn computing_incarnations(status: &Status) -> BTreeSet<u64> {
    let (incarnations, _) = computing_stations(status);
    incarnations
}

/// Returns the total timeout for a checkpoint that was requested `elapsed` ago: `start_timeout`
/// plus a multiple of the longest checkpoint duration in the stations' `timings`. Unless a team is
/// overdue, the result is also at least `elapsed + EXTENSION`, capped at `EXTENDED_TIMEOUT`.
/// Returns zero, which does not extend the caller's timeout, if no station takes checkpoints.
fn time_needed(
    status: &Status,
    timings: &[CheckpointTiming],
    elapsed: Duration,
    start_timeout: Duration,
) -> Duration {
    let Some(cost_ms) = timings.iter().map(|it| it.cost_ms).max() else {
        return Duration::ZERO;
    };
    let expected = start_timeout + Duration::from_millis(cost_ms) * COST_MARGIN;
    let mut stats = status.stations.iter().filter_map(|it| it.stats.as_ref());
    // A team that has already missed its regular checkpoint gets no further time.
    if stats.any(|it| it.team.checkpoint_overdue_ms > 0) {
        return expected;
    }
    // The estimate may be too low, so keep the deadline ahead of `elapsed`, up to a fixed limit.
    let extended = (elapsed + EXTENSION).min(EXTENDED_TIMEOUT);
    expected.max(extended)
}
