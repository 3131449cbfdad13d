//! `PAGEMAP_SCAN`, which finds the pages of a process by their `PAGE_IS_*` categories.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

use linux_raw_sys::general::{PAGE_IS_WRITTEN, PM_SCAN_WP_MATCHING, page_region, pm_scan_arg};

use super::check;

const PAGEMAP_SCAN: libc::Ioctl = libc::_IOWR::<pm_scan_arg>(b'f' as u32, 16);

/// Whether a page may have been written since its tracking was last restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageState {
    Clean,
    Written,
}

/// The pages that [`scan`] selects.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Query {
    /// Categories that a page must have.
    pub(crate) all_of: u32,
    /// Categories that a page must not have.
    pub(crate) none_of: u32,
    /// Categories of which a page must have one, unless this is zero.
    pub(crate) any_of: u32,
    /// Categories whose pages are reported as written, even if they are not.
    pub(crate) also_written: u32,
    /// Whether to write-protect the selected pages. Mappings that are not tracked are then skipped.
    pub(crate) protects: bool,
    /// Maximum number of pages, or zero for no limit.
    pub(crate) pages_max: u64,
}

/// Finds the pages in the address `range` that match `query`, with the `PAGEMAP_SCAN` ioctl on a
/// process's `/proc/PID/pagemap`, and write-protects them if `query.protects` is set.
///
/// Calls `visit` for each run of matching pages, with whether it was written since it was last
/// protected. Pages in the categories `query.also_written` also count as written.
pub(crate) fn scan(
    pagemap: &File,
    mut range: Range<u64>,
    query: Query,
    mut visit: impl FnMut(Range<u64>, PageState),
) -> io::Result<()> {
    let mut found = [page_region {
        start: 0,
        end: 0,
        categories: 0,
    }; 1024];
    let flags = if query.protects {
        PM_SCAN_WP_MATCHING
    } else {
        0
    };
    loop {
        let mut argument = pm_scan_arg {
            size: size_of::<pm_scan_arg>() as u64,
            flags: flags.into(),
            start: range.start,
            end: range.end,
            walk_end: 0,
            vec: found.as_mut_ptr() as u64,
            vec_len: found.len() as u64,
            max_pages: query.pages_max,
            // The kernel flips the inverted categories, and then requires all in the mask.
            category_inverted: query.none_of.into(),
            category_mask: (query.none_of | query.all_of).into(),
            category_anyof_mask: query.any_of.into(),
            // Only these categories are reported, so any reported one means "written".
            return_mask: (PAGE_IS_WRITTEN | query.also_written).into(),
        };
        // SAFETY: the kernel writes only to `argument` and to at most `found.len()` regions.
        let count = unsafe { libc::ioctl(pagemap.as_raw_fd(), PAGEMAP_SCAN, &raw mut argument) };
        let count = check(count)? as usize;
        for region in &found[..count] {
            let state = match region.categories {
                0 => PageState::Clean,
                _ => PageState::Written,
            };
            visit(region.start..region.end, state);
        }

        // If the output array is full, the kernel may have stopped early, so continue from there.
        if count < found.len() {
            return Ok(());
        }
        range.start = argument.walk_end;
    }
}
