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
                // Release any other run's job and lease first, because they would block the new
                // lease.
                self.stop_job();
                self.lease = None;
                Lease::acquire(dir, run, |text| {
                    self.launchers.reply(launcher_id, Reply::Notice(text))
                })?
            }
        };
        self.lease = Some(HeldLease { lease, launcher_id });
        Ok(())
    }

    /// Updates the lease, the file that reserves the data directory for this daemon's job. Releases
    /// it if no job or launcher uses it. Stops the job and releases the lease if a new run waits
    /// for the directory and the launcher that holds the lease is gone. Otherwise refreshes the
    /// state that other runs read from the lease.
    pub(super) fn update_lease(&mut self, now: Duration) {
        let is_new_run_waiting = self.pending_reservations > 0;
        let Some(held) = &self.lease else {
            // Without a lease, this host's job has no right to the directory that the run awaits.
            if is_new_run_waiting {
                self.stop_job();
            }
            return;
        };

        let launcher = self.launchers.get(held.launcher_id);
        // A launcher that has disconnected counts as silent forever.
        let silence = launcher.map_or(Duration::MAX, |it| now - it.last_seen);
        let is_launcher_gone = silence >= SHORT_GRACE_TIMEOUTS * FAILURE_TIMEOUT;
        let is_unused = self.hosted.is_none() && launcher.is_none();
        if is_new_run_waiting && is_launcher_gone {
            self.stop_job();
            self.lease = None;
        } else if is_unused {
            self.lease = None;
        } else {
            held.lease.set_state(self.lease_state(now, silence));
        }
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
