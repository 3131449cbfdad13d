//! Encoding of a write set: the bytes that one commit modifies, in one flat buffer.
//!
//! The committing station builds the write set once. The leader validates the same bytes, appends
//! them to the WAL, and slices them by page, without copying, for the stations that cache those
//! pages. All integers are little-endian. There is one section per page, in ascending order. Within
//! a section, extents ascend and never overlap.
//!
//! ```text
//! write set = section*
//!  0        4        6           8                     8+4·n               8+4·n+payload
//! +--------+--------+-----------+---------------------+-------------------+
//! | page   | n      | payload   | n extents:          | new bytes of all  |
//! | u32    | u16    | u16       | offset, length: u16 | extents, in order |
//! +--------+--------+-----------+---------------------+-------------------+
//! ```

use bytes::Bytes;

use crate::Error;
use crate::encoding::{self, page_of, u16_at};
use crate::ids::{CacheLineMask, PAGE_BYTES, PageBytes, PageNumber};

const SECTION_HEADER: usize = 8;
const EXTENT_HEADER: usize = 4;
/// Write sets up to this size are copied out of the builder. The copy takes one allocation, whereas
/// regrowing the builder's buffer would take several.
const COPY_BYTES_MAX: usize = 16 << 10;

/// A validated write set. Clones share the buffer.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct WriteSet(Bytes);

impl WriteSet {
    /// The empty write set.
    pub const EMPTY: Self = Self(Bytes::new());

    /// Creates a write set that writes `bytes` at `offset` of `page`.
    ///
    /// # Panics
    /// If `bytes` is empty or extends past the end of the page.
    #[must_use]
    pub fn single(page: PageNumber, offset: usize, bytes: &[u8]) -> Self {
        let mut builder = WriteSetBuilder::new();
        builder.push(page, offset, bytes);
        builder.finish()
    }

    /// Validates `bytes` as an encoded write set.
    pub fn parse(bytes: Bytes) -> Result<Self, Error> {
        encoding::validate_pages(&bytes, SECTION_HEADER, check_section)
            .map_err(|(offset, reason)| Error::WriteSet { offset, reason })?;
        Ok(Self(bytes))
    }

    /// Returns the encoded bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns `true` if the write set modifies no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the per-page sections in ascending page order.
    pub fn sections(&self) -> Sections<'_> {
        Sections { rest: &self.0 }
    }

    /// Iterates over the modified pages in ascending order.
    pub fn pages(&self) -> impl Iterator<Item = PageNumber> {
        self.sections().map(|section| section.page())
    }

    /// Returns the writes to the pages for which `keep` returns `true`. The result shares the
    /// buffer if their sections are contiguous, which is the case for almost every commit.
    #[must_use]
    pub fn filter_pages(&self, mut keep: impl FnMut(PageNumber) -> bool) -> Self {
        let (mut at, mut shared, mut copied) = (0, 0..0, Vec::new());
        for section in self.sections() {
            let range = at..at + section.encoded.len();
            at = range.end;
            if !keep(section.page()) {
                continue;
            }
            if !copied.is_empty() {
                copied.extend_from_slice(section.encoded);
            } else if shared.is_empty() {
                shared = range;
            } else if shared.end == range.start {
                shared.end = range.end;
            } else {
                copied = [&self.0[shared.clone()], section.encoded].concat();
            }
        }
        if copied.is_empty() {
            Self(self.0.slice(shared))
        } else {
            Self(copied.into())
        }
    }
}

impl std::fmt::Debug for WriteSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.sections()).finish()
    }
}

/// Iterates over the sections of a [`WriteSet`].
#[derive(Clone)]
pub struct Sections<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for Sections<'a> {
    type Item = Section<'a>;

    fn next(&mut self) -> Option<Section<'a>> {
        encoding::next_page(&mut self.rest, section_length).map(|encoded| Section { encoded })
    }
}

impl<'a> Sections<'a> {
    /// Iterates over the encoded bytes of a valid [`WriteSet`]. The bytes are not validated again,
    /// so other input may make the iterator panic.
    #[must_use]
    pub fn new_unchecked(encoded: &'a [u8]) -> Self {
        Self { rest: encoded }
    }
}

/// The writes of one commit to one page.
#[derive(Clone, Copy)]
pub struct Section<'a> {
    encoded: &'a [u8],
}

impl<'a> Section<'a> {
    /// Returns the page number.
    #[must_use]
    pub fn page(&self) -> PageNumber {
        page_of(self.encoded)
    }

    /// Returns the encoded bytes of the section.
    #[must_use]
    pub fn encoded(&self) -> &'a [u8] {
        self.encoded
    }

    /// Returns the concatenated bytes of all extents.
    #[must_use]
    pub fn payload(&self) -> &'a [u8] {
        &self.encoded[SECTION_HEADER + EXTENT_HEADER * extent_count(self.encoded)..]
    }

    /// Returns the page's new contents if the section replaces all of them.
    #[must_use]
    pub fn whole_page(&self) -> Option<&'a PageBytes> {
        self.payload().try_into().ok()
    }

    /// Iterates over the extents in ascending order of offset.
    pub fn extents(&self) -> impl Iterator<Item = Extent<'a>> + use<'a> {
        let count = extent_count(self.encoded);
        let (headers, mut payload) = self.encoded[SECTION_HEADER..].split_at(EXTENT_HEADER * count);
        let (headers, _) = headers.as_chunks::<EXTENT_HEADER>();
        headers.iter().map(move |header| {
            let (bytes, rest) = payload.split_at(usize::from(u16_at(header, 2)));
            payload = rest;
            Extent {
                offset: u16_at(header, 0),
                bytes,
            }
        })
    }

    /// Applies the writes to `page`.
    pub fn apply(&self, page: &mut PageBytes) {
        for extent in self.extents() {
            page[usize::from(extent.offset)..][..extent.bytes.len()].copy_from_slice(extent.bytes);
        }
    }

    /// Returns the cache lines that the extents overlap.
    #[must_use]
    pub fn cache_lines(&self) -> CacheLineMask {
        CacheLineMask(self.extents().fold(0, |mask, extent| {
            mask | CacheLineMask::covering(usize::from(extent.offset), extent.bytes.len()).0
        }))
    }
}

impl std::fmt::Debug for Section<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.page())?;
        let extents = self.extents().map(|it| (it.offset, it.bytes.len()));
        f.debug_list().entries(extents).finish()
    }
}

/// A contiguous range of modified bytes within one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent<'a> {
    /// Offset of the first byte within the page.
    pub offset: u16,
    /// The new bytes. Never empty.
    pub bytes: &'a [u8],
}

/// Builds a [`WriteSet`] from extents in ascending order.
#[derive(Debug, Default)]
pub struct WriteSetBuilder {
    encoded: Vec<u8>,
    page: Option<PageNumber>,
    /// Encoded extent headers of the current page.
    extents: Vec<u8>,
    payload: Vec<u8>,
    extent_end: usize,
}

impl WriteSetBuilder {
    /// Creates an empty builder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the empty builder encode the next write set in `buffer`.
    pub fn set_buffer(&mut self, mut buffer: Vec<u8>) {
        buffer.clear();
        self.encoded = buffer;
    }

    /// Appends a write of `bytes` at `offset` of `page`.
    ///
    /// # Panics
    /// If pages or extents are not in ascending order, if extents overlap, or if `bytes` is empty
    /// or extends past the end of the page. A malformed write set would corrupt every copy of the
    /// page.
    pub fn push(&mut self, page: PageNumber, offset: usize, bytes: &[u8]) {
        if self.page != Some(page) {
            assert!(self.page < Some(page), "pages must ascend");
            self.close_page();
            self.page = Some(page);
            self.extent_end = 0;
        }
        let is_ordered = !bytes.is_empty() && offset >= self.extent_end;
        assert!(
            is_ordered,
            "extents must be non-empty, ascending and disjoint"
        );
        let end = offset + bytes.len();
        assert!(end <= PAGE_BYTES, "extent crosses the end of its page");
        let is_adjacent = offset == std::mem::replace(&mut self.extent_end, end);
        let (offset, length) = (offset as u16, bytes.len() as u16);
        if is_adjacent && let Some(last_length) = self.extents.last_chunk_mut() {
            *last_length = (u16::from_le_bytes(*last_length) + length).to_le_bytes();
        } else {
            self.extents.extend_from_slice(&offset.to_le_bytes());
            self.extents.extend_from_slice(&length.to_le_bytes());
        }
        self.payload.extend_from_slice(bytes);
    }

    /// Appends a write of the whole `page`. This is faster than [`push`](Self::push).
    ///
    /// # Panics
    /// If pages are not in ascending order.
    pub fn push_page(&mut self, page: PageNumber, bytes: &PageBytes) {
        assert!(self.page < Some(page), "pages must ascend");
        self.close_page();
        (self.page, self.extent_end) = (Some(page), PAGE_BYTES);
        self.encoded.extend_from_slice(&page.0.to_le_bytes());
        for field in [1, PAGE_BYTES as u16, 0, PAGE_BYTES as u16] {
            self.encoded.extend_from_slice(&field.to_le_bytes());
        }
        self.encoded.extend_from_slice(bytes);
    }

    /// Returns the accumulated write set and resets the builder, which keeps its capacity.
    pub fn finish(&mut self) -> WriteSet {
        self.close_page();
        if self.encoded.len() > COPY_BYTES_MAX {
            // The next write set is likely to have a similar size.
            let next = Vec::with_capacity(self.encoded.len());
            return WriteSet(Bytes::from(std::mem::replace(&mut self.encoded, next)));
        }
        let exact = Bytes::copy_from_slice(&self.encoded);
        self.encoded.clear();
        WriteSet(exact)
    }

    fn close_page(&mut self) {
        let Some(page) = self.page.take().filter(|_| !self.extents.is_empty()) else {
            return;
        };
        let extents = (self.extents.len() / EXTENT_HEADER) as u16;
        let payload = self.payload.len() as u16;
        self.encoded.extend_from_slice(&page.0.to_le_bytes());
        self.encoded.extend_from_slice(&extents.to_le_bytes());
        self.encoded.extend_from_slice(&payload.to_le_bytes());
        self.encoded.append(&mut self.extents);
        self.encoded.append(&mut self.payload);
    }
}

/// Validates the section at the start of `bytes` and returns its length.
fn check_section(bytes: &[u8]) -> Result<usize, &'static str> {
    let count = extent_count(bytes);
    if count == 0 {
        return Err("section has no extents");
    }
    let length = section_length(bytes);
    if bytes.len() < length {
        return Err("truncated section");
    }
    let (mut end, mut payload) = (0, 0);
    let (headers, _) = bytes[SECTION_HEADER..].as_chunks::<EXTENT_HEADER>();
    for header in &headers[..count] {
        let [offset, extent] = [0, 2].map(|at| usize::from(u16_at(header, at)));
        if extent == 0 {
            return Err("empty extent");
        }
        if offset < end {
            return Err("extents overlap or are not in ascending order");
        }
        end = offset + extent;
        payload += extent;
    }
    if end > PAGE_BYTES {
        return Err("extent crosses the end of its page");
    }
    if payload != payload_length(bytes) {
        return Err("payload length differs from the sum of the extent lengths");
    }
    Ok(length)
}

fn extent_count(section: &[u8]) -> usize {
    usize::from(u16_at(section, 4))
}

fn payload_length(section: &[u8]) -> usize {
    usize::from(u16_at(section, 6))
}

fn section_length(section: &[u8]) -> usize {
    SECTION_HEADER + EXTENT_HEADER * extent_count(section) + payload_length(section)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> WriteSet {
        let mut builder = WriteSetBuilder::new();
        builder.push(PageNumber(3), 0, b"ab");
        builder.push(PageNumber(3), 2, b"cd");
        builder.push(PageNumber(3), 100, b"x");
        builder.push(PageNumber(9), 4095, b"z");
        builder.finish()
    }

    #[test]
    fn round_trip_merges_adjacent_extents() {
        let set = WriteSet::parse(sample().as_bytes().clone()).unwrap();
        let extents = set.sections().flat_map(|section| {
            let page = section.page().0;
            section.extents().map(move |it| (page, it.offset, it.bytes))
        });
        let expected = [(3, 0, &b"abcd"[..]), (3, 100, b"x"), (9, 4095, b"z")];
        assert_eq!(extents.collect::<Vec<_>>(), expected);
        let first = set.sections().next().unwrap();
        assert_eq!(first.cache_lines(), CacheLineMask(0b11));
    }

    #[test]
    fn truncation_is_rejected_except_at_section_boundary() {
        let whole = sample().as_bytes().clone();
        let first = section_length(&whole);
        for length in 1..whole.len() {
            let parsed = WriteSet::parse(whole.slice(..length));
            assert_eq!(parsed.is_ok(), length == first, "{length}");
        }
    }

    #[test]
    fn filter_keeps_exactly_the_selected_pages() {
        let mut builder = WriteSetBuilder::new();
        (0..6).for_each(|page| builder.push(PageNumber(page), 8, &[page as u8; 3]));
        let whole = builder.finish();
        for mask in 0u32..64 {
            let filtered = whole.filter_pages(|page| mask >> page.0 & 1 == 1);
            let pages: Vec<u32> = filtered.pages().map(|page| page.0).collect();
            let expected: Vec<u32> = (0..6).filter(|page| mask >> page & 1 == 1).collect();
            assert_eq!(pages, expected);
            assert!(WriteSet::parse(filtered.as_bytes().clone()).is_ok());
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_is_rejected_or_iterable(bytes: Vec<u8>) {
            if let Ok(set) = WriteSet::parse(Bytes::from(bytes)) {
                let touched: usize = set.sections().map(|s| s.cache_lines().count()).sum();
                prop_assert!(set.is_empty() || touched > 0);
            }
        }

        #[test]
        fn one_flipped_byte_never_panics(at in 0usize..40, value: u8) {
            let mut bytes = sample().as_bytes().to_vec();
            let at = at % bytes.len();
            bytes[at] = value;
            if let Ok(set) = WriteSet::parse(Bytes::from(bytes)) {
                set.sections().for_each(|s| s.extents().for_each(drop));
            }
        }
    }
}
