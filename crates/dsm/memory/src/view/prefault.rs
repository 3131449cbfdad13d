//! Faults in protected pages before a buffer is passed to the kernel. Kernel accesses raise no
//! signal, so the calling thread touches the pages first.

#![allow(unsafe_code)]

use std::hint::black_box;
use std::ops::Range;
use std::sync::atomic::{AtomicU8, Ordering};

use plurix_wire::PAGE_BYTES;

use super::fault_dispatch::ranges_in_views;

/// Touches up to `max_pages` pages of `buffer` that are in views, in ascending order. `buffer` must
/// be an address range that the caller may access. With `for_write`, the pages are made writable
/// without changing their contents. Returns the number of pages touched.
pub(crate) fn prefault(buffer: &Range<usize>, max_pages: usize, for_write: bool) -> usize {
    let mut touched = 0;
    for range in ranges_in_views(buffer) {
        let mut at = range.start;
        while at < range.end && touched < max_pages {
            let byte = std::ptr::with_exposed_provenance_mut::<u8>(at);
            // SAFETY: the byte is in a view that stays mapped while the caller may use the buffer.
            // Concurrent accesses to it are also atomic.
            let byte = unsafe { AtomicU8::from_ptr(byte) };
            if for_write {
                // `black_box` prevents the compiler from reducing the no-op update to a load.
                byte.fetch_or(black_box(0), Ordering::Relaxed);
            } else {
                byte.load(Ordering::Relaxed);
            }
            touched += 1;
            at = (at + 1).next_multiple_of(PAGE_BYTES);
        }
    }
    touched
}
