//! Plans a checkpoint's use of memory from the outcome of the previous checkpoint's upload.
//!
//! While the program is paused, its modified pages are preserved in copy-on-write forks of its
//! processes, or are copied to a *buffer*. Both take memory from the *budget* for copies. After an
//! upload has lost its copies, probably for lack of memory, the next one uses little.

use plurix::checkpoint::MemoryBudget;
use plurix_checkpointer::PAGE_BYTES;

/// Minimum number of dirty bytes for which a process is forked.
pub(super) const FORK_BYTES_MIN: u64 = 16 << 20;
/// A fork needs at most one byte of page tables for this many bytes of dense memory.
const BYTES_PER_TABLE_BYTE: u64 = 256;

/// What the latest upload has shown about the program.
#[derive(Default)]
pub(super) struct LastUpload {
    /// Number of resident pages of the program at the latest successful upload.
    resident_pages: u64,
    /// Number of pages that the latest successful upload has sent.
    uploaded_pages: u64,
    has_lost_copies: bool,
    /// Number of bytes that the next pause will probably copy to the buffer.
    pub(super) expected_buffer_bytes: u64,
}

impl LastUpload {
    /// Records a committed upload of `uploaded_bytes`, for a program with `resident_pages`.
    pub(super) fn record_success(&mut self, uploaded_bytes: u64, resident_pages: u64) {
        self.has_lost_copies = false;
        self.uploaded_pages = uploaded_bytes / PAGE_BYTES;
        self.resident_pages = resident_pages;
    }

    pub(super) fn record_lost_copies(&mut self) {
        self.has_lost_copies = true;
    }

    /// Estimates the size of the next checkpoint as that of the last one plus the program's growth.
    pub(super) fn expected_pages(&self, resident_pages: u64) -> u64 {
        let growth = resident_pages.saturating_sub(self.resident_pages);
        (self.uploaded_pages + growth).min(resident_pages)
    }

    /// Returns the number of bytes of `budget` that the next upload can count on for copies.
    pub(super) fn spare_bytes(&self, budget: MemoryBudget) -> u64 {
        if self.has_lost_copies {
            0
        } else {
            budget.bytes
        }
    }

    /// Returns the maximum size of the buffer in bytes: half of the `budget`, rounded down to whole
    /// pages. After copies were lost, at most `FORK_BYTES_MIN` of the budget count.
    pub(super) fn buffer_limit(&self, budget: MemoryBudget) -> u64 {
        let usable_bytes = if self.has_lost_copies {
            budget.bytes.min(FORK_BYTES_MIN)
        } else {
            budget.bytes
        };
        usable_bytes / 2 / PAGE_BYTES * PAGE_BYTES
    }

    /// Returns whether there is probably enough memory to fork a program that has `program_bytes`
    /// of pages. The forks' page tables must take less than the `buffer_limit`.
    pub(super) fn allows_fork(&self, program_bytes: u64, buffer_limit: u64) -> bool {
        let page_table_bytes = program_bytes / BYTES_PER_TABLE_BYTE;
        !self.has_lost_copies && buffer_limit > page_table_bytes
    }
}
