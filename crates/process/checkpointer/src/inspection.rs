//! Delays the report of a process's exit while another thread of the companion reads its memory.
//!
//! Such a read keeps the address space alive, and so does one of `smaps`, `stat` or `status` in
//! `/proc`. If the process exits meanwhile, its mapped files stay open until the read ends. Its
//! parent would then find their `flock` locks still held, and could not write to its executable.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::sys::Pid;

/// Maximum wait for the inspections of a process. A read of a mapped file can itself wait for the
/// tracer, if a process of the job serves that file.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The process of each inspection in progress.
static INSPECTED: Mutex<Vec<Pid>> = Mutex::new(Vec::new());
/// Notified at the end of each inspection.
static ENDED: Condvar = Condvar::new();

fn inspected() -> MutexGuard<'static, Vec<Pid>> {
    INSPECTED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A read of the address space of a process that may be running. It lasts until this is dropped.
#[must_use]
pub(crate) struct Inspection(Pid);

impl Inspection {
    pub(crate) fn begin(pid: Pid) -> Self {
        inspected().push(pid);
        Self(pid)
    }

    /// Waits until no inspection of process `pid` is in progress, but at most for [`WAIT_MAX`].
    pub(crate) fn await_end(pid: Pid) {
        drop(ENDED.wait_timeout_while(inspected(), WAIT_MAX, |it| it.contains(&pid)));
    }
}

impl Drop for Inspection {
    fn drop(&mut self) {
        let mut inspected = inspected();
        if let Some(index) = inspected.iter().position(|pid| *pid == self.0) {
            inspected.swap_remove(index);
        }
        ENDED.notify_all();
    }
}
