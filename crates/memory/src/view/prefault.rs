//! Has closed pages opened for the kernel, to which they raise no fault: the program's thread touches them
//! in its place. That is asked for by whoever hands a program's buffer to the kernel.

#![allow(unsafe_code)]

use std::hint::black_box;
use std::ops::Range;
use std::sync::atomic::{AtomicU8, Ordering};

use plurix_wire::PAGE_BYTES;

use super::fault_dispatch::ranges_in_views;

/// Touches the pages of `buffer`, an address range that the caller may use, as far as they lie in views;
/// no more than so many, in order. With `for_write` they are opened to stores; no byte changes. Returns how
/// many it touched.
pub(crate) fn prefault(buffer: &Range<usize>, max_pages: usize, for_write: bool) -> usize {
    let mut touched = 0;
    for range in ranges_in_views(buffer) {
        let mut at = range.start;
        while at < range.end && touched < max_pages {
            let byte = std::ptr::with_exposed_provenance_mut::<u8>(at);
            // SAFETY: the byte lies in a view that is mapped as long as the caller may use the buffer; what
            // happens to it from another side does so by atomic accesses as well.
            let byte = unsafe { AtomicU8::from_ptr(byte) };
            if for_write {
                // The compiler must not see that nothing changes: it would only load.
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
