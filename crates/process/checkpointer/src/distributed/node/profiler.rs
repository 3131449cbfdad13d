//! Attributes page faults to instructions, and classifies their cause.
//!
//! A fault is due to *true sharing* if another node has changed the accessed word since this node
//! lost the page, and due to *false sharing* if only other words have changed (after Dubois et al.,
//! "The detection and elimination of useless misses in multiprocessors", ISCA 1993).

use std::collections::BTreeMap;

use plurix_coherence::{Cache, Fault, Micros, Supply};

use super::Thread;
use super::shadow::Shadow;
use crate::PAGE_BYTES;
use crate::distributed::PageProfile;

/// Maximum number of entries in a node's profile.
const ENTRIES_MAX: usize = 1 << 19;

#[derive(Debug, Default)]
pub(super) struct Profiler {
    /// The faults by page and instruction.
    entries: BTreeMap<(u64, u64), PageProfile>,
    /// The faults that wait for their page, each with its instruction and its start.
    pending: Vec<(Fault, Option<u64>, Micros)>,
}

impl Profiler {
    pub(super) fn on_fault(&mut self, shadow: &Shadow, fault: Fault, now: Micros) {
        let instruction = shadow.instruction(fault.thread);
        self.pending.retain(|it| it.0.thread != fault.thread);
        self.pending.push((fault, instruction, now));
    }

    /// Classifies the faults that `supply` resolves, before the cache handles it.
    pub(super) fn on_supply(&mut self, shadow: &mut Shadow, supply: &Supply) {
        let runs = supply.contents.runs();
        let pages = runs.flat_map(|(range, bytes)| {
            (range.step_by(PAGE_BYTES as usize)).zip(bytes.chunks(PAGE_BYTES as usize))
        });
        for (page, new) in pages {
            let old = shadow.evicted.as_mut().and_then(|it| it.remove(&page));
            for (fault, instruction, _) in &mut self.pending {
                let offset = fault.address.wrapping_sub(page) as usize & !7;
                let Some(old) = old.as_ref().filter(|it| offset < it.len()) else {
                    continue;
                };
                // The thread may not have blocked yet when its fault was reported.
                *instruction = instruction.or_else(|| shadow.instruction(fault.thread));
                if let Some(entry) = entry(&mut self.entries, *fault, *instruction) {
                    let is_changed = old[offset..][..8] != new[offset..][..8];
                    entry.true_sharing += u64::from(is_changed);
                    entry.false_sharing += u64::from(!is_changed && old[..] != *new);
                }
            }
        }
    }

    /// Records the faults that have been resolved.
    pub(super) fn update(&mut self, shadow: &Shadow, cache: &Cache, now: Micros) {
        self.pending.retain_mut(|(fault, instruction, start)| {
            if cache.is_waiting(fault.thread) {
                *instruction = instruction.or_else(|| shadow.instruction(fault.thread));
            } else if let Some(entry) = entry(&mut self.entries, *fault, *instruction) {
                entry.faults += 1;
                entry.waiting += now.saturating_sub(*start);
            }
            cache.is_waiting(fault.thread)
        });
    }

    /// Returns the faults since the last call. The node has no threads.
    pub(super) fn take(&mut self) -> Vec<PageProfile> {
        std::mem::take(self).entries.into_values().collect()
    }
}

/// Returns the entry for a fault, unless there are too many.
fn entry(
    entries: &mut BTreeMap<(u64, u64), PageProfile>,
    fault: Fault,
    instruction: Option<u64>,
) -> Option<&mut PageProfile> {
    let key = (fault.address & !(PAGE_BYTES - 1), instruction.unwrap_or(0));
    (entries.len() < ENTRIES_MAX || entries.contains_key(&key)).then_some(())?;
    let entry = entries.entry(key).or_default();
    (entry.address, entry.instruction) = (fault.address, key.1);
    Some(entry)
}

impl Thread {
    /// Returns whether the stopped thread is in a futex call that wakes one waiter.
    pub(super) fn is_waking_one(&self) -> bool {
        let [_, operation, count, ..] = self.registers.arguments().map(|it| it as i32);
        self.registers.syscall_number() == libc::SYS_futex
            && (operation & 0x7f, count) == (libc::FUTEX_WAKE, 1)
    }
}
