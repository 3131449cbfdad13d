//! Applies fetched pages and updates to page memory.

use plurix_wire::message::{FetchedPage, PageRange};
use plurix_wire::{CommitNumber, PageBytes, PageNumber, WriteSet};
use rustc_hash::FxHashMap;

use super::super::{InstallPages, PageMemory};
use super::queued_page::QueuedPage;
use crate::page_set::PageSet;

/// Installs `page` as of commit `through`.
pub(super) fn install(page: &FetchedPage, through: CommitNumber, memory: &impl InstallPages) {
    let mut changes = page
        .deltas
        .iter()
        .take_while(|delta| delta.number <= through)
        .peekable();
    if changes.peek().is_none() {
        return match page.content.bytes() {
            None => memory.install_zero(page.page),
            Some(bytes) => memory.install(page.page, as_page(bytes)),
        };
    }
    let mut bytes = page.content.to_page();
    for section in changes.flat_map(|delta| delta.writes.sections()) {
        section.apply(&mut bytes);
    }
    memory.install(page.page, &bytes);
}

/// Installs or updates a fetched page that has reached the front of the queue, so that it reflects
/// commit `held_from`.
pub(super) fn apply_queued_page(arrived: QueuedPage, memory: &mut impl PageMemory) {
    let page = arrived.page;
    match arrived.installed_at {
        None => install(&page, page.held_from, memory),
        Some(snapshot) => {
            for delta in page.deltas.iter().filter(|delta| delta.number > snapshot) {
                delta
                    .writes
                    .sections()
                    .for_each(|section| memory.apply(&section));
            }
        }
    }
}

pub(super) fn apply_held(held: &PageSet, writes: &WriteSet, memory: &mut impl PageMemory) {
    for section in writes
        .sections()
        .filter(|section| held.contains(section.page()))
    {
        memory.apply(&section);
    }
}

/// Evicts the held pages in `ranges` and returns them.
pub(super) fn evict_held(
    held: &mut PageSet,
    ranges: &[PageRange],
    memory: &mut impl PageMemory,
) -> Vec<PageNumber> {
    let pages = ranges.iter().copied().flat_map(PageRange::pages);
    let evicted: Vec<_> = pages.filter(|page| held.remove(*page)).collect();
    evicted.iter().for_each(|page| memory.evict(*page));
    evicted
}

/// Applies the writes of the station's own commit `number`. Skips pages that were refreshed to that
/// commit or a later one after a resume, because they already include the writes.
pub(super) fn reapply_own_writes(
    held: &PageSet,
    refreshed: &FxHashMap<PageNumber, CommitNumber>,
    number: CommitNumber,
    writes: &WriteSet,
    memory: &mut impl PageMemory,
) {
    for section in writes.sections() {
        let page = section.page();
        let is_newer = refreshed.get(&page).is_none_or(|refresh| *refresh < number);
        if is_newer && held.contains(page) {
            memory.apply(&section);
        }
    }
}

/// Converts `bytes` to a page. The session validated the length on arrival.
fn as_page(bytes: &bytes::Bytes) -> &PageBytes {
    bytes[..]
        .try_into()
        .expect("length was validated on arrival")
}
