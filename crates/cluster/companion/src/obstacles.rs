//! Reports state that prevents checkpoints as soon as it appears. The next checkpoint may be due
//! only in an hour.

use std::time::{Duration, Instant};

use plurix_checkpointer::{Error, Result};
use plurix_jobs::unmodified::tag;

use crate::heap::Heap;
use crate::worker::MainThread;
use crate::{WorkerError, host_error};

/// Minimum time between two checks.
const PERIOD: Duration = Duration::from_millis(200);
/// The time between two checks is at least this multiple of the duration of one.
const COST_FACTOR: u32 = 200;

/// A period in which no checkpoint has been possible.
pub(crate) struct Obstacle {
    /// Whether to try again before the next checkpoint is due.
    pub(crate) is_retried: bool,
    pub(crate) since: Instant,
    pub(crate) is_reported: bool,
}

/// Looks for obstacles between checkpoints, and reports each pause of the checkpoints once.
pub(crate) struct Obstacles {
    are_fatal: bool,
    /// The obstacle that has been reported since the latest checkpoint.
    pub(crate) reported: Option<String>,
    next_check: Instant,
    /// The start of the period in which every check has found an obstacle.
    since: Option<Instant>,
    /// How long an obstacle must last. Libraries open devices briefly in order to probe them.
    grace: Duration,
}

impl Obstacles {
    pub(crate) fn new(are_fatal: bool) -> Self {
        Self {
            are_fatal,
            reported: None,
            next_check: Instant::now() + PERIOD,
            since: None,
            grace: PERIOD,
        }
    }

    /// Examines the running program if a check is due.
    pub(crate) fn poll(&mut self, main: &MainThread, heap: &Heap) -> Result<()> {
        if self.reported.is_some() || Instant::now() < self.next_check {
            return Ok(());
        }
        let (result, cost) = main.call(|process, _| {
            let start = cpu_time();
            // This reads the same descriptors, and needs the same bound on its cost.
            process.poll_lock_files();
            Ok((process.check(), cpu_time() - start))
        })?;
        let Err(cause @ Error::Unsupported(_)) = result else {
            (self.since, self.next_check) = (None, Instant::now() + PERIOD.max(cost * COST_FACTOR));
            return Ok(());
        };
        if self.since.get_or_insert_with(Instant::now).elapsed() >= self.grace {
            self.report(heap, cause.to_string())?;
        }
        self.next_check = Instant::now() + PERIOD;
        Ok(())
    }

    /// Warns that `cause` prevents checkpoints, or fails if they are required.
    pub(crate) fn report(&mut self, heap: &Heap, cause: String) -> Result<()> {
        if self.are_fatal {
            return Err(host_error(WorkerError::Unprotected(cause)));
        }
        if self.reported.replace(cause.clone()).is_some() {
            return Ok(());
        }
        // A program that opens a device in a loop must not flood its output.
        self.grace *= 4;
        let text = format!("warning: checkpoints are paused: {cause}");
        heap.notify(tag::WARNING, &text)
    }

    pub(crate) fn on_checkpoint(&mut self, heap: &Heap) -> Result<()> {
        self.since = None;
        match self.reported.take().is_some() {
            true => heap.notify(tag::WARNING, "checkpoints have resumed"),
            false => Ok(()),
        }
    }
}

fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().unwrap_or_default()
}
