//! Resets large blocks of the heap to zeros without transferring their pages, and releases the
//! page server's memory and disk space for them.

use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ConnectError};
use plurix_net::{Connection, LeaderLocator, MAX_TIMEOUT};
use plurix_wire::message::team_checkpoint::{
    Discard, TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{IncarnationTag, PageRange, ToLeader, ToStation};
use plurix_wire::{PAGE_BYTES, PageNumber, TeamId};

use crate::error::{ErrorKind, Result};
use crate::heap::dirty_free_ranges;
use crate::ptr::Ptr;
use crate::session::HANDSHAKE_TIMEOUT;
use crate::station::Station;
use crate::transaction::Transaction;

/// A connection that has not answered after this time is replaced.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Bounds of the back-off while the page server makes no progress.
const PAUSE_MIN: Duration = Duration::from_micros(200);
const PAUSE_MAX: Duration = Duration::from_millis(100);

impl Station {
    /// Resets the whole pages within `memory` to zeros, and makes the page server release their
    /// storage. The cost depends on the pages that were written, not on the length of `memory`.
    /// Use it before freeing a large block, or after [`Transaction::reserve_slice`].
    ///
    /// This is not a transaction: after an error or a crash, only some pages may be zero. The call
    /// can be repeated, also concurrently. `is_owned` runs before each batch of pages and must
    /// return `true` only while the block is allocated and unused. Do not use or free the block
    /// until one call has returned `true`. Returns `false` as soon as `is_owned` does.
    ///
    /// # Errors
    /// [`ErrorKind::DiscardFailed`] after
    /// [`Options::connect_timeout`](crate::Options::connect_timeout) without progress; otherwise as
    /// [`transaction`](Self::transaction).
    pub fn discard(
        &mut self,
        memory: Ptr<[u8]>,
        is_owned: impl FnMut(&Transaction<'_>) -> Result<bool>,
    ) -> Result<bool> {
        let (page_bytes, offset) = (PAGE_BYTES as u64, memory.offset());
        let bytes = memory.len() as u64;
        if offset.saturating_add(bytes) > self.heap_bytes() || self.route.is_none() {
            let reason = "the block is outside the heap, or the page server has no address";
            return Err(ErrorKind::DiscardFailed(reason.to_owned()).into());
        }
        let first = offset.div_ceil(page_bytes);
        let count = ((offset + bytes) / page_bytes).saturating_sub(first);
        let range = PageRange::new(PageNumber(first as u32), count as u32);
        self.discard_range(None, range, is_owned)
    }

    /// Makes the page servers release the memory and disk space of the heap's longest free ranges.
    /// Freed memory otherwise stays allocated there until it is reused. Call this after freeing
    /// many small blocks. Other stations may allocate concurrently.
    ///
    /// # Errors
    /// As [`discard`](Self::discard).
    pub fn discard_free_memory(&mut self) -> Result<()> {
        for range in self.transaction(|tx| dirty_free_ranges(tx))? {
            // The page server leaves a page alone if it was written after this check.
            self.discard_range(None, range.dirty, |tx| range.is_free(tx))?;
        }
        Ok(())
    }

    /// Like [`discard`](Self::discard). The page server first forgets the checkpoint of `team`, and
    /// drops any that is still being uploaded. Without a route to the page server there are no
    /// checkpoints, and nothing is discarded.
    pub(crate) fn discard_range(
        &mut self,
        team: Option<TeamId>,
        range: PageRange,
        mut is_owned: impl FnMut(&Transaction<'_>) -> Result<bool>,
    ) -> Result<bool> {
        let Some(route) = self.route.clone() else {
            return Ok(true);
        };
        let timeout = self.shared.driver().options.connect_timeout;
        let timeout = timeout.clamp(RESPONSE_TIMEOUT, MAX_TIMEOUT);
        let (mut connection, mut done, mut progressed) = (None, 0, Instant::now());
        loop {
            self.latest()?;
            // With `--coherence invalidate`, the commit that released the block is lost if this
            // station fails, so make it durable before the pages are discarded.
            let has_dirty_pages = self.shared.driver().machine.needs_write_back();
            let owned = self.transaction(|tx| {
                if has_dirty_pages {
                    tx.durable();
                }
                let identity = IncarnationTag::new(tx.incarnation(), tx.generation());
                Ok(is_owned(tx)?.then(|| (identity, tx.snapshot())))
            })?;
            let Some((identity, snapshot)) = owned else {
                return Ok(false);
            };
            let first = PageNumber(range.first.0.saturating_add(done));
            let request = TeamCheckpointRequest::Discard(Discard {
                team,
                range: PageRange::new(first, range.count - done),
                snapshot,
            });
            let request = ToLeader::TeamCheckpoint(identity, request);
            let reason = match self.request(&route, &mut connection, &request) {
                Ok(TeamCheckpointResponse::Discarded { pages, is_logged }) => {
                    done += pages.min(range.count - done);
                    if done == range.count && is_logged {
                        // Catch up, so that this station's cached copies become zero too.
                        return self.latest().map(|()| true);
                    }
                    if pages > 0 {
                        progressed = Instant::now();
                        continue;
                    }
                    "its log is full or busy".to_owned()
                }
                failed => {
                    // Reconnect and start again from the first page, because a new leader may lack
                    // the discards that the old leader had not replicated.
                    (connection, done) = (None, 0);
                    match failed {
                        Ok(TeamCheckpointResponse::Fatal(reason)) => reason.to_string(),
                        Ok(_) => "it sent an unexpected answer".to_owned(),
                        Err(error) => error.to_string(),
                    }
                }
            };
            if progressed.elapsed() > timeout {
                return Err(ErrorKind::DiscardFailed(reason).into());
            }
            std::thread::sleep((progressed.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX));
        }
    }

    /// Sends a request on `connection`, which is opened if necessary, and waits for the answer.
    fn request(
        &self,
        route: &LeaderLocator,
        connection: &mut Option<Connection>,
        request: &ToLeader,
    ) -> Result<TeamCheckpointResponse, ConnectError> {
        let connection = match connection {
            Some(connection) => connection,
            None => {
                let credentials = self.shared.driver().options.credentials.clone();
                let client = Client::new(&credentials, Some(self.cluster()), HANDSHAKE_TIMEOUT);
                connection.insert(route.connect(&client)?.0)
            }
        };
        let address = route.address();
        match connection.exchange(request, Instant::now() + RESPONSE_TIMEOUT) {
            Ok(Some(ToStation::TeamCheckpoint(answer))) => Ok(answer),
            Ok(_) => Err(ConnectError::TimedOut(address)),
            Err(source) => Err(ConnectError::HandshakeFailed { address, source }),
        }
    }
}
