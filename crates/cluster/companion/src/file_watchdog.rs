//! Reports operations on the program's files that take long.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use plurix_checkpointer::Result;
use plurix_jobs::unmodified::tag;

use crate::job_heap::JobHeap;
use crate::lock;

/// Time until the first report. It triples with each report.
const REPORT_AFTER: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// Warns the user while the companion waits for the program's files.
#[derive(Debug, Default)]
pub(crate) struct FileWatchdog {
    wait: Mutex<Option<Wait>>,
}

#[derive(Debug)]
struct Wait {
    start: Instant,
    /// The duration of the wait at the next report.
    report_after: Duration,
}

impl FileWatchdog {
    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        *lock(&self.wait) = is_waiting.then(|| Wait {
            start: Instant::now(),
            report_after: REPORT_AFTER,
        });
    }

    /// The body of the watchdog's thread. Runs until the session fails.
    pub(crate) fn run(&self, heap: &JobHeap) -> Result<()> {
        loop {
            std::thread::sleep(POLL_PERIOD);
            let Some(waited) = self.take_due_report() else {
                continue;
            };
            let seconds = waited.as_secs();
            let text = format!(
                "still waiting for the program's files or file locks after {seconds} s; if they are \
                 on NFS and a host has failed, the server releases them when its lease expires, \
                 usually after 90 s"
            );
            heap.notify(tag::WARNING, &text)?;
        }
    }

    /// If a report is due, schedules the next one and returns the duration of the wait so far.
    fn take_due_report(&self) -> Option<Duration> {
        let mut wait = lock(&self.wait);
        let wait = wait.as_mut()?;
        let waited = wait.start.elapsed();
        if waited < wait.report_after {
            return None;
        }
        wait.report_after = waited * 3;
        Some(waited)
    }
}
