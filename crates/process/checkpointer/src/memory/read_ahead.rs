//! Fetches the first pages of a restore in advance, while the program's files are rolled back.
//!
//! A restore loads the pages of one process after another. For a small program, it would spend most
//! of that time waiting for connections and for the disk.

use std::ops::Range;
use std::os::fd::BorrowedFd;

use bytes::Bytes;

use super::PageSource;
use super::lazy_loader::still_outstanding;
use crate::RangeSet;
use crate::error::{Error, Result};

/// Maximum number of bytes that are fetched in advance. They take about as long as a rollback.
const READ_AHEAD_BYTES: u64 = 8 << 20;

/// A [`PageSource`] that answers requests from pages that it has fetched in advance.
#[derive(Debug)]
pub struct ReadAhead<S> {
    source: S,
    /// The pages that were fetched in advance, with their contents, which are empty for zeros.
    cached: Vec<(Range<u64>, Bytes)>,
    /// The cached pages that have been requested, but not yet received.
    ready: Vec<(Range<u64>, Bytes)>,
    /// Whether any pages have been requested from `source`.
    is_used: bool,
    /// The error that has ended [`fill`](Self::fill).
    failure: Option<Error>,
}

impl<S: PageSource> ReadAhead<S> {
    /// Wraps `source`, with an empty cache.
    pub fn new(source: S) -> Self {
        Self {
            source,
            cached: Vec::new(),
            ready: Vec::new(),
            is_used: false,
            failure: None,
        }
    }

    /// Fetches the first few megabytes of `pages` into the cache, unless other requests have come
    /// first. If that fails, the next request returns the error.
    pub fn fill(&mut self, pages: &RangeSet) {
        if !std::mem::replace(&mut self.is_used, true)
            && let Some(first) = pages.chunks(READ_AHEAD_BYTES).first()
        {
            self.failure = self.fetch(first).err();
        }
    }

    fn fetch(&mut self, pages: &RangeSet) -> Result<()> {
        self.source.request(pages)?;
        let mut outstanding = pages.len();
        while outstanding > 0 {
            for (range, contents) in self.source.receive(&[])? {
                outstanding = still_outstanding(outstanding, &range);
                self.cached.push((range, contents));
            }
        }
        Ok(())
    }
}

impl<S: PageSource> PageSource for ReadAhead<S> {
    fn request(&mut self, pages: &RangeSet) -> Result<()> {
        self.is_used = true;
        if let Some(error) = self.failure.take() {
            return Err(error);
        }
        let mut missing = pages.clone();
        for (cached, contents) in &self.cached {
            for part in pages.within(cached.clone()) {
                let offset = |address| ((address - cached.start) as usize).min(contents.len());
                let bytes = contents.slice(offset(part.start)..offset(part.end));
                missing.remove(part.clone());
                self.ready.push((part, bytes));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        self.source.request(&missing)
    }

    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
        if self.ready.is_empty() {
            return self.source.receive(wake);
        }
        Ok(std::mem::take(&mut self.ready))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{PAGE_BYTES, load};

    /// A checkpoint in which each byte is the number of its page, and page 0 has no contents.
    #[derive(Default)]
    struct Numbered {
        requested: RangeSet,
        fetched_bytes: u64,
    }

    fn contents(range: &Range<u64>) -> Vec<u8> {
        Vec::from_iter(range.clone().map(|address| (address / PAGE_BYTES) as u8))
    }

    fn pages(numbers: &[(u64, u64)]) -> RangeSet {
        let addresses = |(start, end): &(u64, u64)| start * PAGE_BYTES..end * PAGE_BYTES;
        numbers.iter().map(addresses).collect()
    }

    impl PageSource for Numbered {
        fn request(&mut self, pages: &RangeSet) -> Result<()> {
            self.requested.extend(pages.iter());
            self.fetched_bytes += pages.len();
            Ok(())
        }

        fn receive(&mut self, _: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
            let requested = std::mem::take(&mut self.requested);
            let zeros = requested.within(0..PAGE_BYTES).map(|it| (it, Bytes::new()));
            let others = requested.within(PAGE_BYTES..u64::MAX);
            let others = others.map(|it| (it.clone(), contents(&it).into()));
            Ok(zeros.chain(others).collect())
        }
    }

    #[test]
    fn requests_that_overlap_the_cache_fetch_only_the_other_pages() {
        let mut source = ReadAhead::new(Numbered::default());
        source.fill(&pages(&[(0, 6), (8, 10)]));

        let wanted = pages(&[(0, 2), (4, 9)]);
        let mut received = RangeSet::default();
        let check = |range: Range<u64>, bytes: &[u8]| {
            let is_zero_page = range == (0..PAGE_BYTES) && bytes.is_empty();
            assert!(is_zero_page || bytes == contents(&range), "{range:?}");
            received.insert(range);
            Ok(())
        };
        load(&mut source, &wanted, check).unwrap();
        assert_eq!(received, wanted);
        assert_eq!(source.source.fetched_bytes, 10 * PAGE_BYTES);
    }
}
