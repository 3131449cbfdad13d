//! Applies fetched pages and updates to page memory.

use plurix_wire::message::{FetchedPage, PageRange};
use plurix_wire::{CommitNumber, PageNumber, WriteSet};
use rustc_hash::FxHashMap;

use super::super::{InstallPages, PageMemory};
use super::queued_page::QueuedPage;
use crate::page_set::PageSet;

/// Installs `page` as of commit `through`.
pub(super) fn install(page: &FetchedPage, through: CommitNumber, memory: &impl InstallPages) {
    let deltas = page.deltas.iter();
    let mut changes = deltas.take_while(|it| it.number <= through).peekable();
    if changes.peek().is_none() {
        return match page.content.bytes() {
            None => memory.install_zero(page.page),
            Some(bytes) => memory.install(page.page, bytes.first_chunk().expect("a full page")),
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
    let Some(snapshot) = arrived.installed_at else {
        return install(&page, page.held_from, memory);
    };
    let unseen = page.deltas.iter().filter(|delta| delta.number > snapshot);
    for section in unseen.flat_map(|delta| delta.writes.sections()) {
        memory.apply(&section);
    }
}

pub(super) fn apply_held(held: &PageSet, writes: &WriteSet, memory: &mut impl PageMemory) {
    for section in writes.sections().filter(|it| held.contains(it.page())) {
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
    for range in PageRange::coalesce(evicted.iter().copied()) {
        memory.evict_range(range);
    }
    evicted
}

/// Applies the writes of the station's own commit `number` to the `refreshed` pages. Skips those
/// that were refreshed to that commit or a later one after a resume, because they already include
/// the writes.
pub(super) fn reapply_own_writes(
    held: &PageSet,
    refreshed: &FxHashMap<PageNumber, CommitNumber>,
    number: CommitNumber,
    writes: &WriteSet,
    memory: &mut impl PageMemory,
) {
    for section in writes.sections().take_while(|_| !refreshed.is_empty()) {
        let page = section.page();
        let is_newer = refreshed.get(&page).is_some_and(|it| *it < number);
        if is_newer && held.contains(page) {
            memory.apply(&section);
        }
    }
}
