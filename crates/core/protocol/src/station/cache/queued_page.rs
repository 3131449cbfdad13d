//! Fetched pages that are still in the update queue. A transaction that misses such a page installs
//! it early instead of waiting for the queue to be applied.

use plurix_wire::message::{FetchedPage, PageContent};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, PageNumber};

use super::super::InstallPages;
use super::apply::install;
use super::{Cache, Entry};

/// A fetched page that has not reached the front of the update queue.
#[derive(Debug, Clone, Hash)]
pub(super) struct QueuedPage {
    pub(super) page: Box<FetchedPage>,
    /// The snapshot as of which the page was installed early, if it was.
    pub(super) installed_at: Option<CommitNumber>,
    /// Whether the page's batch group is complete.
    pub(super) is_group_complete: bool,
}

impl QueuedPage {
    pub(super) fn new(page: Box<FetchedPage>) -> Self {
        Self {
            page,
            installed_at: None,
            is_group_complete: false,
        }
    }
}

/// The result of trying to install a requested page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum InstallResult {
    NotArrived,
    Installed,
    /// The page is newer than the snapshot, and the snapshot cannot advance until the batch group
    /// is complete.
    AwaitingGroup,
    /// The page is newer than the snapshot. The next transaction can use it.
    SnapshotTooOld,
}

impl Cache {
    /// Installs `page` for the running transaction, if possible. Also installs the consecutive
    /// pages after it, which the next transaction would install anyway. Adds the number of
    /// installed pages to `installed_count`.
    pub(in super::super) fn install_with_neighbors(
        &mut self,
        page: PageNumber,
        memory: &impl InstallPages,
        installed_count: &mut usize,
    ) -> InstallResult {
        let Some(arrived) = self.arrived.get(&page) else {
            return InstallResult::NotArrived;
        };
        if arrived.page.base > self.snapshot {
            return match arrived.is_group_complete {
                true => InstallResult::SnapshotTooOld,
                false => InstallResult::AwaitingGroup,
            };
        }
        if arrived.installed_at.is_none() {
            self.install(page, memory);
            *installed_count += 1;
        }
        let mut next = page.0.checked_add(1);
        while let Some(neighbor) = next.map(PageNumber)
            && self.is_ready(neighbor)
        {
            self.install(neighbor, memory);
            *installed_count += 1;
            next = neighbor.0.checked_add(1);
        }
        self.retire_installed();
        InstallResult::Installed
    }

    /// Applies the leading queue entries that would not change memory, so that a long scan does not
    /// accumulate them. The end of the last complete group stays, and advances the snapshot later.
    fn retire_installed(&mut self) {
        let is_current = |it: &QueuedPage| it.installed_at.is_some() && it.page.deltas.is_empty();
        while self.complete_len > 1 && self.watch.is_none() {
            match self.queue[0] {
                Entry::GroupEnd(_) => {}
                Entry::Page(page) if is_current(&self.arrived[&page]) => {
                    self.queued_bytes -= self.entry_bytes(&self.queue[0]);
                    self.arrived.remove(&page);
                    self.held.insert(page);
                }
                _ => return,
            }
            self.queue.pop_front();
            self.complete_len -= 1;
        }
    }

    /// Returns whether `page` is queued and can be installed now without having to be reinstalled
    /// later.
    fn is_ready(&self, page: PageNumber) -> bool {
        self.arrived.get(&page).is_some_and(|arrived| {
            arrived.is_group_complete
                && arrived.installed_at.is_none()
                && arrived.page.base <= self.snapshot
        })
    }

    fn install(&mut self, page: PageNumber, memory: &impl InstallPages) {
        let arrived = self.arrived.get_mut(&page).expect("checked by the caller");
        let through = match mutant::triggers(Mutant::InstallPastSnapshot) {
            true => arrived.page.held_from,
            false => self.snapshot,
        };
        install(&arrived.page, through, memory);
        arrived.installed_at = Some(self.snapshot);
        if arrived.is_group_complete {
            // The page will not be reinstalled. Free the queued contents, so that a long
            // transaction does not keep two copies of every page.
            let before = page_bytes(&arrived.page);
            arrived.page.content = PageContent::Zero;
            self.queued_bytes -= before - page_bytes(&arrived.page);
        }
    }

    /// Returns whether [`install_with_neighbors`](Self::install_with_neighbors) would either
    /// install `page` or report that the snapshot is too old.
    pub(in super::super) fn can_install(&self, page: PageNumber) -> bool {
        let arrived = self.arrived.get(&page);
        arrived.is_some_and(|it| it.page.base <= self.snapshot || it.is_group_complete)
    }
}

/// Returns the size in bytes of a fetched page, including its deltas.
pub(super) fn page_bytes(page: &FetchedPage) -> usize {
    let deltas = page.deltas.iter();
    let delta_bytes: usize = deltas.map(|delta| delta.writes.as_bytes().len()).sum();
    page.content.bytes().map_or(0, |bytes| bytes.len()) + delta_bytes
}
