//! Encoding of page diffs for weak consistency, in one flat buffer.
//!
//! A diff is computed by comparing a page with its twin byte by byte. Applying it stores only the
//! changed bytes, so concurrent writes to different bytes of a page merge. Each modified cache line
//! is encoded in full with a mask of its changed bytes, which is the input of a masked vector
//! store. All integers are little-endian, and pages are in ascending order.
//!
//! ```text
//! diffs = page*
//!  0        4          12                   12+72·n
//! +--------+----------+--------------------+
//! | page   | modified | cache line × n     |      bit i of `modified`: cache line i changed;
//! | u32    | u64 mask |                    |      one entry per set bit, ascending
//! +--------+----------+--------------------+
//!
//! cache line
//!  0          8                    72
//! +----------+--------------------+
//! | changed  | 64 bytes of new    |               bit i of `changed`: byte i changed;
//! | u64 mask | contents           |               the other bytes must not be stored
//! +----------+--------------------+
//! ```

use bytes::Bytes;

use crate::Error;
use crate::encoding::{self, page_of, u64_at};
use crate::ids::{
    CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, CacheLineMask, PAGE_BYTES, PageBytes, PageNumber,
};

const PAGE_HEADER: usize = 12;
const CACHE_LINE_HEADER: usize = 8;
const CACHE_LINE_RECORD: usize = CACHE_LINE_HEADER + CACHE_LINE_BYTES;

/// A validated sequence of page diffs. Clones share the buffer.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Diffs(Bytes);

impl Diffs {
    /// Validates `bytes` as encoded page diffs.
    pub fn parse(bytes: Bytes) -> Result<Self, Error> {
        encoding::validate_pages(&bytes, PAGE_HEADER, check_page)
            .map_err(|(offset, reason)| Error::Diffs { offset, reason })?;
        Ok(Self(bytes))
    }

    /// Returns the encoded bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns `true` if there are no diffs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the per-page diffs in ascending page order.
    pub fn pages(&self) -> impl Iterator<Item = PageDiff<'_>> + Clone {
        let mut rest = &self.0[..];
        let pages = std::iter::from_fn(move || encoding::next_page(&mut rest, page_length));
        pages.map(|encoded| PageDiff { encoded })
    }
}

impl std::fmt::Debug for Diffs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.pages()).finish()
    }
}

/// The diff of one page.
#[derive(Clone, Copy)]
pub struct PageDiff<'a> {
    encoded: &'a [u8],
}

impl<'a> PageDiff<'a> {
    /// Returns the page number.
    #[must_use]
    pub fn page(&self) -> PageNumber {
        page_of(self.encoded)
    }

    /// Returns the modified cache lines. The mask is never empty.
    #[must_use]
    pub fn cache_lines(&self) -> CacheLineMask {
        cache_lines_of(self.encoded)
    }

    /// Returns the encoded bytes of this page's diff.
    #[must_use]
    pub fn encoded(&self) -> &'a [u8] {
        self.encoded
    }

    /// Iterates over the diffs of the modified cache lines in ascending order.
    pub fn cache_line_diffs(&self) -> impl Iterator<Item = CacheLineDiff<'a>> + use<'a> {
        let (records, _) = self.encoded[PAGE_HEADER..].as_chunks::<CACHE_LINE_RECORD>();
        let lines = self.cache_lines().indices().zip(records);
        lines.map(|(index, record)| CacheLineDiff {
            index,
            changed: u64_at(record, 0),
            bytes: record.last_chunk().expect("a record holds a cache line"),
        })
    }

    /// Returns the number of changed bytes.
    #[must_use]
    pub fn changed_bytes(&self) -> usize {
        let lines = self.cache_line_diffs();
        lines.map(|line| line.changed.count_ones() as usize).sum()
    }

    /// Writes the changed bytes to `page`.
    pub fn apply(&self, page: &mut PageBytes) {
        let (lines, _) = page.as_chunks_mut();
        for diff in self.cache_line_diffs() {
            diff.apply(&mut lines[diff.index]);
        }
    }
}

impl std::fmt::Debug for PageDiff<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.page())?;
        let summary = |diff: CacheLineDiff<'_>| (diff.index, diff.changed.count_ones());
        let lines = self.cache_line_diffs().map(summary);
        f.debug_list().entries(lines).finish()
    }
}

/// The diff of one cache line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheLineDiff<'a> {
    /// Index of the cache line within its page, 0 to 63.
    pub index: usize,
    /// Mask of the changed bytes, with bit `i` for byte `i`. Never zero.
    pub changed: u64,
    /// New contents of the cache line. Only the bytes selected by `changed` are meaningful.
    pub bytes: &'a [u8; CACHE_LINE_BYTES],
}

impl CacheLineDiff<'_> {
    /// Writes the changed bytes to `line`.
    pub fn apply(&self, line: &mut [u8; CACHE_LINE_BYTES]) {
        for at in crate::set_bits(self.changed) {
            line[at] = self.bytes[at];
        }
    }
}

/// Builds [`Diffs`] from cache lines in ascending order.
#[derive(Debug, Default)]
pub struct DiffsBuilder {
    encoded: Vec<u8>,
    /// The current page, its offset in `encoded`, and the cache lines added to it so far.
    page: Option<(PageNumber, usize, CacheLineMask)>,
}

impl DiffsBuilder {
    /// Creates an empty builder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends cache line `line` of `page`, with `changed` as the mask of its changed bytes. Does
    /// nothing if the mask is zero.
    ///
    /// # Panics
    /// If pages or cache lines are not in ascending order, or if `line` is out of range. A
    /// malformed diff would corrupt every copy of the page.
    pub fn push_cache_line(
        &mut self,
        page: PageNumber,
        line: usize,
        changed: u64,
        bytes: &[u8; CACHE_LINE_BYTES],
    ) {
        assert!(line < CACHE_LINES_PER_PAGE, "no cache line {line}");
        if changed == 0 {
            return;
        }
        if self.page.is_none_or(|(open, ..)| open != page) {
            self.open_page(page);
        }
        let (_, start, lines) = self.page.as_mut().expect("just opened");
        assert!(lines.0 >> line == 0, "cache lines must ascend");
        lines.0 |= 1 << line;
        self.encoded[*start + 4..*start + PAGE_HEADER].copy_from_slice(&lines.0.to_le_bytes());
        self.encoded.extend_from_slice(&changed.to_le_bytes());
        self.encoded.extend_from_slice(bytes);
    }

    /// Returns the number of bytes encoded so far, so that callers can bound their message size.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Returns the accumulated diffs and resets the builder.
    pub fn finish(&mut self) -> Diffs {
        self.page = None;
        Diffs(Bytes::from(std::mem::take(&mut self.encoded)))
    }

    fn open_page(&mut self, page: PageNumber) {
        let ascends = self.page.is_none_or(|(previous, ..)| previous < page);
        assert!(ascends, "pages must ascend");
        self.page = Some((page, self.encoded.len(), CacheLineMask(0)));
        self.encoded.extend_from_slice(&page.0.to_le_bytes());
        self.encoded.extend_from_slice(&[0; PAGE_HEADER - 4]);
    }
}

/// Validates the page diff at the start of `bytes` and returns its length.
fn check_page(bytes: &[u8]) -> Result<usize, &'static str> {
    const { assert!(CACHE_LINES_PER_PAGE == 64 && CACHE_LINE_BYTES == 64 && PAGE_BYTES == 4096) };
    if cache_lines_of(bytes).0 == 0 {
        return Err("page has no cache lines");
    }
    let length = page_length(bytes);
    if bytes.len() < length {
        return Err("truncated cache lines");
    }
    let (records, _) = bytes[PAGE_HEADER..length].as_chunks::<CACHE_LINE_RECORD>();
    if records.iter().any(|record| u64_at(record, 0) == 0) {
        return Err("cache line has no changed bytes");
    }
    Ok(length)
}

fn cache_lines_of(page: &[u8]) -> CacheLineMask {
    CacheLineMask(u64_at(page, 4))
}

fn page_length(page: &[u8]) -> usize {
    PAGE_HEADER + CACHE_LINE_RECORD * cache_lines_of(page).count()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Model = BTreeMap<(u32, usize), (u64, [u8; CACHE_LINE_BYTES])>;

    fn build(model: &Model) -> Diffs {
        let mut builder = DiffsBuilder::new();
        for (&(page, line), (changed, bytes)) in model {
            builder.push_cache_line(PageNumber(page), line, *changed, bytes);
        }
        builder.finish()
    }

    fn read(diffs: &Diffs) -> Model {
        let lines = diffs.pages().flat_map(|page| {
            let lines = page.cache_line_diffs();
            lines.map(move |line| ((page.page().0, line.index), (line.changed, *line.bytes)))
        });
        lines.collect()
    }

    fn sample() -> Diffs {
        build(&BTreeMap::from([
            ((3, 0), (1, [1; CACHE_LINE_BYTES])),
            ((3, 63), (1 << 63 | 2, [2; CACHE_LINE_BYTES])),
            ((9, 5), (u64::MAX, [3; CACHE_LINE_BYTES])),
        ]))
    }

    fn models() -> impl Strategy<Value = Model> {
        let bytes = prop::collection::vec(any::<u8>(), CACHE_LINE_BYTES);
        let bytes = bytes.prop_map(|bytes| bytes.try_into().unwrap());
        let line = (1..=u64::MAX, bytes);
        prop::collection::btree_map((0..4_u32, 0..CACHE_LINES_PER_PAGE), line, 0..12)
    }

    #[test]
    fn apply_writes_only_changed_bytes() {
        let mut page = [7; PAGE_BYTES];
        let diffs = sample();
        let first = diffs.pages().next().unwrap();
        first.apply(&mut page);
        let mut expected = [7; PAGE_BYTES];
        expected[0] = 1;
        (expected[63 * 64 + 1], expected[4095]) = (2, 2);
        assert!(page == expected);
        assert_eq!(first.changed_bytes(), 3);
        assert_eq!(first.cache_lines().0, 1 << 63 | 1);
    }

    #[test]
    fn unchanged_cache_line_is_omitted() {
        let mut builder = DiffsBuilder::new();
        builder.push_cache_line(PageNumber(1), 2, 0, &[1; CACHE_LINE_BYTES]);
        assert!(builder.finish().is_empty());
    }

    #[test]
    fn truncation_is_rejected_except_at_page_boundary() {
        let whole = sample().as_bytes().clone();
        let first = page_length(&whole);
        for length in 1..whole.len() {
            let parsed = Diffs::parse(whole.slice(..length));
            assert_eq!(parsed.is_ok(), length == first, "{length}");
        }
    }

    #[test]
    fn parse_errors_name_the_violated_rule() {
        let good = sample().as_bytes().to_vec();
        let second = page_length(&good);
        let unordered = "pages are not in ascending order";
        for (at, bytes, offset, reason) in [
            (second, &[3, 0][..], second, unordered),
            (4, &[0; 8], 0, "page has no cache lines"),
            (12, &[0; 8], 0, "cache line has no changed bytes"),
            (4, &[0xff; 8], 0, "truncated cache lines"),
        ] {
            let mut corrupt = good.clone();
            corrupt[at..at + bytes.len()].copy_from_slice(bytes);
            let error = Error::Diffs { offset, reason };
            assert_eq!(Diffs::parse(corrupt.into()), Err(error));
        }
    }

    #[test]
    #[should_panic(expected = "cache lines must ascend")]
    fn unordered_cache_lines_panic() {
        let mut builder = DiffsBuilder::new();
        builder.push_cache_line(PageNumber(1), 2, 1, &[1; CACHE_LINE_BYTES]);
        builder.push_cache_line(PageNumber(1), 1, 1, &[1; CACHE_LINE_BYTES]);
    }

    proptest! {
        #[test]
        fn diffs_round_trip(model in models()) {
            let diffs = build(&model);
            let parsed = Diffs::parse(diffs.as_bytes().clone()).unwrap();
            prop_assert_eq!(&parsed, &diffs);
            prop_assert_eq!(read(&parsed), model);
        }

        #[test]
        fn arbitrary_input_is_rejected_or_round_trips(bytes: Vec<u8>) {
            if let Ok(diffs) = Diffs::parse(Bytes::from(bytes)) {
                prop_assert_eq!(build(&read(&diffs)), diffs);
            }
        }

        #[test]
        fn corrupted_input_never_panics(
            model in models(),
            flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
            keep: prop::sample::Index,
        ) {
            let mut bytes = build(&model).as_bytes().to_vec();
            for (at, value) in flips {
                if !bytes.is_empty() {
                    let at = at.index(bytes.len());
                    bytes[at] = value;
                }
            }
            bytes.truncate(keep.index(bytes.len() + 1));
            if let Ok(diffs) = Diffs::parse(Bytes::from(bytes)) {
                prop_assert_eq!(build(&read(&diffs)), diffs);
            }
        }
    }
}
