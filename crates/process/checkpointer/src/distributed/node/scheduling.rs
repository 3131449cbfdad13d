//! The CPU affinity and the priority of a node's threads.

use rustix::process::setpriority_process;

use super::shadow;
use super::thread::Threads;
use crate::distributed::affinity::Cpus;
use crate::sys::{self, Pid};

#[derive(Debug, Default)]
pub(super) struct Scheduling {
    /// Number of CPUs that no other node uses.
    pub(super) exclusive_cpus: usize,
    /// The nice value for the threads, once the companion's own has been set.
    thread_nice: Option<i32>,
}

impl Scheduling {
    /// Restricts this process's calling thread and the *shadow process*, which runs the program's
    /// threads, to `cpus`. Also gives the calling thread the higher priority, so that it handles
    /// page faults promptly even if the program's threads spin.
    pub(super) fn set_affinity_and_priority(&mut self, threads: &Threads, cpus: &Cpus) {
        const CALLING_THREAD: Pid = 0;
        cpus.bind(CALLING_THREAD);
        let program_nice = self.raise_own_priority_once();

        // The shadow process has only its main thread (`shadow::PID`) and the spare threads of
        // earlier rounds. New threads inherit these settings from the main thread.
        for tid in threads.spare.iter().copied().chain([shadow::PID]) {
            cpus.bind(tid);
            // A failure only costs speed.
            let _ = setpriority_process(rustix::process::Pid::from_raw(tid), program_nice);
        }

        // The number of CPUs that no other node uses, which decides whether waiting may spin.
        self.exclusive_cpus = cpus.exclusive;
    }

    /// Raises the calling thread's priority, unless an earlier call has done so. Returns the nice
    /// value for the program's threads.
    fn raise_own_priority_once(&mut self) -> i32 {
        *self.thread_nice.get_or_insert_with(sys::prefer_low_latency)
    }
}
