//! The version store keeps the before- and after-images of recent commits, so that a page can be
//! served as of an older snapshot. Its size is bounded, and the oldest commits are evicted first.
//!
//! ```text
//!  page now (version n3)      c: n1 ....... n2 ....... n3
//!      |  undo n3, undo n2         |          ^previous  ^previous
//!      v                           v
//!  page as of s  + deltas [n2, n3]     for n1 <= s < n2
//! ```
//!
//! Each write-set section records the previous version of its page, so reconstructing a page visits
//! only the commits that wrote it.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use plurix_wire::message::{Delta, FetchedPage, PageContent};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, PAGE_BYTES, PageBytes, PageNumber, Section, Sections, WriteSet};

use super::pages::PageTable;

const VERSION_BYTES: usize = 8;
/// Bookkeeping overhead per commit, which counts toward the size limit.
const ENTRY_BYTES: usize = size_of::<Entry>();
/// Size of the chunks in which storage is allocated and recycled.
const CHUNK_BYTES: usize = 256 << 10;

/// A bounded window of the latest commits, indexed by commit number.
///
/// Commit data is appended to chunks that are recycled as a whole. Allocating each commit
/// separately, and freeing it after it has left the CPU cache, would cost more than the rest of the
/// commit path.
#[derive(Debug, Clone, Default)]
pub(crate) struct VersionStore {
    commits: VecDeque<Entry>,
    /// The number of `commits[0]`, or of the next commit if the store is empty.
    first: CommitNumber,
    chunks: VecDeque<Vec<u8>>,
    /// The index of `chunks[0]`, counting all chunks ever used.
    first_chunk: u64,
    /// An empty chunk that is reused next.
    spare: Vec<u8>,
    bytes: usize,
    bytes_max: usize,
}

/// Location of a commit's write set and of the undo data that follows it. For each section, the
/// undo data holds the page's previous version (u64) and the overwritten bytes.
#[derive(Debug, Clone)]
struct Entry {
    chunk: u64,
    at: usize,
    writes: usize,
    undo: usize,
}

impl Entry {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.writes + self.undo
    }
}

/// The write set and undo data of one commit.
#[derive(Hash)]
struct StoredCommit<'a> {
    writes: &'a [u8],
    undo: &'a [u8],
}

impl<'a> StoredCommit<'a> {
    /// Returns the section that modified `page`, the page's previous version, and the overwritten
    /// bytes.
    fn section(&self, page: PageNumber) -> Option<(Section<'a>, CommitNumber, &'a [u8])> {
        let mut undo = self.undo;
        for section in Sections::new_unchecked(self.writes) {
            let (version, rest) = undo.split_first_chunk::<VERSION_BYTES>()?;
            let (before, rest) = rest.split_at(section.payload().len());
            if section.page() == page {
                return Some((section, CommitNumber(u64::from_le_bytes(*version)), before));
            }
            undo = rest;
        }
        None
    }
}

/// Hashes the stored commits, independently of their layout in chunks.
impl Hash for VersionStore {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            commits,
            first,
            chunks: _,
            first_chunk: _,
            spare: _,
            bytes: _,
            bytes_max: _,
        } = self;
        first.hash(state);
        for at in 0..commits.len() as u64 {
            self.get(CommitNumber(first.0 + at)).hash(state);
        }
    }
}

impl VersionStore {
    /// Creates an empty store whose first commit will be `next`.
    pub(crate) fn new(next: CommitNumber, bytes_max: usize) -> Self {
        Self {
            first: next,
            bytes_max,
            ..Self::default()
        }
    }

    /// Returns the number of bytes that count toward the size limit.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds commit `number` with its `undo` data, and evicts old commits to stay within the size
    /// limit. The latest commit is always retained.
    pub(crate) fn push(&mut self, number: CommitNumber, writes: &WriteSet, undo: &[u8]) {
        let next = self.first.0 + self.commits.len() as u64;
        assert_eq!(number.0, next, "commit numbers must be consecutive");
        let writes = writes.as_bytes();
        let needed = writes.len() + undo.len();
        let has_room = |chunk: &Vec<u8>| chunk.capacity() - chunk.len() >= needed;
        if !self.chunks.back().is_some_and(has_room) {
            let mut chunk = std::mem::take(&mut self.spare);
            let min_capacity = needed.max(CHUNK_BYTES.min(self.bytes_max));
            if chunk.capacity() < min_capacity {
                // Leave headroom so that a slightly larger commit can reuse the chunk.
                chunk = Vec::with_capacity(min_capacity + min_capacity / 8);
            }
            self.chunks.push_back(chunk);
        }
        let index = self.first_chunk + self.chunks.len() as u64 - 1;
        let chunk = self.chunks.back_mut().expect("pushed above");
        let entry = Entry {
            chunk: index,
            at: chunk.len(),
            writes: writes.len(),
            undo: undo.len(),
        };
        chunk.extend_from_slice(writes);
        chunk.extend_from_slice(undo);
        self.bytes += entry.bytes();
        self.commits.push_back(entry);
        while self.bytes > self.bytes_max
            && self.commits.len() > 1
            && !mutant::triggers(Mutant::NeverPruneVersions)
        {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let oldest = self.commits.pop_front().expect("the store is not empty");
        self.bytes -= oldest.bytes();
        self.first = self.first.next();
        let needed = self.commits.front().map_or(u64::MAX, |entry| entry.chunk);
        let newest = self.commits.back().map_or(0, Entry::bytes);
        while self.first_chunk < needed
            && let Some(mut chunk) = self.chunks.pop_front()
        {
            self.first_chunk += 1;
            chunk.clear();
            // Free a chunk that was sized for a much larger commit.
            if chunk.capacity() / 4 <= newest.max(CHUNK_BYTES) {
                self.spare = chunk;
            }
        }
    }

    fn get(&self, number: CommitNumber) -> Option<StoredCommit<'_>> {
        let index = usize::try_from(number.0.checked_sub(self.first.0)?).ok()?;
        let entry = self.commits.get(index)?;
        let chunk = &self.chunks[(entry.chunk - self.first_chunk) as usize];
        let (writes, undo) = chunk[entry.at..][..entry.writes + entry.undo].split_at(entry.writes);
        Some(StoredCommit { writes, undo })
    }

    /// Returns the changes that commit `number` made to `page`, if the commit is still stored.
    pub(crate) fn section(&self, number: CommitNumber, page: PageNumber) -> Option<Section<'_>> {
        self.get(number)?.section(page).map(|(section, ..)| section)
    }

    /// Returns `page` as of `snapshot`, together with its deltas up to the latest commit `now`. If
    /// the store does not reach back to `snapshot`, returns the oldest version that it can
    /// reconstruct.
    pub(crate) fn page_as_of(
        &self,
        pages: &PageTable,
        page: PageNumber,
        snapshot: CommitNumber,
        now: CommitNumber,
    ) -> FetchedPage {
        let mut at = pages.version(page);
        let Some(current) = pages.contents(page) else {
            return FetchedPage {
                held_from: now,
                ..FetchedPage::new(page, snapshot.min(now), PageContent::Zero)
            };
        };
        let mut bytes: Option<Box<[u8; PAGE_BYTES]>> = None;
        let mut since = Vec::new();
        while at > snapshot {
            // Stop if the commit has no before-image: it was evicted, or it is a team checkpoint,
            // which stores none.
            let Some((section, previous, before)) = self.get(at).and_then(|it| it.section(page))
            else {
                break;
            };
            if !mutant::triggers(Mutant::ServeNewer) {
                let bytes = bytes.get_or_insert_with(|| Box::new(*current));
                revert(bytes, &section, before);
            }
            let writes = WriteSet::parse(Bytes::copy_from_slice(section.encoded()));
            since.push(Delta::new(at, writes.expect("a section is a write set")));
            at = previous;
        }
        since.reverse();
        let content = match bytes {
            None => PageContent::Bytes(Bytes::from_owner(SharedPage(current))),
            Some(bytes) if at == CommitNumber(0) && bytes.iter().all(|byte| *byte == 0) => {
                PageContent::Zero
            }
            Some(bytes) => PageContent::Bytes(Bytes::copy_from_slice(&bytes[..])),
        };
        let base = if at > snapshot { at } else { snapshot.min(now) };
        FetchedPage {
            page,
            base,
            held_from: now,
            content,
            deltas: since,
        }
    }
}

/// Lets a reply share a page frame without copying it.
pub(super) struct SharedPage(pub(super) Arc<PageBytes>);

impl AsRef<[u8]> for SharedPage {
    fn as_ref(&self) -> &[u8] {
        &*self.0
    }
}

fn revert(bytes: &mut [u8; PAGE_BYTES], section: &Section<'_>, mut before: &[u8]) {
    for extent in section.extents() {
        let (old, rest) = before.split_at(extent.bytes.len());
        let at = usize::from(extent.offset);
        bytes[at..at + old.len()].copy_from_slice(old);
        before = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PAGE: PageNumber = PageNumber(3);

    fn bytes_of(page: &FetchedPage, through: CommitNumber) -> Vec<u8> {
        let mut bytes = page.content.to_page();
        let deltas = page.deltas.iter().filter(|delta| delta.number <= through);
        for section in deltas.flat_map(|delta| delta.writes.sections()) {
            section.apply(&mut bytes);
        }
        bytes.to_vec()
    }

    proptest! {
        /// For any writes and any size limit, a served page equals the page at its base version,
        /// and its deltas reproduce each later version.
        #[test]
        fn served_page_and_deltas_reproduce_every_version(
            writes in prop::collection::vec((0u32..3, 0usize..200, any::<u8>(), 1usize..90), 1..30),
            bytes_max in 0usize..6000,
        ) {
            let mut pages = PageTable::in_memory(1 << 20, 2);
            let mut versions = VersionStore::new(CommitNumber(1), bytes_max);
            let mut states = vec![vec![0u8; PAGE_BYTES]];
            for (n, (page, offset, value, length)) in writes.iter().enumerate() {
                let bytes = vec![*value; *length];
                let set = WriteSet::single(PageNumber(PAGE.0 + page), *offset, &bytes);
                let number = CommitNumber(n as u64 + 1);
                let mut undo = Vec::new();
                pages.apply(number, &set, &mut undo);
                versions.push(number, &set, &undo);
                let mut state = states.last().unwrap().clone();
                if *page == 0 {
                    state[*offset..offset + length].fill(*value);
                }
                states.push(state);
            }
            let now = CommitNumber(writes.len() as u64);
            for snapshot in 0..=now.0 {
                let page = versions.page_as_of(&pages, PAGE, CommitNumber(snapshot), now);
                prop_assert!(page.base.0 >= snapshot && page.held_from == now);
                for through in page.base.0..=now.0 {
                    prop_assert_eq!(
                        &bytes_of(&page, CommitNumber(through)), &states[through as usize]
                    );
                }
            }
        }
    }
}
