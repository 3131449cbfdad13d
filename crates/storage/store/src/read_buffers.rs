//! A pool of buffers for large reads with direct I/O.
//!
//! Allocating and zeroing a buffer would cost as much as verifying its pages. The buffers are also
//! in huge pages if possible: a read into scattered pages can fill the whole queue of a virtual
//! disk, and the kernel's elevator then lets one sequential reader starve the others.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bytes::{Buf as _, Bytes, BytesMut};
use plurix_sys::mapping::large_zeroed_buffer;
use plurix_wire::message::peer::SERVED_PAGES_MAX;
use plurix_wire::{PAGE_BYTES, PageBytes};

use crate::checkpoint_file::reader::aligned_zeros;

const BUFFER_BYTES: usize = SERVED_PAGES_MAX as usize * PAGE_BYTES;
/// Shorter reads get an allocation of their own, so that they do not occupy a whole buffer.
const POOLED_BYTES_MIN: usize = BUFFER_BYTES / 4;
/// Number of reads that get an allocation of their own before the pool is used. Obtaining a huge
/// page can take milliseconds, which the restore of a small program would not recover.
const UNPOOLED_READS: usize = 8;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Size of one allocation for the pool. It is so large that `malloc` maps it separately, and unmaps
/// it when the pool is dropped. Only the huge pages that buffers have used occupy memory.
const ALLOCATION_BYTES: usize = 16 << 20;

type IdleBuffers = Mutex<Vec<BytesMut>>;

/// The idle buffers. Their memory is released with the pool and with the last buffer in use.
#[derive(Default)]
pub(crate) struct BufferPool {
    idle: Arc<IdleBuffers>,
    /// Number of requests that were large enough for a pooled buffer.
    large_reads: AtomicUsize,
}

/// Page-aligned memory with arbitrary contents, which returns to its pool when dropped.
pub(crate) struct Buffer {
    bytes: BytesMut,
    length: usize,
    pool: Weak<IdleBuffers>,
}

impl BufferPool {
    /// Returns a buffer for up to [`SERVED_PAGES_MAX`] `pages`.
    pub(crate) fn take(&self, pages: usize) -> Buffer {
        let length = pages * PAGE_BYTES;
        if length < POOLED_BYTES_MIN || self.large_reads.fetch_add(1, Relaxed) < UNPOOLED_READS {
            return Buffer::unpooled(pages);
        }
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        // The latest buffer is the most likely to be in the CPU's cache.
        let bytes = idle.pop().unwrap_or_else(|| {
            let mut rest = allocate_huge_pages();
            while rest.len() > BUFFER_BYTES {
                idle.push(rest.split_off(rest.len() - BUFFER_BYTES));
            }
            rest
        });
        let pool = Arc::downgrade(&self.idle);
        Buffer {
            bytes,
            length,
            pool,
        }
    }
}

fn allocate_huge_pages() -> BytesMut {
    // The part outside the aligned pages is never touched.
    let memory = large_zeroed_buffer(ALLOCATION_BYTES + HUGE_PAGE_BYTES);
    let mut bytes = BytesMut::from(Bytes::from(memory));
    bytes.advance(bytes.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES);
    bytes.truncate(ALLOCATION_BYTES);
    bytes
}

impl Buffer {
    /// Allocates a buffer for `pages` that belongs to no pool.
    pub(crate) fn unpooled(pages: usize) -> Self {
        let length = pages * PAGE_BYTES;
        Self {
            bytes: aligned_zeros(length),
            length,
            pool: Weak::new(),
        }
    }

    pub(crate) fn pages_mut(&mut self) -> &mut [PageBytes] {
        self.bytes[..self.length].as_chunks_mut().0
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(pool) = self.pool.upgrade() {
            let mut idle = pool.lock().unwrap_or_else(PoisonError::into_inner);
            idle.push(std::mem::take(&mut self.bytes));
        }
    }
}
