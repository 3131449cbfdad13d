//! Copies a shard from another store, for re-replication and repair. The simulator drives the same
//! code.
//!
//! **Invariant**: the copy is added to the store only if it has the checksum in the manifest.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use plurix_net::Connection;
use plurix_store::{ShardStore, ShardWriter};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{ShardRef, StoreRequest, StoreResponse, group_into_reads};

use super::service::receive;

/// Maximum number of unanswered reads.
const WINDOW: usize = 8;

/// The transfer of one shard over one connection to a store that holds it.
pub struct ShardCopy {
    shard: ShardRef,
    /// `None` once the copy is complete.
    writer: Option<ShardWriter>,
    /// The requests that have not been sent.
    requests: VecDeque<StoreRequest>,
    outstanding: usize,
}

impl ShardCopy {
    /// Starts to write a copy of `shard` to `store`.
    ///
    /// # Errors
    /// A message for the operator if the file cannot be created.
    pub fn start(store: &Arc<ShardStore>, shard: ShardRef) -> Result<Self, String> {
        Ok(Self {
            shard,
            writer: Some(store.create(shard.id).map_err(|error| error.to_string())?),
            requests: [StoreRequest::Describe(shard)].into(),
            outstanding: 0,
        })
    }

    /// Returns the next request to send to the source, unless enough are unanswered.
    pub fn poll(&mut self) -> Option<StoreRequest> {
        if self.outstanding == WINDOW {
            return None;
        }
        let request = self.requests.pop_front()?;
        self.outstanding += 1;
        Some(request)
    }

    /// Handles a response from the source. Returns whether the copy is complete and on disk.
    ///
    /// # Errors
    /// A message for the operator if either store has failed. The copy must then be dropped.
    pub fn handle(&mut self, response: StoreResponse) -> Result<bool, String> {
        let unexpected = "unexpected response";
        self.outstanding = self.outstanding.checked_sub(1).ok_or(unexpected)?;
        let writer = self.writer.as_mut().ok_or(unexpected)?;
        match response {
            StoreResponse::Ranges(ranges) => {
                let read = |ranges| StoreRequest::Read(self.shard, ranges);
                self.requests
                    .extend(group_into_reads(ranges).into_iter().map(read));
            }
            StoreResponse::Pages(ranges) => {
                for (at, page) in ranges.iter().flat_map(Pages::iter) {
                    writer.write(at, page).map_err(|error| error.to_string())?;
                }
            }
            StoreResponse::Failed(reason) => return Err(reason),
            _ => return Err(unexpected.to_owned()),
        }
        let is_complete = self.outstanding == 0 && self.requests.is_empty();
        if let Some(writer) = self.writer.take_if(|_| is_complete) {
            let stored = writer.finish(|_, checksum| checksum == self.shard.checksum);
            stored.map_err(|error| error.to_string())?;
        }
        Ok(is_complete)
    }

    /// Completes the copy over `connection`. Fails if the source sends nothing for `timeout`, or
    /// `is_running` returns `false`.
    pub(super) fn run(
        mut self,
        connection: &mut Connection,
        timeout: Duration,
        is_running: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        loop {
            while let Some(request) = self.poll() {
                connection.queue(&request).map_err(|it| it.to_string())?;
            }
            if self.handle(receive(connection, timeout, is_running, Connection::next)?)? {
                return Ok(());
            }
        }
    }
}
