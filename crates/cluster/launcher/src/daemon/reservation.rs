//! The daemon's lease on the data directory: when it is acquired, and when it is released.
//!
//! The *lease* is a file that reserves the directory for one run. A *launcher* is a command such as
//! `plurix run` that is connected to the daemon. `Daemon::hosted` is this host's part of a job.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Daemon, FAILURE_TIMEOUT, HeldLease, Input, SHORT_GRACE_TIMEOUTS};
use crate::directory_lease::{Lease, LeaseState};
use crate::error::{Error, Result};
use crate::protocol::Reply;
use crate::threads::spawn;

impl Daemon {
    /// Starts a thread that acquires the lease (the exclusive reservation) of the data directory
    /// `dir` for the run with the id `run`. The launcher `launcher_id` requests this after it has
    /// found no running job. The outcome arrives as `Input::Reserved`. First releases this daemon's
    /// own lease if its launcher is gone, because the thread would otherwise wait for that lease.
    pub(super) fn reserve(&mut self, launcher_id: u64, dir: PathBuf, run: u64) -> io::Result<()> {
        // With a reservation pending, `update_lease` stops an earlier job on this host and releases
        // its lease, unless that job's launcher is still alive.
        self.pending_reservations += 1;
        // The latest message from a launcher is this request, so its time is the current time.
        let requested_at = self.launchers.last_seen;
        self.update_lease(requested_at);

        let replies = self.launchers.get(launcher_id).map(|it| it.replies.clone());
        let inputs = self.inputs.clone();
        spawn("plurix-reserve", move || {
            // Informs the launcher of each other run for which `acquire` has to wait.
            let report = |text| {
                if let Some(replies) = &replies {
                    replies(Reply::Waiting(text));
                }
            };
            let result = Lease::acquire(&dir, run, report);
            // Sending fails only if the daemon is exiting.
            let _ = inputs.send(Input::Reserved(launcher_id, result));
        })
    }

    /// Handles the `result` of acquiring the lease (the exclusive reservation) of the data
    /// directory for the launcher `launcher_id`: keeps the lease, and answers that launcher. Fails
    /// on any error other than that another run uses the directory.
    pub(super) fn finish_reservation(
        &mut self,
        launcher_id: u64,
        result: Result<Lease>,
    ) -> Result<()> {
        self.pending_reservations -= 1;
        match result {
            Ok(lease) => {
                self.lease = Some(HeldLease { lease, launcher_id });
                self.launchers.reply(launcher_id, Reply::Reserved);
            }
            Err(Error::InUse(error)) => self
                .launchers
                .reply(launcher_id, Reply::InUse(error.to_string())),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Makes sure that this daemon holds the lease (the exclusive reservation) of the data
    /// directory `dir` for the run with the id `run`, and records the launcher `launcher_id` as its
    /// user. The lease is missing if this host joins the run late, or if its daemon was restarted.
    pub(super) fn ensure_lease(&mut self, launcher_id: u64, dir: &Path, run: u64) -> Result<()> {
        let lease = match self.lease.take_if(|held| held.lease.run == run) {
            Some(held) => held.lease,
            None => {
                // Another run's job and lease would block the new lease.
                self.stop_job_and_release_lease();
                Lease::acquire(dir, run, |text| {
                    self.launchers.reply(launcher_id, Reply::Notice(text))
                })?
            }
        };
        self.lease = Some(HeldLease { lease, launcher_id });
        Ok(())
    }

    /// Releases the lease (the file that reserves the data directory) if it is in the way of a new
    /// run, or unused. Otherwise refreshes the state that other runs read from it.
    pub(super) fn update_lease(&mut self, now: Duration) {
        let silence = self.silence_of_lease_user(now);
        let is_new_run_waiting = self.pending_reservations > 0;
        let is_launcher_gone = silence >= SHORT_GRACE_TIMEOUTS * FAILURE_TIMEOUT;
        if is_new_run_waiting && is_launcher_gone {
            self.stop_job_and_release_lease();
            return;
        }

        let Some(held) = &self.lease else {
            return;
        };
        let is_used = self.hosted.is_some() || self.launchers.get(held.launcher_id).is_some();
        if is_used {
            held.lease.set_state(self.lease_state(now, silence));
        } else {
            self.lease = None;
        }
    }

    /// Returns for how long the launcher that last used the lease has been silent. That is
    /// `Duration::MAX` if it has disconnected, or if there is no lease.
    fn silence_of_lease_user(&self, now: Duration) -> Duration {
        let held = self.lease.as_ref();
        let launcher = held.and_then(|it| self.launchers.get(it.launcher_id));
        launcher.map_or(Duration::MAX, |it| now - it.last_seen)
    }

    pub(super) fn stop_job_and_release_lease(&mut self) {
        self.stop_job();
        self.lease = None;
    }

    /// Returns the state that other runs should read from this daemon's lease on the data
    /// directory: `Active`, which refuses them, while the job or its launcher is alive, or else
    /// `Ending`, which makes them wait.
    fn lease_state(&self, now: Duration, launcher_silence: Duration) -> LeaseState {
        // `stations_seen_at` is when the cluster's leader last reported any stations.
        let is_job_alive = self.hosted.as_ref().is_some_and(|hosted| {
            hosted.job.is_committed && now - hosted.stations_seen_at < FAILURE_TIMEOUT
        });
        // The limit is short, so that the successor of a launcher that has just failed waits for
        // the lease instead of being refused.
        let is_launcher_alive = launcher_silence < FAILURE_TIMEOUT / 2;
        if is_job_alive || is_launcher_alive {
            LeaseState::Active
        } else {
            LeaseState::Ending
        }
    }
}
