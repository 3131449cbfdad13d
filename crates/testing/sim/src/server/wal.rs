//! The write-ahead log of the simulated page server. Passes appended records to the oracles, and
//! simulates the latency and failure of syncs.

use plurix_protocol::leader;
use plurix_server::ServerError;
use plurix_store::AppendError;
use plurix_wire::Durability;
use plurix_wire::wal_record::{Body, Record};

use super::{ExitCause, ORACLE, violation};
use crate::event_queue::Timer;
use crate::oracle::{Result, require};
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

impl World {
    /// Passes an appended record to the oracles and the trace.
    pub(super) fn on_wal_append(&mut self, record: &Record) -> Result<()> {
        let is_team_checkpoint = matches!(
            record.body,
            Body::TeamCheckpointChunk { .. } | Body::TeamCheckpoint { .. }
        );
        require!(
            !is_team_checkpoint || self.has_team(),
            "a team checkpoint was logged in a run without a team"
        );
        self.oracles.on_append(record)?;
        let process = self.server.process.as_mut();
        if let Some(replica) = process.and_then(|process| process.replica.as_mut()) {
            replica.on_append(record);
        }
        let is_commit = matches!(
            record.body,
            Body::Commit { .. } | Body::RetainedCommit { .. }
        );
        self.stats.commits += u64::from(is_commit);
        let text = format_args!("leader logs {record:?}");
        self.trace.record(self.now, record, text);
        if let Body::TeamCheckpoint { state, .. } = &record.body {
            self.on_manifest_logged(record.stamp.number, state)?;
        }
        Ok(())
    }

    /// Starts a log sync if commits are waiting for one, or at random in memory mode.
    pub(super) fn begin_sync(&mut self) -> Result<()> {
        let Some(process) = &self.server.process else {
            return Ok(());
        };
        // Memory mode needs no syncs. Sync at random anyway, to vary what a power failure loses.
        let wanted = match self.plan.leader.durability {
            Durability::Durable => process.core.awaits_log(),
            Durability::Memory => self.disk_rng.chance(self.plan.sync_percent),
        };
        if process.syncing.is_some() || !wanted {
            return Ok(());
        }
        let is_early = self.disk_rng.chance(50);
        let early = match is_early {
            true => self.with_core(|core, _| Ok(core.sync()?))?,
            false => None,
        };
        if self.reap_leader() {
            return Ok(());
        }
        if let Some(process) = &mut self.server.process {
            process.syncing = Some(early);
        }
        let mut span = self.disk_rng.micros(self.plan.disk.sync_us.clone());
        if let Some(slow) = self.armed_faults.slow_sync.take() {
            span = slow;
            if self.disk_rng.chance(50) {
                // The process blocks in the system call, as the real page server does.
                self.server.cpu.frozen_until = self.server.cpu.frozen_until.max(self.now + span);
            }
        }
        self.schedule_timer(self.now + span, Lane::Leader, Timer::Synced);
        Ok(())
    }

    /// Handles the completion of a sync.
    pub(crate) fn on_sync_complete(&mut self) -> Result<()> {
        let syncing = self.server.process.as_mut().map(|it| it.syncing.take());
        let synced: Option<leader::Event> = match syncing.flatten() {
            None => None,
            Some(Some(early)) => Some(early),
            Some(None) => self.with_core(|core, _| Ok(core.sync()?))?,
        };
        match synced {
            Some(synced) if !self.reap_leader() => self.dispatch_to_leader(synced),
            _ => Ok(()),
        }
    }

    /// Handles the completion of a background sync.
    pub(crate) fn on_background_sync_complete(&mut self) -> Result<()> {
        if let Some(process) = &mut self.server.process {
            process.sync_scheduled = false;
        }
        if self.with_core(|core, now| Ok(core.poll_sync(now)?))? == Some(true) {
            self.stats.cover(CoveragePoint::DurableOnRequest);
        }
        self.pump_leader()
    }

    /// Ends the page server after a fatal error. Fails unless an injected fault explains the error.
    pub(super) fn fail_leader(&mut self, error: ServerError) -> Result<()> {
        self.note_at(Lane::Leader, format_args!("fatal error: {error}"));
        let point = match error {
            ServerError::Append(AppendError::NoSpace { .. }) => CoveragePoint::NoSpaceForMembership,
            ServerError::Append(AppendError::Failed(_)) => {
                self.check_sync_failure_is_permanent()?;
                CoveragePoint::LogFailed
            }
            ServerError::Append(_) => CoveragePoint::LogFailed,
            // An injected bit flip explains both an unreadable page and a failure to mark its file
            // as corrupt.
            ServerError::Unreadable(_) | ServerError::System { .. }
                if self.server.flipped.is_some() =>
            {
                CoveragePoint::CheckpointFileDamaged
            }
            error => return Err(violation(error)),
        };
        self.stats.cover(point);
        self.end_leader(ExitCause::Exit);
        Ok(())
    }

    /// Checks that the log stays failed after a failed sync. The state of the unsynced data is
    /// unknown, even if the next `fsync` succeeds, as it does on Linux.
    fn check_sync_failure_is_permanent(&mut self) -> Result<()> {
        self.server.machine.fail_syncs(false);
        if let Some(process) = &mut self.server.process {
            let fails = process.core.sync().is_err();
            require!(fails, "a sync succeeds after one has failed");
        }
        self.server.machine.fail_syncs(self.disk_fails);
        Ok(())
    }
}
