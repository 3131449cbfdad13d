//! Introspection queries about the heap. They need no session and have no effect that is visible to
//! stations.

use std::collections::BTreeSet;

use plurix_wire::message::PageRange;
use plurix_wire::message::introspection::{
    PageRangeInfo, QUERY_PAGES_MAX, QUERY_RANGES_MAX, QueryResponse,
};

use super::context::Context;
use super::sessions::Sessions;

/// Reports the version and the holders of each of `ranges`.
pub(super) fn query_pages(
    ranges: &[PageRange],
    sessions: &Sessions,
    cx: &Context,
) -> QueryResponse {
    let pages: u64 = ranges.iter().map(|range| u64::from(range.count)).sum();
    if ranges.len() > QUERY_RANGES_MAX || pages > QUERY_PAGES_MAX {
        return QueryResponse::TooLarge;
    }
    let infos = ranges.iter().map(|range| range_info(*range, sessions, cx));
    QueryResponse::Pages(infos.collect())
}

fn range_info(range: PageRange, sessions: &Sessions, cx: &Context) -> PageRangeInfo {
    let mut result = PageRangeInfo::default();
    let mut holders = BTreeSet::new();
    for page in range.pages() {
        // Commits that are not logged yet must not be visible to clients.
        let version = cx.pages.version(page).min(cx.log.logged());
        result.version = result.version.max(version.0);
        let page_holders = cx.pages.holders(page);
        result.held_pages += u64::from(!page_holders.is_empty());
        holders.extend(page_holders.iter().copied());
    }
    let slots = sessions.slots().filter(|slot| holders.contains(slot));
    let incarnations = slots.map(|slot| sessions.member(slot).incarnation);
    result.holders = incarnations.collect();
    result
}
