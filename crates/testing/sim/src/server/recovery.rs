//! Startup of the simulated page server, which checks the state recovered from disk.

use plurix_server::ServerError;
use plurix_server::core::Core;
use plurix_store::simulated::SimulatedDisk;
use plurix_store::{Store, StoreError};
use plurix_wire::CommitNumber;

use super::violation;
use crate::oracle::Result;
use crate::oracle::durability::Termination;
use crate::oracle::replica::Replica;
use crate::plan::Plan;
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

/// A recovered page server core, and its shadow replica.
type Recovered = (Core<SimulatedDisk>, Option<Replica>);

impl World {
    /// Recovers from the checkpoint and the log, checks the result, and starts a term. Returns
    /// `None` if an expected error prevents the start.
    pub(super) fn recover(&mut self, mut store: Store<SimulatedDisk>) -> Result<Option<Recovered>> {
        let base = store.base().clone();
        let mut records = self.check_recovery_base(&store, &base)?;
        let settings = self.plan.leader.clone();
        let is_invalidate_mode = self.plan.is_invalidate_mode();
        let replica = (!is_invalidate_mode).then(|| Replica::new(settings.clone(), &mut store));
        let mut replica = replica.flatten();
        let covered = records.len();
        let core = Core::open(store, settings, self.plan.disk.pages_per_iteration);
        let mut core = core.map_err(violation)?;
        let recovered = match core.replay(|record| records.push(record.clone())) {
            Ok(recovered) => recovered,
            Err(ServerError::Store(StoreError::RetainedCommit(_))) if is_invalidate_mode => {
                self.server.must_roll_back = true;
                return Ok(None);
            }
            Err(ServerError::Store(StoreError::NoSpace(_))) => return Ok(None),
            Err(_) if self.disk_fails => return Ok(None),
            Err(ServerError::Unreadable(_)) if self.server.flipped.is_some() => {
                self.stats.cover(CoveragePoint::CheckpointFileDamaged);
                return Ok(None);
            }
            Err(_) if self.restore_file() => return Ok(None),
            Err(error) => return Err(violation(error)),
        };
        let mode = self.plan.leader.durability;
        let generation = recovered.new_generation;
        self.record_rollback(base.checkpoint.as_ref(), generation)?;
        self.oracles
            .on_recovery(mode, self.server.last_termination, &records, generation)?;
        // Treat a failure from here on as a plain kill, so that the next recovery must find all
        // records that this one found. After a graceful shutdown, the log stays complete until a
        // new term starts, even if power fails.
        if self.server.last_termination != Termination::Graceful {
            self.server.last_termination = Termination::Killed { writing: false };
        }
        let Ok(term) = core.start_term(self.server.clock.read(self.now)) else {
            return Ok(None);
        };
        self.server.last_termination = Termination::Killed { writing: false };
        self.oracles.numbering.on_term_begin(term)?;
        let synced = last_durable_commit(&core, &self.plan);
        self.oracles.durability.on_sync(synced);
        if self.plan.disk.preloads {
            core.start_preloading();
        }
        if let Some(replica) = &mut replica {
            for record in &records[covered..] {
                replica.on_append(record);
            }
        }
        let stats = &mut self.stats;
        stats.cover_if(recovered.torn.is_some(), CoveragePoint::TornLog);
        stats.cover_if(generation.is_some(), CoveragePoint::GenerationRaised);
        self.note_at(Lane::Leader, format_args!("starts {term}: {recovered:?}"));
        Ok(Some((core, replica)))
    }
}

/// Returns the last commit that cannot be lost. In invalidate mode the log contains no data, so
/// only checkpoints count.
pub(super) fn last_durable_commit(core: &Core<SimulatedDisk>, plan: &Plan) -> CommitNumber {
    let latest = core.store().checkpoints().last();
    match plan.is_invalidate_mode() {
        true => latest.map_or(CommitNumber(0), |latest| latest.stamp.number),
        false => core.store().synced(),
    }
}
