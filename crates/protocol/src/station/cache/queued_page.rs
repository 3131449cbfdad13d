//! Pages that were served, from their arrival until the queue reaches them: a transaction that misses one
//! does not wait so long.

use plurix_wire::message::{FetchedPage, PageContent};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, PageNumber};

use super::super::InstallPages;
use super::Cache;
use super::apply::install;

/// A served page whose place in the queue has not been reached.
#[derive(Debug, Clone, Hash)]
pub(super) struct QueuedPage {
    pub(super) page: Box<FetchedPage>,
    /// It is in memory already, as of this snapshot.
    pub(super) installed_at: Option<CommitNumber>,
    /// It is part of a finished group.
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

/// Whether a page that was asked for is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum InstallResult {
    NotArrived,
    Installed,
    /// Only a later state than the snapshot can be had, and the snapshot cannot move there before
    /// more has arrived.
    AwaitingGroup,
    /// Only a later state than the snapshot can be had; the next transaction has it.
    SnapshotTooOld,
}

impl Cache {
    /// Whether `page` has arrived, and installs it for the running transaction if it can be; then its
    /// neighbours, too, which the next transaction would have installed anyway. Counts what it has
    /// `installed_count`.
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
        InstallResult::Installed
    }

    /// Whether a page waits that need not be installed again before the queue reaches it.
    fn is_ready(&self, page: PageNumber) -> bool {
        let arrived = self.arrived.get(&page);
        arrived.is_some_and(|arrived| {
            arrived.is_group_complete
                && arrived.installed_at.is_none()
                && arrived.page.base <= self.snapshot
        })
    }

    fn install(&mut self, page: PageNumber, memory: &impl InstallPages) {
        let arrived = self.arrived.get_mut(&page).expect("the caller has seen it");
        let through = match mutant::triggers(Mutant::InstallPastSnapshot) {
            true => arrived.page.held_from,
            false => self.snapshot,
        };
        install(&arrived.page, through, memory);
        arrived.installed_at = Some(self.snapshot);
        if arrived.is_group_complete {
            // It will not be installed again: a long transaction must not keep all of it twice.
            let before = page_bytes(&arrived.page);
            arrived.page.content = PageContent::Zero;
            self.queued_bytes -= before - page_bytes(&arrived.page);
        }
    }

    /// Whether [`install_with_neighbors`](Self::install_with_neighbors) has an answer for the running transaction.
    pub(in super::super) fn can_install(&self, page: PageNumber) -> bool {
        let arrived = self.arrived.get(&page);
        arrived
            .is_some_and(|arrived| arrived.page.base <= self.snapshot || arrived.is_group_complete)
    }
}

/// Bytes that a served page takes.
pub(super) fn page_bytes(page: &FetchedPage) -> usize {
    let deltas = page.deltas.iter();
    page.content.bytes().map_or(0, |bytes| bytes.len())
        + deltas
            .map(|delta| delta.writes.as_bytes().len())
            .sum::<usize>()
}
