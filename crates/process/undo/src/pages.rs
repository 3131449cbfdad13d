//! The pages in which a checkpoint stores the contents of files.

use std::ops::Range;

use crate::{PAGE_BYTES, RangeSet, Result};

/// The first address of the contents of named files.
pub const NAMED_FILES: u64 = 3 << 62;

/// Extends `range` to whole pages.
pub fn whole_pages(range: Range<u64>) -> Range<u64> {
    range.start & !(PAGE_BYTES - 1)..range.end.saturating_add(PAGE_BYTES - 1) & !(PAGE_BYTES - 1)
}

/// Returns the offsets of the pages in `range` of a file that are not holes. Changes the
/// file's offset.
pub fn data_pages(file: &std::fs::File, range: Range<u64>) -> RangeSet {
    use rustix::fs::{SeekFrom, seek};
    let mut pages = RangeSet::default();
    let mut position = range.start;
    while position < range.end {
        let data_start = match seek(file, SeekFrom::Data(position)) {
            Ok(start) if start < range.end => start,
            // Only a hole follows.
            Ok(_) | Err(rustix::io::Errno::NXIO) => break,
            // A file system that cannot report holes has data everywhere.
            Err(_) => position,
        };
        let data_end = match seek(file, SeekFrom::Hole(data_start)) {
            Ok(hole) if hole > data_start => hole.min(range.end),
            // If no later hole is reported, treat the rest as data.
            _ => range.end,
        };
        pages.insert(whole_pages(data_start..data_end));
        position = data_end;
    }
    pages
}

/// Fetches a set of a checkpoint's pages, and passes each range with its contents to a callback.
/// The contents are empty if the pages are zero.
pub type LoadPages<'a> = dyn FnMut(&RangeSet, &mut dyn FnMut(Range<u64>, &[u8])) -> Result<()> + 'a;
