//! The daemon's lease on the data directory: when it is acquired, and when it is released.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Daemon, FAILURE_TIMEOUT, HeldLease, Input, SHORT_GRACE_TIMEOUTS};
use crate::directory_lease::{Lease, LeaseState};
use crate::error::Result;
use crate::protocol::Reply;
use crate::threads::spawn;

impl Daemon {
    /// Starts a thread that acquires the lease (the exclusive reservation) of the data directory
    /// `dir` for the run with the id `run`. The launcher `number` requests this after it has found
    /// no running job. The outcome arrives as `Input::Reserved`.
    pub(super) fn reserve(&mut self, number: u64, dir: PathBuf, run: u64) -> io::Result<()> {
        // With a contender waiting, `update_lease` stops the remains of an earlier job and releases
        // their lease, unless another launcher is still working on them.
        self.contenders += 1;
        self.update_lease(self.last_seen);
        let replies = self.launchers.get(&number).map(|it| it.replies.clone());
        let inputs = self.inputs.clone();
        spawn("plurix-reserve", move || {
            let report = |text| {
                if let Some(replies) = &replies {
                    replies(Reply::Waiting(text));
                }
            };
            let _ = inputs.send(Input::Reserved(number, Lease::acquire(&dir, run, report)));
        })
    }

    /// Makes sure that this daemon holds the lease (the exclusive reservation) of the data
    /// directory `dir` for the run with the id `run`, and records the launcher `number` as its
    /// user. The lease is missing if this host joins the run late, or if its daemon was restarted.
    pub(super) fn ensure_lease(&mut self, number: u64, dir: &Path, run: u64) -> Result<()> {
        let lease = match self.lease.take_if(|held| held.lease.run == run) {
            Some(held) => held.lease,
            None => {
                // Release any other run's job and lease first, because they would block the new
                // lease.
                self.stop_members();
                self.lease = None;
                Lease::acquire(dir, run, |text| self.reply(number, Reply::Notice(text)))?
            }
        };
        self.lease = Some(HeldLease {
            lease,
            launcher: number,
        });
        Ok(())
    }

    /// Releases the lease on the data directory if it is unused, or if a contender (a launcher that
    /// wants to start a new run there) is waiting and the lease's own launcher is gone. Otherwise
    /// marks the lease as active, which refuses other runs, or as ending, which makes them wait.
    pub(super) fn update_lease(&mut self, now: Duration) {
        let Some(held) = &self.lease else {
            // Without a lease, no launcher is known to be working on the job, so stop the job in
            // favor of the contender.
            if self.contenders > 0 {
                self.stop_members();
            }
            return;
        };

        let launcher = self.launchers.get(&held.launcher);
        // A launcher that has disconnected counts as silent forever.
        let silence = launcher.map_or(Duration::MAX, |it| now - it.last_seen);
        let is_launcher_gone = silence >= SHORT_GRACE_TIMEOUTS * FAILURE_TIMEOUT;
        if self.contenders > 0 && is_launcher_gone {
            self.stop_members();
            self.lease = None;
        } else if self.members.is_none() && launcher.is_none() {
            self.lease = None;
        } else {
            // The job has fully started, and a leader has recently reported its stations.
            let is_running = self.members.as_ref().is_some_and(|members| {
                members.job.is_committed && now - members.status_at < FAILURE_TIMEOUT
            });
            // The limit is short, so that the successor of a launcher that has just failed waits
            // for the lease instead of being refused.
            let has_live_launcher = silence < FAILURE_TIMEOUT / 2;
            held.lease.set_state(if is_running || has_live_launcher {
                LeaseState::Active
            } else {
                LeaseState::Ending
            });
        }
    }
}
