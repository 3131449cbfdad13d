//! Checks each outgoing batch before the leader sends it.

use plurix_wire::message::{StreamItem, ToStation};

use super::ORACLE;
use crate::oracle::{Result, require};
use crate::stats::CoveragePoint;
use crate::world::World;

impl World {
    /// Checks that a batch only exposes commits that are logged as the durability mode requires.
    pub(super) fn check_batch(&mut self, message: &ToStation) -> Result<()> {
        let ToStation::Batch(batch) = message else {
            return Ok(());
        };
        self.stats.cover_if(!batch.last, CoveragePoint::BatchSplit);
        let mode = self.plan.leader.durability;
        let (durability, model) = (&self.oracles.durability, &self.oracles.model);
        durability.check_visible(model, mode, batch.through)?;
        durability.check_reported_durable(batch.durable)?;
        for item in &batch.items {
            let commit = match item {
                StreamItem::Committed { number, .. } => *number,
                StreamItem::Delta(delta) => delta.number,
                StreamItem::Page(page) => {
                    let is_old = !page.deltas.is_empty();
                    self.stats.cover_if(is_old, CoveragePoint::OldPageServed);
                    page.base.max(page.held_from)
                }
                StreamItem::CacheLines(lines) => {
                    self.stats.cover(CoveragePoint::BacklogCollapsed);
                    lines.number
                }
                StreamItem::Rejected { .. }
                | StreamItem::Invalidated(_)
                | StreamItem::Recall { .. }
                | StreamItem::WriteBackAck
                | StreamItem::Joined(_)
                | StreamItem::Left(_)
                | StreamItem::Latest
                | StreamItem::Token => continue,
            };
            require!(
                commit <= batch.through,
                "an item refers to {commit} in a batch through {}",
                batch.through
            );
        }
        Ok(())
    }
}
