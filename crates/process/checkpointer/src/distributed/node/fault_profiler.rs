//! Attributes page faults to instructions, and classifies their cause.
//!
//! A fault is due to *true sharing* if another node has changed the accessed word since this node
//! lost the page, and due to *false sharing* if only other words have changed (after Dubois et al.,
//! "The detection and elimination of useless misses in multiprocessors", ISCA 1993).
//!
//! A *node* runs some of the program's threads in its `shadow` process. Its `cache` fetches their
//! pages, which arrive in `Supply` messages, and loses a page when another node writes it.

use std::collections::BTreeMap;

use plurix_coherence::{Cache, Fault, Micros, Supply};

use super::shadow::{Page, Shadow};
use crate::PAGE_BYTES;
use crate::distributed::PageProfile;

/// Maximum number of entries in a node's profile.
const ENTRIES_MAX: usize = 1 << 19;

const WORD_BYTES: usize = size_of::<u64>();

#[derive(Debug, Default)]
pub(super) struct Profiler {
    /// The faults by page and instruction.
    entries: BTreeMap<(u64, u64), PageProfile>,
    pending: Vec<PendingFault>,
}

/// A fault that waits for its page.
#[derive(Debug)]
struct PendingFault {
    fault: Fault,
    instruction: Option<u64>,
    start: Micros,
}

impl PendingFault {
    /// Looks for the instruction again, because the thread may not have blocked yet when its fault
    /// was reported.
    fn look_up_instruction_if_unknown(&mut self, shadow: &Shadow) {
        if self.instruction.is_none() {
            self.instruction = shadow.instruction(self.fault.thread);
        }
    }
}

impl Profiler {
    /// Starts to time a fault, which replaces any earlier one of its thread.
    pub(super) fn on_fault(&mut self, shadow: &Shadow, fault: Fault, now: Micros) {
        let instruction = shadow.instruction(fault.thread);
        self.pending.retain(|it| it.fault.thread != fault.thread);
        self.pending.push(PendingFault {
            fault,
            instruction,
            start: now,
        });
    }

    /// Classifies the pending faults on the pages that arrive in `supply` as true or false sharing,
    /// for the profile. That is possible for the pages whose old contents were saved when this node
    /// lost them. Call this before the cache handles the message, which ends those faults.
    pub(super) fn on_supply(&mut self, shadow: &mut Shadow, supply: &Supply) {
        // A run is a range of consecutive pages, with their bytes.
        for (range, bytes) in supply.contents.runs() {
            let pages = range.step_by(PAGE_BYTES as usize);
            for (page, new) in pages.zip(bytes.chunks(PAGE_BYTES as usize)) {
                let saved_at_loss = shadow.evicted_copies.as_mut();
                if let Some(old) = saved_at_loss.and_then(|copies| copies.remove(&page)) {
                    self.classify(shadow, page, &old, new);
                }
            }
        }
    }

    /// Counts the cause of each pending fault on the page at address `page`, by comparing the `old`
    /// contents, with which this node lost the page, with the `new` ones.
    ///
    /// It is *true sharing* if another node has changed the accessed word, and *false sharing* if
    /// only other words have changed.
    fn classify(&mut self, shadow: &Shadow, page: u64, old: &Page, new: &[u8]) {
        for pending in &mut self.pending {
            let address = pending.fault.address;
            if !(page..page + PAGE_BYTES).contains(&address) {
                continue;
            }

            // The profile's entries are per instruction.
            pending.look_up_instruction_if_unknown(shadow);

            // There is no entry if the profile is full.
            let Some(entry) = upsert_entry(&mut self.entries, pending) else {
                continue;
            };
            let word_start = (address - page) as usize / WORD_BYTES * WORD_BYTES;
            let word = word_start..word_start + WORD_BYTES;
            if old[word.clone()] != new[word] {
                entry.true_sharing += 1;
            } else if old[..] != *new {
                entry.false_sharing += 1;
            }
        }
    }

    /// Adds the pending faults whose pages have arrived to the profile, with the time that their
    /// threads have waited, and stops tracking them.
    pub(super) fn record_resolved_faults(&mut self, shadow: &Shadow, cache: &Cache, now: Micros) {
        self.pending.retain_mut(|pending| {
            let is_waiting = cache.is_waiting(pending.fault.thread);
            if is_waiting {
                // The faulting instruction can be read only while its thread is blocked.
                pending.look_up_instruction_if_unknown(shadow);
            } else if let Some(entry) = upsert_entry(&mut self.entries, pending) {
                entry.faults += 1;
                entry.waiting += now.saturating_sub(pending.start);
            }
            is_waiting
        });
    }

    /// Returns the faults since the last call. The node has no threads.
    pub(super) fn take(&mut self) -> Vec<PageProfile> {
        std::mem::take(self).entries.into_values().collect()
    }
}

/// Returns the profile's counters for the page and the instruction of the `pending` fault, and
/// stores its exact address in them. Creates the entry if necessary, but returns `None` if the
/// profile already has `ENTRIES_MAX` entries.
fn upsert_entry<'a>(
    entries: &'a mut BTreeMap<(u64, u64), PageProfile>,
    pending: &PendingFault,
) -> Option<&'a mut PageProfile> {
    // In a profile, zero stands for an unknown instruction.
    let instruction = pending.instruction.unwrap_or(0);
    let key = (pending.fault.address & !(PAGE_BYTES - 1), instruction);
    if entries.len() >= ENTRIES_MAX && !entries.contains_key(&key) {
        return None;
    }
    let entry = entries.entry(key).or_default();
    entry.address = pending.fault.address;
    entry.instruction = instruction;
    Some(entry)
}
