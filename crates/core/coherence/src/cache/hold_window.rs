//! Hold windows for contended pages.
//!
//! A node defers recalls of a page for some time after the page has arrived, so that its threads
//! make progress between transfers (Fleisch and Popek, "Mirage", SOSP 1989). The window grows if a
//! thread faults on the page again as soon as it is gone, which indicates false sharing or a busy
//! lock. It does not grow for a spin loop, which ends only if the page is given up.

use std::collections::BTreeMap;

use super::Fault;
use crate::{BLOCK_BYTES, Micros, PAGE_BYTES, Pages};

/// Enough time for a woken thread to repeat its access.
const WINDOW_MIN: Micros = 15;
const WINDOW_MAX: Micros = 2000;
/// A fault within this time after a release means that the page was still in use.
const REFAULT: Micros = 100;
/// A page is not prefetched for this long after such a fault.
const CONTENTION: Micros = 20_000;
/// Maximum number of pages whose history is kept.
const ENTRIES_MAX: usize = 1 << 14;

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    window: Micros,
    granted_at: Option<Micros>,
    released_at: Option<Micros>,
    contended_until: Micros,
}

/// The history of the pages on which threads have faulted, by address.
#[derive(Debug, Default)]
pub(super) struct HoldWindows(BTreeMap<u64, Entry>);

impl HoldWindows {
    /// Adapts the window of the faulting page. Returns whether the page is contended.
    pub(super) fn on_fault(
        &mut self,
        fault: Fault,
        now: Micros,
        is_spinning: impl FnOnce() -> bool,
    ) -> bool {
        if self.0.len() >= ENTRIES_MAX {
            self.0.clear();
        }
        let entry = self.0.entry(fault.address & !(PAGE_BYTES - 1)).or_default();
        match entry.released_at.take() {
            Some(released) if now < released + REFAULT => {
                entry.contended_until = now + CONTENTION;
                entry.window = match is_spinning() {
                    true => 0,
                    false => (2 * entry.window).clamp(WINDOW_MIN, WINDOW_MAX),
                };
            }
            Some(_) => entry.window /= 4,
            None => {}
        }
        now < entry.contended_until
    }

    pub(super) fn on_grant(&mut self, page: Pages, now: Micros) {
        for address in page.addresses() {
            self.0.entry(address).or_default().granted_at = Some(now);
        }
    }

    pub(super) fn on_release(&mut self, pages: Pages, now: Micros) {
        for range in pages.ranges() {
            for (_, entry) in self.0.range_mut(range) {
                entry.released_at = Some(now);
            }
        }
    }

    /// Returns the time until which `pages` are held.
    pub(super) fn end(&self, pages: Pages, is_stalled: bool) -> Micros {
        let entries = pages.ranges().flat_map(|range| self.0.range(range));
        let end = |(_, entry): (_, &Entry)| {
            let window = if is_stalled { 0 } else { entry.window };
            Some(entry.granted_at? + window.max(WINDOW_MIN))
        };
        entries.filter_map(end).max().unwrap_or(0)
    }

    /// Returns the mask of the contended pages in `block`.
    pub(super) fn contended(&self, block: u64, now: Micros) -> u64 {
        let entries = self.0.range(block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES);
        let contended = entries.filter(|(_, it)| now < it.contended_until);
        contended.fold(0, |mask, (address, _)| mask | Pages::at(*address).mask)
    }
}
