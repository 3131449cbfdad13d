//! Pages that this leader leaves to other page servers, and those that it has for stations while another one leads.

use std::sync::Arc;

use bytes::Bytes;
use plurix_wire::message::{FetchedPage, FollowerPage, PageContent};
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::Leader;
use super::pages::Slot;

/// Bytes that may wait for a station before others are to send it the rest: its network takes no more for now.
const REDIRECT_BACKLOG_BYTES: usize = 64 << 10;
/// All page servers send the same share of such pages, and so many of them in a row.
const STRIPE_PAGES: u32 = 16;

impl Leader {
    /// Whether another page server has what a transaction at `snapshot` must see of `page`.
    pub(super) fn is_unchanged_since(&self, page: PageNumber, snapshot: CommitNumber) -> bool {
        (CommitNumber(1)..=snapshot).contains(&self.pages.version(page))
    }

    /// What is said of `page` to the member at `slot`, which can ask others for its bytes, if that spares this one a
    /// read from disk, or a wait for the network.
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

    /// What this heap, which follows another leader's, has of a page; `read` has what the checkpoint holds of it. `None`
    /// if there is no such page.
    ///
    /// # Errors
    /// What `read` returns.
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

/// The bytes of a page, lent to an answer.
pub(super) struct SharedPage(pub(super) Arc<PageBytes>);

impl AsRef<[u8]> for SharedPage {
    fn as_ref(&self) -> &[u8] {
        &*self.0
    }
}
