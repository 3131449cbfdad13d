//! Pool of buffers for multi-page copies. Fresh memory costs a page fault and zeroing per page,
//! which takes longer than the copy itself.

use std::sync::{Arc, Mutex, Weak};

use bytes::{Bytes, BytesMut};
use plurix_wire::PAGE_BYTES;

use super::{PageRange, View};
use crate::lock;

/// Pages per pooled buffer. It equals the number of pages that are copied for a checkpoint and then
/// made writable in one batch.
const BUFFER_PAGES: usize = 64;
/// Copies of fewer pages than this use a dedicated allocation instead of the pool.
const POOLED_PAGES_MIN: usize = 16;
/// Maximum number of idle buffers in the pool (64 MiB).
const IDLE_BUFFERS_MAX: usize = 256;

/// The idle copy buffers of a view.
#[derive(Default)]
pub(super) struct BufferPool {
    idle: Arc<Pool>,
}

type Pool = Mutex<Vec<Vec<u8>>>;

impl BufferPool {
    /// Returns a buffer that exposes `length` bytes. A reused buffer keeps its old contents.
    fn take(&self, length: usize) -> Buffer {
        let reused = lock(&self.idle).pop();
        Buffer {
            bytes: reused.unwrap_or_else(|| vec![0; BUFFER_PAGES * PAGE_BYTES]),
            length,
            pool: Arc::downgrade(&self.idle),
        }
    }
}

/// A buffer that returns to its pool when dropped.
struct Buffer {
    bytes: Vec<u8>,
    length: usize,
    pool: Weak<Pool>,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(pool) = self.pool.upgrade() else {
            return;
        };
        let mut pool = lock(&pool);
        if pool.len() < IDLE_BUFFERS_MAX {
            pool.push(std::mem::take(&mut self.bytes));
        }
    }
}

impl View {
    /// Copies a range of pages, with the per-page guarantees of [`read_page`](Self::read_page).
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[must_use]
    pub fn copy_range(&self, range: PageRange) -> Bytes {
        let count = range.count as usize;
        if (POOLED_PAGES_MIN..=BUFFER_PAGES).contains(&count) {
            let mut buffer = self.buffers.take(count * PAGE_BYTES);
            self.copy_into(range, &mut buffer.bytes);
            return Bytes::from_owner(buffer);
        }
        let mut bytes = BytesMut::zeroed(count * PAGE_BYTES);
        self.copy_into(range, &mut bytes);
        bytes.freeze()
    }

    fn copy_into(&self, range: PageRange, bytes: &mut [u8]) {
        let (pages, _) = bytes.as_chunks_mut();
        for (page, bytes) in range.pages().zip(pages) {
            self.read_page(page, bytes);
        }
    }
}
