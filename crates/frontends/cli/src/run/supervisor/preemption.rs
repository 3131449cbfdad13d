//! The final checkpoint of a job that is preempted with SIGTERM.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::bail;
use plurix::Station;
use plurix::net::{Address, Credentials};
use plurix::team::request_checkpoint;

use super::Supervisor;
use crate::client::join::observer_options;
use crate::drain::REQUEST_PERIOD;
use crate::run::event::Event;
use crate::status::checkpoint_timings;
use crate::threads::{lock, spawn};
use crate::units::format_duration;

/// Maximum wait for the end of the current phase. It is below the 30 s after which Slurm and
/// Kubernetes send SIGKILL by default.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed for writing the final checkpoint, as a multiple of its expected duration.
const COST_MARGIN: u32 = 3;
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// The supervisor's state for a final checkpoint.
#[derive(Debug, Default)]
pub(super) struct Preemption {
    is_started: bool,
    /// Whether the final checkpoint has committed.
    pub(super) is_saved: bool,
}

impl Supervisor {
    /// Starts the final checkpoint in the background, so that failures are still handled. Returns
    /// `false` if the run should stop immediately: this is a repeated signal, or there is nothing
    /// to save.
    pub(super) fn start_final_checkpoint(&mut self) -> bool {
        let is_repeated = std::mem::replace(&mut self.preemption.is_started, true);
        let is_working = self.stages.set_up.is_some() && self.stages.work_done.is_none();
        let can_resume = self.options.has_team_checkpoints && self.persistent_dir().is_some();
        let address = self.address.as_ref().map(|it| lock(it).clone());
        let Some(address) = address.filter(|_| !is_repeated && is_working && can_resume) else {
            return false;
        };
        self.view.info(format_args!(
            "taking a final checkpoint; repeat the signal to stop without it"
        ));
        let (credentials, events) = (self.credentials.clone(), self.events.clone());
        let take = move || {
            let result = take_checkpoint(&address, credentials);
            // The supervisor may already have exited.
            let _ = events.send(Event::FinalCheckpoint(result));
        };
        spawn("plurix-preempt", take).is_ok()
    }

    pub(super) fn on_final_checkpoint(&mut self, result: &anyhow::Result<()>) {
        self.preemption.is_saved = result.is_ok();
        match result {
            Ok(()) => self.view.info("the final checkpoint has committed"),
            Err(error) => self.view.announce(format_args!(
                "warning: the final checkpoint failed: {error}; the job will resume from its \
                 previous checkpoint"
            )),
        }
    }
}

/// Requests a checkpoint from the job's team, and waits until it has committed.
fn take_checkpoint(address: &Address, credentials: Credentials) -> anyhow::Result<()> {
    let (start, mut timeout) = (Instant::now(), BARRIER_TIMEOUT);
    let mut options = observer_options(credentials.clone());
    options.connect_timeout = BARRIER_TIMEOUT;
    let mut station = Station::join(address, options)?;
    let request = station.transaction(request_checkpoint)?;
    let mut requested_at = Instant::now();
    while start.elapsed() < timeout {
        sleep(POLL_PERIOD);
        // The status is unavailable while the page servers elect a leader.
        let status = plurix::status(address, &credentials).unwrap_or_default();
        for (_, timing) in checkpoint_timings(&status) {
            if timing.served_request >= request {
                return Ok(());
            }
            timeout = BARRIER_TIMEOUT + Duration::from_millis(timing.cost_ms) * COST_MARGIN;
        }
        if requested_at.elapsed() >= REQUEST_PERIOD {
            station.transaction(request_checkpoint)?;
            requested_at = Instant::now();
        }
    }
    bail!("it did not complete within {}", format_duration(timeout))
}
