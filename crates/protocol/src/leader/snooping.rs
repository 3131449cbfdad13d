//! Pages that the leader has heard pass between stations: a recovery line need not bring them.
//!
//! ```text
//!   Event::Overheard ──► kept, the newest of them
//!                           ▲ is it there?
//!   Name(pages, digests) ───┴─ yes ──► put aside, as if it had been handed over
//!                              no ───► Wanted ──► Pages
//! ```
//!
//! **Invariant**: a page is taken only if its bytes have the digest that its station names now. So nothing that was heard
//! too early, was forged or damaged can get into a line.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use plurix_wire::message::PageRange;
use plurix_wire::message::team_checkpoint::{
    PageDigests, TeamCheckpointError, TeamCheckpointResponse,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Digest, PageBytes, PageNumber};

use super::Leader;
use super::team_checkpoint::RequestResult;
use crate::ConnectionId;

/// A page that has passed between stations.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SnoopedPage {
    /// Which it was said to be.
    pub page: PageNumber,
    /// The digest of its bytes, as the driver has computed it.
    pub digest: Digest,
    /// What was heard.
    pub bytes: Arc<PageBytes>,
}

/// See the module's text.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct SnoopCache {
    pages: BTreeMap<(PageNumber, Digest), Arc<PageBytes>>,
    /// In the order in which they were heard.
    order: VecDeque<(PageNumber, Digest)>,
    /// Pages of lines since the last checkpoint,
    lookups: u64,
    /// and those of them that had to be asked for.
    misses: u64,
}

impl SnoopCache {
    /// Keeps a page, and at most so many in all.
    pub(super) fn insert(&mut self, snooped: SnoopedPage, capacity: usize) {
        let key = (snooped.page, snooped.digest);
        if self.pages.insert(key, snooped.bytes).is_none() {
            self.order.push_back(key);
        }
        while self.order.len() > capacity
            && let Some(oldest) = self.order.pop_front()
        {
            self.pages.remove(&oldest);
        }
    }

    /// The page whose bytes have this digest, if it was heard.
    fn find(&self, page: PageNumber, digest: &Digest) -> Option<&Arc<PageBytes>> {
        if mutant::triggers(Mutant::TrustSnoopedPage) {
            let (first, last) = (Digest([0; 32]), Digest([u8::MAX; 32]));
            let mut candidates = self.pages.range((page, first)..=(page, last));
            return candidates.next().map(|(_, bytes)| bytes);
        }
        self.pages.get(&(page, *digest))
    }

    /// Of the pages in lines since this was last asked, how many per cent no station had to send; `None` if there were none.
    pub(super) fn take_hit_percent(&mut self) -> Option<u8> {
        let lookups = std::mem::take(&mut self.lookups);
        let misses = std::mem::take(&mut self.misses);
        (lookups > 0).then(|| (100 * (lookups - misses) / lookups) as u8)
    }
}

impl Leader {
    /// A station names pages of its part: those that were heard are put aside, and the others asked for.
    pub(super) fn handle_digests(
        &mut self,
        connection: ConnectionId,
        digests: &[PageDigests],
    ) -> RequestResult {
        for pages in digests {
            self.check_range(pages.range)?;
            if pages.digests.len() != pages.range.count as usize {
                return Err(TeamCheckpointError::Malformed);
            }
        }
        let mut missing = Vec::new();
        // The part may be of a line that was given up: then nothing is wanted.
        if let Some(shard) = self.team_checkpoints.shard(connection) {
            for (page, digest) in digests.iter().flat_map(PageDigests::iter) {
                self.snoop_cache.lookups += 1;
                match self.snoop_cache.find(page, digest) {
                    Some(bytes) => shard.pages.push((page, Arc::clone(bytes))),
                    None => missing.push(page),
                }
            }
            self.snoop_cache.misses += missing.len() as u64;
        }
        let missing = TeamCheckpointResponse::Missing(PageRange::coalesce(missing));
        self.send_team_reply(connection, missing);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snooped_page(page: u32, value: u8) -> SnoopedPage {
        SnoopedPage {
            page: PageNumber(page),
            digest: Digest([value; 32]),
            bytes: Arc::new([value; plurix_wire::PAGE_BYTES]),
        }
    }

    #[test]
    fn cache_keeps_newest_pages_by_number_and_digest() {
        let mut cache = SnoopCache::default();
        for (page, value) in [(1, 1), (2, 1), (1, 2), (1, 2), (3, 3)] {
            cache.insert(snooped_page(page, value), 3);
        }
        let has = |page, value| {
            let found = cache.find(PageNumber(page), &Digest([value; 32]));
            found.map(|bytes| bytes[0]) == Some(value)
        };
        assert!(has(2, 1) && has(1, 2) && has(3, 3));
        assert!(!has(1, 1), "the oldest is forgotten");
        assert!(!has(2, 2), "it never held that");
    }
}
