//! The pages in which a checkpoint stores the contents of files.

use std::ops::Range;

use crate::{RangeSet, Result};

/// Size of a page in bytes.
pub const PAGE_BYTES: u64 = 4096;
/// The first address of the contents of named files.
pub const NAMED_FILES: u64 = 1 << 62;

/// Extends `range` to whole pages.
pub fn whole_pages(range: Range<u64>) -> Range<u64> {
    range.start & !(PAGE_BYTES - 1)..range.end.saturating_add(PAGE_BYTES - 1) & !(PAGE_BYTES - 1)
}

/// Returns the offsets of the pages in `range` of a file that are not holes. Changes the
/// file's offset.
pub fn data_pages(file: &std::fs::File, range: Range<u64>) -> RangeSet {
    use rustix::fs::{SeekFrom, seek};
    let (mut pages, mut end, size) = (RangeSet::default(), range.start, range.end);
    while end < size {
        let start = match seek(file, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => break,
            Ok(start) if start >= size => break,
            start => start.unwrap_or(end),
        };
        let hole = seek(file, SeekFrom::Hole(start)).ok();
        end = hole.filter(|it| *it > start).unwrap_or(size);
        pages.insert(whole_pages(start..end.min(size)));
    }
    pages
}

/// Fetches a set of a checkpoint's pages, and passes each range with its contents to a callback.
/// The contents are empty if the pages are zero.
pub type LoadPages<'a> = dyn FnMut(&RangeSet, &mut dyn FnMut(Range<u64>, &[u8])) -> Result<()> + 'a;
