//! Reports operations on the program's files that take long.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use plurix_checkpointer::Result;
use plurix_jobs::unmodified::tag;

use crate::heap::Heap;
use crate::lock;

/// Time until the first report. It triples with each report.
const REPORT_AFTER: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// The start of the current operation, and its duration at the next report.
#[derive(Debug, Default)]
pub(crate) struct Watchdog(Mutex<Option<(Instant, Duration)>>);

impl Watchdog {
    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        *lock(&self.0) = is_waiting.then(|| (Instant::now(), REPORT_AFTER));
    }

    /// Runs until the session fails.
    pub(crate) fn run(&self, heap: &Heap) -> Result<()> {
        loop {
            std::thread::sleep(POLL_PERIOD);
            let seconds = match &mut *lock(&self.0) {
                Some((start, due)) if start.elapsed() >= *due => {
                    *due = start.elapsed() * 3;
                    start.elapsed().as_secs()
                }
                _ => continue,
            };
            let text = format!(
                "still waiting for the program's files or file locks after {seconds} s; if they are \
                 on NFS and a host has failed, the server releases them when its lease expires, \
                 usually after 90 s"
            );
            heap.notify(tag::WARNING, &text)?;
        }
    }
}
