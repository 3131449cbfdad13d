//! The log of the simulated page server: what is appended is the truth that all are judged by, and syncs take
//! their time or fail.

use plurix_protocol::leader;
use plurix_server::ServerError;
use plurix_store::AppendError;
use plurix_wire::Durability;
use plurix_wire::wal_record::{Body, Record};

use super::{ExitCause, ORACLE, violation};
use crate::event_queue::Timer;
use crate::oracle::{Violation, demand};
use crate::stats::CoveragePoint;
use crate::trace::{EntryKind, Lane, ShortIncarnation};
use crate::world::World;

impl World {
    /// The log has one more record.
    pub(super) fn on_wal_append(&mut self, record: &Record) -> Result<(), Violation> {
        let is_team_checkpoint = matches!(
            record.body,
            Body::TeamCheckpointChunk { .. } | Body::TeamCheckpoint { .. }
        );
        demand!(
            !is_team_checkpoint || self.has_team(),
            "there is a recovery line, and no team"
        );
        self.oracles.on_append(record)?;
        let process = self.server.process.as_mut();
        if let Some(replica) = process.and_then(|process| process.replica.as_mut()) {
            replica.on_append(record);
        }
        let stamp = record.stamp;
        let record = &self.oracles.numbering.with_write_set(record);
        if let Body::Commit { id, writes, .. } = &record.body {
            self.stats.commits += 1;
            let (generation, number) = (stamp.generation, stamp.number);
            let kind = EntryKind::Logged {
                generation,
                number,
                id: *id,
            };
            self.record(kind, format_args!("{writes:?}"));
        } else {
            match &record.body {
                Body::Joined(member) => {
                    let (station, short) = (member.station, ShortIncarnation(member.incarnation));
                    self.note_at(
                        Lane::Leader,
                        format_args!("logs {short} joined as {station}"),
                    );
                }
                Body::Left(incarnation) => {
                    let short = ShortIncarnation(*incarnation);
                    self.note_at(Lane::Leader, format_args!("logs {short} left"));
                }
                other => self.note_at(Lane::Leader, format_args!("logs {other:?}")),
            }
        }
        Ok(())
    }

    /// In durable mode: has the log brought to disk while commits wait for it.
    pub(super) fn begin_sync(&mut self) -> Result<(), Violation> {
        let Some(process) = &self.server.process else {
            return Ok(());
        };
        // In memory mode a sync now and then costs nobody time, and must lose nothing either.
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
        if let Some(slow) = self.server.slow_sync.take() {
            span = slow;
            if self.disk_rng.chance(50) {
                // The process waits in the system call, as the real page server does.
                self.server.frozen_until = self.server.frozen_until.max(self.now + span);
            }
        }
        self.schedule_timer(self.now + span, Lane::Leader, Timer::Synced);
        Ok(())
    }

    /// The sync returns.
    pub(crate) fn on_sync_complete(&mut self) -> Result<(), Violation> {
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

    /// A sync in the background has ended.
    pub(crate) fn on_background_sync_complete(&mut self) -> Result<(), Violation> {
        if let Some(process) = &mut self.server.process {
            process.sync_scheduled = false;
        }
        if self.with_core(|core, now| Ok(core.poll_sync(now)?))? == Some(true) {
            self.stats.cover(CoveragePoint::DurableOnRequest);
        }
        self.pump_leader()
    }

    /// The page server cannot go on, and ends: there must be a reason.
    pub(super) fn fail_leader(&mut self, error: ServerError) -> Result<(), Violation> {
        self.note_at(Lane::Leader, format_args!("cannot go on: {error}"));
        let point = match error {
            ServerError::Append(AppendError::NoSpace { .. }) => CoveragePoint::NoSpaceForMembership,
            ServerError::Append(AppendError::Failed(_)) => {
                self.check_sync_failure_is_permanent()?;
                CoveragePoint::LogFailed
            }
            ServerError::Append(_) => CoveragePoint::LogFailed,
            // If it could not be noted that the image is damaged, the next process finds the same page.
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

    /// What a sync that has failed should have brought on disk is unknown. The log must take nothing more,
    /// even if the next sync would succeed, as that of Linux does.
    fn check_sync_failure_is_permanent(&mut self) -> Result<(), Violation> {
        self.server.machine.fail_syncs(false);
        if let Some(process) = &mut self.server.process {
            demand!(
                process.core.sync().is_err(),
                "a sync succeeds after one has failed"
            );
        }
        self.server.machine.fail_syncs(self.disk_fails);
        Ok(())
    }
}
