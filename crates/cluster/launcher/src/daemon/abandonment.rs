//! Decides when the daemon exits after its launchers have fallen silent or disconnected.
//!
//! A *launcher* is a command such as `plurix run`. The *agent* is the daemon's thread that runs the
//! job's processes on this host. A job is *committed* once its cluster has fully started.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Daemon, HostedJob, LONG_GRACE_TIMEOUTS, Next, SHORT_GRACE_TIMEOUTS};

impl Daemon {
    /// Decides whether the daemon exits because no launcher (`plurix run`) attends to it any
    /// longer. That depends on whether it has no job, a job that can continue unattended, or a job
    /// that needs its launcher.
    pub(super) fn poll_abandonment(&mut self, now: Duration) -> Next {
        let unattended = now - self.launchers.last_seen;
        // The grace period gives a launcher time to connect or reconnect.
        let is_grace_over = unattended > SHORT_GRACE_TIMEOUTS * self.failure_timeout();

        let is_abandoned = match &mut self.hosted {
            // The daemon has just been started, and waits for its first launcher.
            None if self.launchers.connection_count == 0 => is_grace_over,
            // Without a job, there is nothing to keep for a launcher that reconnects.
            None => self.launchers.is_empty(),
            // A fully started job with a data directory continues on its own, because another
            // launcher can attach and collect the result. It is abandoned only once it has nothing
            // left to do, or cannot proceed.
            Some(hosted) if hosted.job.is_committed && hosted.job.dir.is_some() => {
                hosted.request_idle_checks_if_unattended(unattended);
                hosted.update_busy_time(now);
                is_grace_over && hosted.is_finished_or_blocked(now)
            }
            // Any other job ends with its launcher.
            Some(_) => self.launchers.is_empty() && is_grace_over,
        };
        if is_abandoned {
            Next::Exit
        } else {
            Next::Continue
        }
    }
}

impl HostedJob {
    /// Has the agent check whether the heap holds any work, but only while all launchers have been
    /// silent (`unattended`) for more than a failure timeout.
    fn request_idle_checks_if_unattended(&self, unattended: Duration) {
        let should_check = unattended > self.job.settings.failure_timeout;
        let flag = &self.agent.liveness.should_check_idle;
        flag.store(should_check, Ordering::Relaxed);
    }

    /// Counts the job as busy `now`, unless the agent has checked and found no work in the heap.
    fn update_busy_time(&mut self, now: Duration) {
        if !self.agent.liveness.is_idle.load(Ordering::Relaxed) {
            self.busy_at = now;
        }
    }

    /// Whether the job has no work left, or its cluster has had no leader or no stations for long.
    fn is_finished_or_blocked(&self, now: Duration) -> bool {
        let timeout = self.job.settings.failure_timeout;
        // Keep a finished job's page servers up for a while, so that the other agents can also see
        // that the job is over.
        let is_finished = now - self.busy_at > 2 * timeout;
        let is_blocked = now - self.stations_seen_at > LONG_GRACE_TIMEOUTS * timeout;
        is_finished || is_blocked
    }
}
