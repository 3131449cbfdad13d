//! Follower reads. The leader redirects some page fetches to followers, which serve them from their
//! replica of the heap.

use std::sync::Arc;

use bytes::Bytes;
use plurix_wire::message::{FetchedPage, FollowerPage, PageContent};
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::Leader;
use super::pages::Slot;

/// Number of bytes queued for a station above which its link counts as saturated and fetches are
/// redirected to followers.
const REDIRECT_BACKLOG_BYTES: usize = 64 << 10;
/// Stripe size in pages. Under saturation the leader still serves its own share of the stripes.
const STRIPE_PAGES: u32 = 16;

impl Leader {
    /// Returns whether `page` was last written at or before `snapshot`, so that a follower can
    /// serve it. Returns `false` for a page that was never written.
    pub(super) fn is_unchanged_since(&self, page: PageNumber, snapshot: CommitNumber) -> bool {
        (CommitNumber(1)..=snapshot).contains(&self.pages.version(page))
    }

    /// Returns a reply that redirects the member at `slot` to a follower for `page`, if that avoids
    /// a disk read or a saturated link.
    pub(super) fn try_redirect(
        &self,
        slot: Slot,
        page: PageNumber,
        snapshot: CommitNumber,
    ) -> Option<FetchedPage> {
        let waiting = self.members.get(slot).stream.reply_bytes();
        let servers = self.servers.all.len() as u32;
        let is_own_stripe = servers > 1 && (page.0 / STRIPE_PAGES).is_multiple_of(servers);
        let is_worth_it =
            waiting > REDIRECT_BACKLOG_BYTES && !is_own_stripe || self.pages.is_on_disk(page);
        let should_redirect = is_worth_it && self.is_unchanged_since(page, snapshot);
        should_redirect.then(|| FetchedPage {
            page,
            base: snapshot,
            held_from: self.last_commit,
            content: PageContent::OnFollower(self.pages.version(page)),
            deltas: Vec::new(),
        })
    }

    /// Serves `page` from this follower's heap, or returns `None` if the page is out of bounds.
    /// Calls `read` if the page must be loaded from the checkpoint.
    ///
    /// # Errors
    /// Returns any error from `read`.
    pub fn serve_follower_read<E>(
        &mut self,
        page: PageNumber,
        read: impl FnOnce(PageNumber) -> Result<Arc<PageBytes>, E>,
    ) -> Result<Option<FollowerPage>, E> {
        if !self.pages.contains(page) {
            return Ok(None);
        }
        let bytes = self.pages.load_blocking(page, read)?;
        self.counters.fetches += 1;
        Ok(Some(FollowerPage {
            page,
            since: self.pages.version(page),
            content: bytes.map_or(PageContent::Zero, |bytes| {
                PageContent::Bytes(Bytes::from_owner(SharedPage(bytes)))
            }),
        }))
    }
}

/// Lets a reply share a page frame without copying it.
pub(super) struct SharedPage(pub(super) Arc<PageBytes>);

impl AsRef<[u8]> for SharedPage {
    fn as_ref(&self) -> &[u8] {
        &*self.0
    }
}
