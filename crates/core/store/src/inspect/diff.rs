//! Page-by-page comparison of two checkpoints.

use std::sync::Arc;

use plurix_wire::{
    CACHE_LINE_BYTES, CacheLineMask, CheckpointId, PAGE_BYTES, PageBytes, PageNumber,
};

use super::{Inspector, Progress};
use crate::error::InspectError;

/// Number of pages compared between progress reports.
const PROGRESS_INTERVAL_PAGES: u64 = 256;

/// The differences between two checkpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckpointDiff {
    /// Number of pages stored in at least one of the checkpoints.
    pub pages: u64,
    /// The pages that differ, in ascending order.
    pub changed: Vec<PageDiff>,
}

/// A page that differs between two checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageDiff {
    /// The page number.
    pub page: PageNumber,
    /// The cache lines that differ.
    pub cache_lines: CacheLineMask,
    /// Number of bytes that differ.
    pub bytes: u32,
}

impl Inspector {
    /// Compares two checkpoints byte by byte. A page that a checkpoint does not store counts as all
    /// zero.
    pub fn diff(
        &self,
        a: CheckpointId,
        b: CheckpointId,
        progress: Progress<'_>,
    ) -> Result<CheckpointDiff, InspectError> {
        let a = self.open_checkpoint(self.checkpoint(Some(a))?)?;
        let b = self.open_checkpoint(self.checkpoint(Some(b))?)?;
        let mut pages: Vec<PageNumber> = a.pages().chain(b.pages()).collect();
        pages.sort_unstable();
        pages.dedup();
        let total = pages.len() as u64;
        let mut changed = Vec::new();
        for (page, done) in pages.into_iter().zip(1..) {
            let is_same = a.locations.get(page) == b.locations.get(page);
            if !is_same && let Some(found) = compare(page, a.page(page)?, b.page(page)?) {
                changed.push(found);
            }
            if done % PROGRESS_INTERVAL_PAGES == 0 || done == total {
                progress(done, total);
            }
        }
        Ok(CheckpointDiff {
            pages: total,
            changed,
        })
    }
}

fn compare(
    page: PageNumber,
    a: Option<Arc<PageBytes>>,
    b: Option<Arc<PageBytes>>,
) -> Option<PageDiff> {
    let zero = || Arc::new([0; PAGE_BYTES]);
    let (a, b) = (a.unwrap_or_else(zero), b.unwrap_or_else(zero));
    let (mut cache_lines, mut bytes) = (0, 0);
    for (offset, (a, b)) in a.iter().zip(b.iter()).enumerate() {
        if a != b {
            cache_lines |= 1 << (offset / CACHE_LINE_BYTES);
            bytes += 1;
        }
    }
    (bytes > 0).then_some(PageDiff {
        page,
        cache_lines: CacheLineMask(cache_lines),
        bytes,
    })
}
