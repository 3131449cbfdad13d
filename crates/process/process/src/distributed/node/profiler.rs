//! Attributes page faults to instructions, and classifies their cause.
//!
//! A fault is due to *true sharing* if another node has changed the accessed word since this node
//! lost the page, and due to *false sharing* if only other words have changed (after Dubois et al.,
//! "The detection and elimination of useless misses in multiprocessors", ISCA 1993).

use std::collections::BTreeMap;

use plurix_coherence::{Access, Fault, Grant, Micros, Pages, ToCache};

use super::Thread;
use super::shadow::Shadow;
use crate::PAGE_BYTES;
use crate::distributed::PageProfile;
use crate::error::Result;

/// Maximum number of lost pages whose contents are kept for comparison.
const COPIES_MAX: usize = 16 << 10;
/// Maximum number of entries in a node's profile.
const ENTRIES_MAX: usize = 1 << 19;

type Page = [u8; PAGE_BYTES as usize];

#[derive(Debug, Default)]
pub(super) struct Profiler {
    /// The faults by page and instruction.
    entries: BTreeMap<(u64, u64), PageProfile>,
    /// The faults that wait for their page, each with its instruction and its start.
    pending: Vec<(Fault, Option<u64>, Micros)>,
    /// The contents of pages when they were recalled, by address.
    copies: BTreeMap<u64, Box<Page>>,
}

impl Profiler {
    pub(super) fn on_fault(&mut self, shadow: &Shadow, fault: Fault, now: Micros) {
        let instruction = shadow.instruction(fault.thread);
        self.pending.retain(|it| it.0.thread != fault.thread);
        self.pending.push((fault, instruction, now));
    }

    /// Observes a message before the cache handles it.
    pub(super) fn on_message(
        &mut self,
        shadow: &Shadow,
        message: &ToCache,
        now: Micros,
    ) -> Result<()> {
        let (pages, contents) = match message {
            ToCache::Grant(Grant {
                pages, contents, ..
            }) => (pages, contents),
            ToCache::Recall(recall) => {
                for page in recall
                    .pages
                    .addresses()
                    .filter(|_| recall.access == Access::Write)
                {
                    let has_faulted = self.entries.range((page, 0)..=(page, !0)).next().is_some();
                    if has_faulted && self.copies.len() < COPIES_MAX {
                        self.copies.insert(page, Box::new(shadow.peek(page)?));
                    }
                }
                return Ok(());
            }
        };
        let is_granted = |(fault, ..): &mut (Fault, _, _)| {
            let page = Pages::at(fault.address);
            page.block == pages.block && page.mask & pages.mask != 0
        };
        for (fault, instruction, start) in self.pending.extract_if(.., is_granted) {
            // The thread may not have blocked yet when its fault was reported.
            let instruction = instruction.or_else(|| shadow.instruction(fault.thread));
            let instruction = instruction.unwrap_or(0);
            let page = fault.address & !(PAGE_BYTES - 1);
            if self.entries.len() >= ENTRIES_MAX && !self.entries.contains_key(&(page, instruction))
            {
                continue;
            }
            let entry = self.entries.entry((page, instruction)).or_default();
            (entry.address, entry.instruction) = (fault.address, instruction);
            entry.faults += 1;
            entry.waiting += now - start;
            let mut runs = contents.iter().flat_map(|it| it.runs());
            if let Some(old) = self.copies.get(&page)
                && let Some((range, bytes)) = runs.find(|it| it.0.contains(&page))
            {
                let new = &bytes[(page - range.start) as usize..][..old.len()];
                let word = (fault.address - page) as usize & !7;
                let is_changed = old[word..word + 8] != new[word..word + 8];
                entry.true_sharing += u64::from(is_changed);
                entry.false_sharing += u64::from(!is_changed && old[..] != *new);
            }
        }
        pages
            .addresses()
            .for_each(|it| drop(self.copies.remove(&it)));
        Ok(())
    }

    /// Returns the faults since the last call. The node has no threads.
    pub(super) fn take(&mut self) -> Vec<PageProfile> {
        std::mem::take(self).entries.into_values().collect()
    }
}

impl Thread {
    /// Returns whether the stopped thread is in a futex call that wakes one waiter.
    pub(super) fn is_waking_one(&self) -> bool {
        let [_, operation, count, ..] = self.registers.arguments().map(|it| it as i32);
        self.registers.orig_rax == libc::SYS_futex
            && (operation & 0x7f, count) == (libc::FUTEX_WAKE, 1)
    }
}
