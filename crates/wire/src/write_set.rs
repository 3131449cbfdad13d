//! The bytes that one commit changes, in one flat buffer.
//!
//! A write set is built once, by the station that commits. The same bytes are validated by the
//! leader, appended to the log, and cut by page (without copying) for the stations that hold those
//! pages. All integers are little-endian; sections ascend by page, runs ascend and never overlap.
//!
//! ```text
//! write set = section*
//!  0        4        6           8                     8+4·runs            8+4·runs+payload
//! +--------+--------+-----------+---------------------+-------------------+
//! | page   | runs   | payload   | (offset u16,        | the new bytes of  |
//! | u32    | u16    | u16       |  length u16) × runs | the runs, in turn |
//! +--------+--------+-----------+---------------------+-------------------+
//! ```

use bytes::Bytes;

use crate::Error;
use crate::ids::{CacheLineMask, PAGE_BYTES, PageBytes, PageNumber};

const SECTION_HEADER: usize = 8;
const EXTENT_HEADER: usize = 4;
/// A write set up to here is copied out of its builder: one allocation, where a new buffer would
/// grow in several.
const COPY_BYTES_MAX: usize = 16 << 10;

/// A validated write set. Cloning shares the buffer.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct WriteSet(Bytes);

impl WriteSet {
    /// The set that changes nothing.
    pub const EMPTY: Self = Self(Bytes::new());

    /// The set that puts `bytes` at `offset` of `page`.
    ///
    /// # Panics
    /// If `bytes` is empty or leaves the page.
    #[must_use]
    pub fn single(page: PageNumber, offset: usize, bytes: &[u8]) -> Self {
        let mut builder = WriteSetBuilder::new();
        builder.push(page, offset, bytes);
        builder.finish()
    }

    /// Checks `bytes` and takes them as a write set.
    pub fn parse(bytes: Bytes) -> Result<Self, Error> {
        let mut offset = 0;
        let mut previous = None;
        while offset < bytes.len() {
            let length = check_section(&bytes[offset..], previous)
                .map_err(|reason| Error::WriteSet { offset, reason })?;
            previous = Some(page_of(&bytes[offset..]));
            offset += length;
        }
        Ok(Self(bytes))
    }

    /// The encoded form.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Whether no byte is changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The sections, ascending by page.
    pub fn sections(&self) -> Sections<'_> {
        Sections { rest: &self.0 }
    }

    /// The part that changes pages for which `keep` holds. The buffer is shared if those sections
    /// are neighbours, which is so for almost every commit.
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
        if self.rest.is_empty() {
            return None;
        }
        // Validated when the set was made, so every index below is in bounds.
        let (encoded, rest) = self.rest.split_at(section_length(self.rest));
        self.rest = rest;
        Some(Section { encoded })
    }
}

impl<'a> Sections<'a> {
    /// The sections of bytes that were those of a [`WriteSet`]. They are not checked again: other
    /// bytes may make the iterator panic.
    #[must_use]
    pub fn new_unchecked(encoded: &'a [u8]) -> Self {
        Self { rest: encoded }
    }
}

/// The bytes that one commit changes in one page.
#[derive(Clone, Copy)]
pub struct Section<'a> {
    encoded: &'a [u8],
}

impl<'a> Section<'a> {
    /// The page changed.
    #[must_use]
    pub fn page(&self) -> PageNumber {
        page_of(self.encoded)
    }

    /// The section as it stands in the write set.
    #[must_use]
    pub fn encoded(&self) -> &'a [u8] {
        self.encoded
    }

    /// The new bytes of all runs, one run after the other.
    #[must_use]
    pub fn payload(&self) -> &'a [u8] {
        &self.encoded[SECTION_HEADER + EXTENT_HEADER * extent_count(self.encoded)..]
    }

    /// The runs, ascending by offset.
    pub fn extents(&self) -> impl Iterator<Item = Extent<'a>> + use<'a> {
        let count = extent_count(self.encoded);
        let (headers, mut payload) = self.encoded[SECTION_HEADER..].split_at(EXTENT_HEADER * count);
        headers.chunks_exact(EXTENT_HEADER).map(move |header| {
            let (bytes, rest) = payload.split_at(usize::from(u16_at(header, 2)));
            payload = rest;
            Extent {
                offset: u16_at(header, 0),
                bytes,
            }
        })
    }

    /// Writes the new bytes into a copy of the page changed.
    pub fn apply(&self, page: &mut PageBytes) {
        for extent in self.extents() {
            page[usize::from(extent.offset)..][..extent.bytes.len()].copy_from_slice(extent.bytes);
        }
    }

    /// The lines that the runs touch.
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
        f.debug_list()
            .entries(
                self.extents()
                    .map(|extent| (extent.offset, extent.bytes.len())),
            )
            .finish()
    }
}

/// Consecutive changed bytes of one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent<'a> {
    /// Offset of the first byte in its page.
    pub offset: u16,
    /// The new bytes; never empty.
    pub bytes: &'a [u8],
}

/// Builds a [`WriteSet`] page by page, run by run.
#[derive(Debug, Default)]
pub struct WriteSetBuilder {
    encoded: Vec<u8>,
    page: Option<PageNumber>,
    /// Runs and payload of the page being built.
    extents: Vec<u8>,
    payload: Vec<u8>,
    extent_end: usize,
}

impl WriteSetBuilder {
    /// An empty builder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a run of new bytes at `offset` of `page`.
    ///
    /// # Panics
    /// If pages or runs do not ascend, if runs overlap, if `bytes` is empty or leaves the page: a
    /// write set built wrongly would corrupt every copy of the page.
    pub fn push(&mut self, page: PageNumber, offset: usize, bytes: &[u8]) {
        if self.page != Some(page) {
            assert!(
                self.page.is_none_or(|previous| previous < page),
                "pages must ascend"
            );
            self.close_page();
            self.page = Some(page);
            self.extent_end = 0;
        }
        assert!(
            !bytes.is_empty() && offset >= self.extent_end,
            "runs must ascend and not overlap"
        );
        assert!(
            offset + bytes.len() <= PAGE_BYTES,
            "a run must not leave its page"
        );
        self.extent_end = offset + bytes.len();
        if let Some(last) = self.adjacent_extent(offset) {
            let length = u16_at(&self.extents, last + 2) + bytes.len() as u16;
            self.extents[last + 2..].copy_from_slice(&length.to_le_bytes());
        } else {
            self.extents
                .extend_from_slice(&(offset as u16).to_le_bytes());
            self.extents
                .extend_from_slice(&(bytes.len() as u16).to_le_bytes());
        }
        self.payload.extend_from_slice(bytes);
    }

    /// The write set of everything pushed; the builder is empty again, its buffers kept.
    pub fn finish(&mut self) -> WriteSet {
        self.close_page();
        if self.encoded.len() > COPY_BYTES_MAX {
            // The next one may be as long.
            let next = Vec::with_capacity(self.encoded.len());
            return WriteSet(Bytes::from(std::mem::replace(&mut self.encoded, next)));
        }
        let exact = Bytes::copy_from_slice(&self.encoded);
        self.encoded.clear();
        WriteSet(exact)
    }

    /// Position in `extents` of the last run, if it ends exactly at `offset`.
    fn adjacent_extent(&self, offset: usize) -> Option<usize> {
        let last = self.extents.len().checked_sub(EXTENT_HEADER)?;
        let end =
            usize::from(u16_at(&self.extents, last)) + usize::from(u16_at(&self.extents, last + 2));
        (end == offset).then_some(last)
    }

    fn close_page(&mut self) {
        let Some(page) = self.page.take() else { return };
        let extents = (self.extents.len() / EXTENT_HEADER) as u16;
        self.encoded.extend_from_slice(&page.0.to_le_bytes());
        self.encoded.extend_from_slice(&extents.to_le_bytes());
        self.encoded
            .extend_from_slice(&(self.payload.len() as u16).to_le_bytes());
        self.encoded.append(&mut self.extents);
        self.encoded.append(&mut self.payload);
    }
}

/// Checks the section at the start of `bytes`; returns its length.
fn check_section(bytes: &[u8], previous: Option<PageNumber>) -> Result<usize, &'static str> {
    if bytes.len() < SECTION_HEADER {
        return Err("truncated section header");
    }
    if previous.is_some_and(|previous| previous >= page_of(bytes)) {
        return Err("pages do not ascend");
    }
    let count = extent_count(bytes);
    if count == 0 {
        return Err("section without runs");
    }
    let length = section_length(bytes);
    if bytes.len() < length {
        return Err("truncated section");
    }
    let (mut end, mut payload) = (0, 0);
    for header in
        bytes[SECTION_HEADER..SECTION_HEADER + EXTENT_HEADER * count].chunks_exact(EXTENT_HEADER)
    {
        let (offset, extent) = (
            usize::from(u16_at(header, 0)),
            usize::from(u16_at(header, 2)),
        );
        if extent == 0 {
            return Err("empty run");
        }
        if offset < end {
            return Err("runs overlap or do not ascend");
        }
        end = offset + extent;
        payload += extent;
    }
    if end > PAGE_BYTES {
        return Err("run leaves its page");
    }
    if payload != payload_length(bytes) {
        return Err("payload length differs from the sum of the runs");
    }
    Ok(length)
}

fn page_of(section: &[u8]) -> PageNumber {
    PageNumber(u32::from_le_bytes([
        section[0], section[1], section[2], section[3],
    ]))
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

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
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
        let extents: Vec<_> = set
            .sections()
            .flat_map(|s| {
                s.extents()
                    .map(move |r| (s.page().0, r.offset, r.bytes.to_vec()))
            })
            .collect();
        assert_eq!(
            extents,
            [
                (3, 0, b"abcd".to_vec()),
                (3, 100, b"x".to_vec()),
                (9, 4095, b"z".to_vec())
            ]
        );
        assert_eq!(
            set.sections().next().unwrap().cache_lines(),
            CacheLineMask(0b11)
        );
    }

    #[test]
    fn truncation_is_rejected_except_at_section_boundary() {
        let whole = sample().as_bytes().clone();
        let first = set_length(&whole);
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
            let pages: Vec<u32> = filtered
                .sections()
                .map(|section| section.page().0)
                .collect();
            let expected: Vec<u32> = (0..6).filter(|page| mask >> page & 1 == 1).collect();
            assert_eq!(pages, expected);
            assert!(WriteSet::parse(filtered.as_bytes().clone()).is_ok());
        }
    }

    fn set_length(bytes: &[u8]) -> usize {
        section_length(bytes)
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
