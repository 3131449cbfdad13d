//! Follower reads. The leader redirects some page fetches to followers, which serve them from their
//! replica of the heap.

use std::sync::Arc;

use bytes::Bytes;
use plurix_wire::message::{FetchedPage, FollowerPage, PageContent};
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::context::Context;
use super::version_store::SharedPage;

/// Number of bytes queued for a station above which its link counts as saturated and fetches are
/// redirected to followers.
const REDIRECT_BACKLOG_BYTES: usize = 64 << 10;
/// Size in pages of the stripes into which the heap is divided for follower reads. Even on a
/// saturated link, the leader serves its own share of the stripes.
const STRIPE_PAGES: u32 = 16;

/// Returns whether `page` was last written at or before `snapshot`, so that a follower can serve
/// it. Returns `false` for a page that was never written.
pub(super) fn is_unchanged_since(page: PageNumber, snapshot: CommitNumber, cx: &Context) -> bool {
    (CommitNumber(1)..=snapshot).contains(&cx.pages.version(page))
}

/// Returns a reply that redirects a station to a follower for `page`, if that avoids a disk read or
/// a saturated link. `backlog` is the number of bytes that are queued for the station.
pub(super) fn redirect(
    page: PageNumber,
    snapshot: CommitNumber,
    backlog: usize,
    cx: &Context,
) -> Option<FetchedPage> {
    let servers = cx.log.servers.all.len() as u32;
    let is_own_stripe = servers > 1 && (page.0 / STRIPE_PAGES).is_multiple_of(servers);
    let helps = backlog > REDIRECT_BACKLOG_BYTES && !is_own_stripe || cx.pages.is_on_disk(page);
    let content = PageContent::OnFollower(cx.pages.version(page));
    (helps && is_unchanged_since(page, snapshot, cx)).then(|| FetchedPage {
        held_from: cx.log.last_commit(),
        ..FetchedPage::new(page, snapshot, content)
    })
}

/// Serves `page` on a follower. See [`Leader::serve_follower_read`](super::Leader).
pub(super) fn serve<E>(
    page: PageNumber,
    read: impl FnOnce(PageNumber) -> Result<Arc<PageBytes>, E>,
    cx: &mut Context,
) -> Result<Option<FollowerPage>, E> {
    if !cx.pages.contains(page) {
        return Ok(None);
    }
    let bytes = cx.pages.load_blocking(page, read)?;
    cx.counters.fetches += 1;
    Ok(Some(FollowerPage {
        page,
        since: cx.pages.version(page),
        content: bytes.map_or(PageContent::Zero, |bytes| {
            PageContent::Bytes(Bytes::from_owner(SharedPage(bytes)))
        }),
    }))
}
