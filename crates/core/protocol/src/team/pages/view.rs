//! The interface between the page protocols and a station's memory.

use bytes::{Bytes, BytesMut};
use plurix_wire::diff::{DiffsBuilder, PageDiff};
use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};

/// The accesses that the program can make to a page without a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum Access {
    /// No access.
    #[default]
    None,
    /// Loads only.
    Read,
    /// Loads and stores.
    Write,
}

/// A station's memory for the team's pages. The program may load and store concurrently with these
/// methods, as far as each page's [`Access`] permits. The methods themselves bypass that
/// protection.
pub trait View {
    /// Sets the program's access to `range`. All of its pages must have been [filled](Self::fill).
    fn set_access(&mut self, range: PageRange, access: Access);

    /// Sets the program's access to `pages`, which must be ascending.
    fn set_access_each(&mut self, pages: impl IntoIterator<Item = PageNumber>, access: Access) {
        for range in PageRange::coalesce(pages) {
            self.set_access(range, access);
        }
    }

    /// Overwrites a page that has [`Access::None`] with `bytes`, or with zeros if `bytes` is
    /// `None`.
    fn fill(&mut self, page: PageNumber, bytes: Option<&PageBytes>);

    /// Fills pages that have [`Access::None`] and sets their access, possibly in one operation.
    /// `bytes` holds the concatenated pages, or is empty for zero pages.
    fn install(&mut self, range: PageRange, bytes: &[u8], access: Access) {
        let (pages, _) = bytes.as_chunks();
        let bytes = pages.iter().map(Some).chain(std::iter::repeat(None));
        for (page, bytes) in range.pages().zip(bytes) {
            self.fill(page, bytes);
        }
        self.set_access(range, access);
    }

    /// Copies a page. Bytes that the program writes concurrently may have the old or the new value.
    fn copy_out(&self, page: PageNumber, into: &mut PageBytes);

    /// Copies all pages of `range`, like [`copy_out`](Self::copy_out).
    fn copy_range(&self, range: PageRange) -> Bytes {
        let mut bytes = BytesMut::with_capacity(range.count as usize * PAGE_BYTES);
        for page in range.pages() {
            let start = bytes.len();
            // Grow the buffer page by page, because zeroing all of it first would pull it through
            // the CPU cache twice.
            bytes.resize(start + PAGE_BYTES, 0);
            if let Some(into) = bytes[start..].first_chunk_mut() {
                self.copy_out(page, into);
            }
        }
        bytes.freeze()
    }

    /// Saves a twin of a page. The page must not be writable by the program.
    fn create_twin(&mut self, page: PageNumber);

    /// Appends the diff between a page and its [twin](Self::create_twin), and discards the twin.
    /// Returns whether any byte changed. The page must not be writable by the program.
    fn take_diff(&mut self, page: PageNumber, into: &mut DiffsBuilder) -> bool;

    /// Applies a diff, writing only the changed bytes, regardless of the page's access.
    fn apply(&mut self, diff: &PageDiff<'_>);

    /// Writes exactly `bytes` at offset `at` of a page, as the program would. The twin is not
    /// updated, so the change appears in the next diff.
    fn store(&mut self, page: PageNumber, at: usize, bytes: &[u8]);

    /// Discards all twins.
    fn drop_twins(&mut self);
}
