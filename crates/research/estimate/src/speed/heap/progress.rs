//! The addresses of a transactional team's progress table, and of the heap metadata that its
//! workers use. They lie before the program's [first page](crate::speed::layout::FIRST_PAGE).

use plurix_wire::{CACHE_LINE_BYTES, PageNumber};

use crate::script::PAGE_BYTES;

/// Number of cache lines for flags, and again for counters. Higher ids wrap around.
const SYNC_CACHE_LINES: u64 = 1 << 16;
/// Number of pages with heap metadata that a session reads before its first allocation.
pub(super) const METADATA_PAGES: u64 = 3;
/// Number of pages that hold one journal: its vector, the vector's elements, and the entries.
pub(super) const JOURNAL_PAGES: u64 = 3;

/// One of a worker's journals, which record its synchronization within a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Journal {
    SectionResults,
    Contributions,
}

/// A word of the progress table or of the heap's metadata. Each has its own cache line.
#[derive(Debug, Clone, Copy)]
pub(super) enum Word {
    /// Number of phases that a worker has committed.
    Phases(usize),
    /// The phase to which a worker's journal belongs.
    JournalPhase(Journal, usize),
    /// Number of entries ever added to a worker's journal, as stored in one of its pages.
    JournalEntries(Journal, usize, u64),
    /// A word in one of the [`METADATA_PAGES`].
    Metadata(u64),
    /// The allocator state of a worker's side session. These states share pages.
    Arena(usize),
    Flag(u32),
    Counter(u32),
}

impl Word {
    /// Returns the word's page and its offset in that page, for a team of `workers` workers.
    pub(super) fn locate(self, workers: usize) -> (PageNumber, usize) {
        // Use every other page, because the real pages are scattered and cause no read-ahead.
        const STRIDE: u64 = 2 * PAGE_BYTES;
        const LINE: u64 = CACHE_LINE_BYTES as u64;
        let workers = workers as u64;
        let slots = METADATA_PAGES * STRIDE;
        let arenas = (slots + 3 * workers * LINE).next_multiple_of(STRIDE);
        let flags = (arenas + workers * LINE).next_multiple_of(STRIDE);
        let counters = flags + SYNC_CACHE_LINES * LINE;
        let journals = counters + SYNC_CACHE_LINES * LINE;
        let offset = match self {
            Self::Metadata(page) => page * STRIDE,
            Self::Arena(worker) => arenas + worker as u64 * LINE,
            Self::Phases(worker) => slots + worker as u64 * LINE,
            Self::JournalPhase(journal, worker) => {
                slots + ((1 + journal as u64) * workers + worker as u64) * LINE
            }
            Self::Flag(flag) => flags + u64::from(flag) % SYNC_CACHE_LINES * LINE,
            Self::Counter(counter) => counters + u64::from(counter) % SYNC_CACHE_LINES * LINE,
            Self::JournalEntries(journal, worker, page) => {
                let journal = 2 * worker as u64 + journal as u64;
                journals + (journal * JOURNAL_PAGES + page) * STRIDE
            }
        };
        let page = PageNumber((offset / PAGE_BYTES) as u32);
        (page, (offset % PAGE_BYTES) as usize)
    }
}
