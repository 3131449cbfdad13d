//! Re-replication: drives a store's [`ShardCopy`] as the page server's copier thread does.

use plurix_protocol::{ConnectionId, Time};
use plurix_server::shards::ShardCopy;
use plurix_wire::frame;
use plurix_wire::message::shards::CopyOrder;

use crate::network::Side;
use crate::oracle::Result;
use crate::stats::CoveragePoint;
use crate::team::oracle::rejections::expect_accepted;
use crate::trace::Lane;
use crate::world::World;

/// A copy fails if its source sends nothing for this many failure timeouts.
const COPY_TIMEOUTS: u64 = 5;

/// The copy that a store is making.
pub(super) struct RunningCopy {
    pub(super) connection: ConnectionId,
    transfer: ShardCopy,
    /// The order, with only the sources that have not been tried.
    order: CopyOrder,
    /// When the copy started or last received a response.
    progressed: Time,
}

impl World {
    /// Starts the next ordered copy, unless one is in progress.
    pub(super) fn start_next_copy(&mut self, store: usize) {
        while let Some(process) = self.store_process(store).filter(|it| it.copy.is_none())
            && let Some(mut order) = process.copies.pop_front()
        {
            if process.shards.contains(order.shard) || order.sources.is_empty() {
                continue;
            }
            let Ok(transfer) = ShardCopy::start(&process.shards, order.shard) else {
                continue;
            };
            let connection = self.connect_to_store(Lane::Store(store), &order.sources.remove(0));
            let progressed = self.now;
            if let Some(process) = self.store_process(store) {
                process.copy = Some(RunningCopy {
                    connection,
                    transfer,
                    order,
                    progressed,
                });
            }
            self.trigger_store_fault(self.plan.team.stores.copy_fault_percent);
            self.send_copy_requests(store);
        }
    }

    fn running_copy(&mut self, store: usize) -> Option<&mut RunningCopy> {
        self.store_process(store)?.copy.as_mut()
    }

    fn send_copy_requests(&mut self, store: usize) {
        while let Some(copy) = self.running_copy(store)
            && let Some(request) = copy.transfer.poll()
        {
            let connection = copy.connection;
            self.send(connection, Side::Server, &request);
        }
    }

    /// Handles a response from the source of the copy that `store` is making.
    pub(crate) fn on_copy_response(&mut self, store: usize, bytes: &[u8]) -> Result<()> {
        let context = format_args!("store {store} cannot decode a response");
        let (now, response) = (self.now, expect_accepted(frame::decode(bytes), context)?);
        let Some(copy) = self.running_copy(store) else {
            return Ok(());
        };
        copy.progressed = now;
        match copy.transfer.handle(response) {
            Ok(false) => self.send_copy_requests(store),
            Ok(true) => {
                let shard = copy.order.shard;
                self.stats.cover(CoveragePoint::ShardCopied);
                self.check_stored_shard(store, shard)?;
                self.end_copy(store);
            }
            Err(reason) => self.fail_copy(store, &reason),
        }
        Ok(())
    }

    /// Fails the copy in progress if its source has stopped responding.
    pub(super) fn expire_copy(&mut self, store: usize) {
        let (now, limit) = (self.now, self.plan.leader.failure_timeout.0 * COPY_TIMEOUTS);
        let copy = self.running_copy(store);
        if copy.is_some_and(|copy| now.since(copy.progressed).0 > limit) {
            self.fail_copy(store, "timed out");
        }
    }

    /// Abandons the copy in progress, and tries its next source.
    pub(super) fn fail_copy(&mut self, store: usize, reason: &str) {
        self.stats.cover(CoveragePoint::ShardCopyFailed);
        self.note_at(Lane::Store(store), format_args!("copy failed: {reason}"));
        if let Some(process) = self.store_process(store)
            && let Some(copy) = &process.copy
        {
            process.copies.push_front(copy.order.clone());
        }
        self.end_copy(store);
    }

    fn end_copy(&mut self, store: usize) {
        if let Some(copy) = self.store_process(store).and_then(|it| it.copy.take()) {
            self.close(copy.connection, Side::Client, false);
        }
        self.start_next_copy(store);
    }
}
