//! `--requeue`: continues a Slurm batch job in further allocations until it is done.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use plurix_launcher::EXIT_PREEMPTED;
use plurix_launcher::hosts::slurm::scontrol;
use plurix_launcher::signals;
use signal_hook::consts::SIGTERM;

use super::options::Options;
use super::progress::ProgressView;
use crate::{Exit, UsageError, executable};

/// The job stops this long before its time limit, in addition to the time for its checkpoint.
const MARGIN: Duration = Duration::from_secs(10);
/// The margin grows by 1 % of the allocation up to this value, in case the file server is busy.
const EXTRA_MARGIN_MAX: Duration = Duration::from_secs(300);
/// Time allowed for the final checkpoint, as a multiple of its expected duration.
const COST_FACTOR: u32 = 3;
/// Maximum time from a warning signal to the stop of a job that does not handle it.
const WARNING_DELAY_MAX: Duration = Duration::from_secs(5);
/// Maximum number of requeues in a row because of an unsuitable node.
const UNSUITABLE_NODES_MAX: usize = 8;
/// The file in the job's directory that lists those nodes.
const UNSUITABLE_NODES_FILE: &str = "plurix-control/unsuitable-nodes";
/// Time for Slurm to end a job that has been requeued.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);

/// The Slurm allocation of this process.
#[derive(Debug)]
pub(super) struct Allocation {
    /// The job's id, or that of its task in a job array.
    id: String,
    /// The time that was left at `queried_at`, unless there is no limit.
    remaining: Option<Duration>,
    queried_at: Instant,
    /// The path of [`UNSUITABLE_NODES_FILE`].
    unsuitable_nodes: PathBuf,
    /// When this process has last received a warning signal, as from `sbatch --signal`.
    warned_at: Arc<Mutex<Option<Instant>>>,
}

/// Returns the allocation if the run has `--requeue`, and then sets the default directory.
pub(super) fn prepare(
    options: &mut Options,
    program: Option<&executable::Options>,
) -> anyhow::Result<Option<Allocation>> {
    if !options.requeue {
        return Ok(None);
    }
    let variable = |name| std::env::var(format!("SLURM_{name}")).ok();
    // The plain id of an array's last task is also that of the whole array.
    let task = variable("ARRAY_JOB_ID").zip(variable("ARRAY_TASK_ID"));
    let task = task.map(|(job, task)| format!("{job}_{task}"));
    let id = task.or(variable("JOB_ID"));
    let usage = || UsageError::new("--requeue applies only to a program in a script of sbatch");
    ensure!(program.is_some(), usage());
    let id = id.ok_or_else(usage)?;

    let queried_at = Instant::now();
    let job = scontrol(&["show", "job", &id])?;
    ensure!(field(&job, "BatchFlag") != Some("0"), usage());
    if field(&job, "Requeue") == Some("0") {
        scontrol(&["update", &format!("JobId={id}"), "Requeue=1"])
            .context("the job cannot be requeued; submit it with sbatch --requeue")?;
    }
    let remaining = remaining_time(&job).context("'scontrol show job' reports no time limit")?;
    let dir = options.dir.get_or_insert(format!("plurix-{id}").into());
    let warned_at = Arc::new(Mutex::new(None));
    let shared = Arc::clone(&warned_at);
    signals::on_signals(signals::WARNING_SIGNALS, move |_| {
        if let Ok(mut warned_at) = shared.lock() {
            *warned_at = Some(Instant::now());
        }
    })?;
    Ok(Some(Allocation {
        unsuitable_nodes: dir.join(UNSUITABLE_NODES_FILE),
        warned_at,
        id,
        remaining,
        queried_at,
    }))
}

impl Allocation {
    /// Returns whether a final checkpoint with the expected `cost` must start now.
    pub(super) fn is_expiring(&self, cost: Duration) -> bool {
        let is_over = |it| self.queried_at.elapsed() >= usable_time(it, cost);
        self.remaining.is_some_and(is_over)
    }

    /// Returns whether the run has begun to stop just after a warning signal. That happens if the
    /// signal would have ended the program.
    pub(super) fn is_stopping_after_warning(&self) -> bool {
        let warned_at = self.warned_at.lock().ok().and_then(|it| *it);
        signals::IS_STOPPING.load(Ordering::Relaxed)
            && warned_at.is_some_and(|time| time.elapsed() < WARNING_DELAY_MAX)
    }

    /// Returns the error for a job that has reached its time limit without saving new work.
    pub(super) fn no_progress_error(&self) -> anyhow::Error {
        let id = &self.id;
        anyhow::anyhow!(
            "job {id} is not requeued, because it has saved no new work in this allocation; \
             'plurix status' shows whether checkpoints are possible, and otherwise it needs a \
             longer time limit"
        )
    }

    /// Requeues the job, which has stopped because of its time limit.
    pub(super) fn requeue(self, view: &ProgressView) -> anyhow::Result<Exit> {
        // This node was suitable, so the count starts again. The file usually does not exist.
        let _ = fs::remove_file(&self.unsuitable_nodes);
        let id = &self.id;
        self.check_not_canceled(&scontrol(&["show", "job", id])?)?;
        view.info(format_args!("plurix: requeueing job {id}"));
        die_of_sigterm()?;
        scontrol(&["requeue", id]).context("cannot requeue the job; submit it again")?;
        wait_for_termination()
    }

    /// Requeues the job, and excludes its present nodes, which cannot run it because of `error`.
    /// Returns that error if too many allocations in a row have been unsuitable.
    pub(super) fn requeue_elsewhere(
        self,
        error: anyhow::Error,
        view: &ProgressView,
    ) -> anyhow::Result<Exit> {
        let id = &self.id;
        let job = scontrol(&["show", "job", id])?;
        self.check_not_canceled(&job)?;
        let nodes = field(&job, "NodeList").context("'scontrol show job' reports no nodes")?;

        let earlier = fs::read_to_string(&self.unsuitable_nodes).unwrap_or_default();
        if earlier.lines().count() >= UNSUITABLE_NODES_MAX {
            return Err(error.context(format!(
                "job {id} is not requeued, because its last {UNSUITABLE_NODES_MAX} nodes were \
                 unsuitable too; submit it again with --constraint"
            )));
        }
        fs::write(&self.unsuitable_nodes, format!("{earlier}{nodes}\n"))
            .with_context(|| format!("cannot write {}", self.unsuitable_nodes.display()))?;

        view.announce(format!("warning: {error}"));
        view.info(format_args!("plurix: requeueing job {id} without {nodes}"));
        let excluded = match field(&job, "ExcNodeList") {
            None | Some("(null)") => nodes.to_owned(),
            Some(others) => format!("{others},{nodes}"),
        };
        // Slurm changes the list only for a pending job. One shell makes both requests, because it
        // can ignore the SIGTERM that follows the first.
        let script = r#"trap '' TERM; scontrol requeue "$0" || exit
            scontrol update JobId="$0" ExcNodeList="$1""#;
        die_of_sigterm()?;
        let status = Command::new("sh")
            .args(["-c", script, id, &excluded])
            .status();
        ensure!(
            status.is_ok_and(|it| it.success()),
            "cannot requeue job {id} without {nodes}; submit it again with --exclude"
        );
        wait_for_termination()
    }

    /// Fails if `job`, the output of `scontrol show job`, shows that the user has canceled it.
    fn check_not_canceled(&self, job: &str) -> anyhow::Result<()> {
        let has_time = remaining_time(job) != Some(Some(Duration::ZERO));
        if has_time && field(job, "JobState") != Some("RUNNING") {
            bail!(
                "job {} is not requeued, because it has been canceled",
                self.id
            );
        }
        Ok(())
    }
}

/// Lets SIGTERM, with which Slurm ends a requeued job, terminate this process.
fn die_of_sigterm() -> std::io::Result<()> {
    signal_hook::flag::register_conditional_default(SIGTERM, Arc::new(true.into())).map(drop)
}

/// Waits until Slurm ends the requeued job. The batch script must not continue as if the program
/// had ended.
fn wait_for_termination() -> anyhow::Result<Exit> {
    std::thread::sleep(KILL_TIMEOUT);
    Ok(Exit::Code(EXIT_PREEMPTED))
}

/// Returns the part of the `remaining` time before the final checkpoint, which takes `cost`.
fn usable_time(remaining: Duration, cost: Duration) -> Duration {
    let margin = MARGIN + EXTRA_MARGIN_MAX.min(remaining / 100) + COST_FACTOR * cost;
    remaining.saturating_sub(margin).max(remaining / 4)
}

/// Returns a value in the output of `scontrol show job`.
fn field<'t>(job: &'t str, name: &str) -> Option<&'t str> {
    let mut pairs = job.split_whitespace().filter_map(|it| it.split_once('='));
    pairs.find_map(|(key, value)| (key == name).then_some(value))
}

/// Returns the time until the limit in the output of `scontrol show job`: `Some(None)` without a
/// limit, and `None` if the output is invalid.
fn remaining_time(job: &str) -> Option<Option<Duration>> {
    // The format is [DAYS-]HOURS:MINUTES:SECONDS.
    let parse = |text: &str| {
        let parts = text.rsplit([':', '-']).zip([1, 60, 3600, 86_400]);
        let seconds = parts.map(|(count, unit)| Some(count.parse::<u64>().ok()? * unit));
        seconds.sum::<Option<u64>>().map(Duration::from_secs)
    };
    Some(match field(job, "TimeLimit")? {
        "UNLIMITED" => None,
        limit => Some(parse(limit)?.saturating_sub(parse(field(job, "RunTime")?)?)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_job_stops_in_time_for_its_checkpoint() {
        let seconds = Duration::from_secs;
        let remaining = remaining_time("JobId=1\n RunTime=00:01:40 TimeLimit=3-00:00:00");
        assert_eq!(remaining, Some(Some(seconds(259_100))));
        let unlimited = remaining_time("RunTime=00:00:01 TimeLimit=UNLIMITED");
        assert_eq!(unlimited, Some(None));
        assert_eq!(remaining_time("RunTime=INVALID TimeLimit=01:00:00"), None);
        for (left, cost, usable) in [(259_100, 100, 258_490), (100, 1, 86), (100, 60, 25)] {
            assert_eq!(usable_time(seconds(left), seconds(cost)), seconds(usable));
        }
    }
}
