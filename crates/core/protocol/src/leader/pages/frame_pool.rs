//! Recycles the page frames that the published pages of team checkpoints replace, because
//! allocating a frame would take longer than copying its contents.

use std::sync::Arc;

use plurix_wire::{PAGE_BYTES, PageBytes};

/// Maximum number of pooled frames (64 MiB).
const POOL_FRAMES_MAX: usize = 1 << 14;

/// A pool of unused page frames.
#[derive(Debug, Clone, Default)]
pub(crate) struct FramePool(Vec<Arc<PageBytes>>);

impl FramePool {
    /// Returns a frame filled with `bytes`, or with zeros if `bytes` is `None`.
    pub(crate) fn allocate(&mut self, bytes: Option<&PageBytes>) -> Arc<PageBytes> {
        let bytes = bytes.unwrap_or(&[0; PAGE_BYTES]);
        if let Some(mut spare) = self.0.pop()
            && let Some(frame) = Arc::get_mut(&mut spare)
        {
            *frame = *bytes;
            return spare;
        }
        let frame = Arc::<[u8]>::from(&bytes[..]).try_into();
        frame.expect("the slice is exactly one page long")
    }

    /// Returns a frame to the pool, unless it is still shared, for example with a heap checkpoint.
    pub(crate) fn recycle(&mut self, frame: Arc<PageBytes>) {
        if self.0.len() < POOL_FRAMES_MAX && Arc::strong_count(&frame) == 1 {
            self.0.push(frame);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_frame_is_not_recycled() {
        let mut pool = FramePool::default();
        let (shared, unshared) = (pool.allocate(Some(&[1; PAGE_BYTES])), pool.allocate(None));
        assert_eq!(*unshared, [0; PAGE_BYTES]);
        pool.recycle(Arc::clone(&shared));
        pool.recycle(unshared);
        let next = [2, 3, 4].map(|value| pool.allocate(Some(&[value; PAGE_BYTES])));
        assert_eq!(*shared, [1; PAGE_BYTES]);
        for (value, frame) in (2..).zip(next) {
            assert_eq!(*frame, [value; PAGE_BYTES]);
        }
    }
}
