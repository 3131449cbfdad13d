//! Tests in which the protocol and the application access a page concurrently. They use raw
//! pointers, so that no reference covers the contended bytes.

use std::sync::atomic::AtomicBool;
use std::thread;

use super::faults::stations;
use super::*;

/// Increments the byte at offset `at` of the application mapping.
fn increment(handle: &ViewHandle, at: usize) {
    let byte = handle.raw_pointer(at);
    // SAFETY: the byte is in the view, which the handle keeps alive. No reference covers it, and
    // only this thread writes it.
    let old = unsafe { byte.read_volatile() };
    // SAFETY: as above.
    unsafe { byte.write_volatile(old.wrapping_add(1)) };
}

#[test]
fn no_store_is_lost_between_write_protect_and_copy() {
    const PROTECTIONS: usize = 2_000;
    for station in stations(1) {
        let mut mirror = emulated(BYTES);
        let handle = station.handle();
        let shared = Arc::clone(&station.view().inner);
        let stop = AtomicBool::new(false);
        let stores = thread::scope(|scope| {
            let program = scope.spawn(|| {
                let work = || {
                    let mut stores = 0_usize;
                    while !stop.load(Ordering::Relaxed) {
                        increment(&handle, 4096 + stores % PAGE_BYTES);
                        stores += 1;
                    }
                    stores
                };
                with_fault_stack(work).unwrap()
            });
            for _ in 0..PROTECTIONS {
                // Wait without holding the view's lock, which the fault handler needs.
                while shared.access(PageNumber(1)) < Access::Write {
                    thread::yield_now();
                }
                let mut view = station.view();
                set_page(&mut view, 1, Access::Read);
                let before = page_of(&view, 1);
                if view.has_twin(PageNumber(1)) {
                    let diffs = diff_of(&mut view, 1);
                    diffs.pages().for_each(|page| mirror.apply(&page));
                    view.drop_twin(PageNumber(1));
                } else {
                    mirror.fill(PageNumber(1), Some(&before));
                }
                assert!(page_of(&view, 1) == before, "a protected page was modified");
                view.create_twin(PageNumber(1));
            }
            stop.store(true, Ordering::Relaxed);
            program.join().unwrap()
        });
        let mut view = station.view();
        set_page(&mut view, 1, Access::Read);
        let diffs = diff_of(&mut view, 1);
        diffs.pages().for_each(|page| mirror.apply(&page));
        let expected: PageBytes = std::array::from_fn(|at| {
            let passes = stores / PAGE_BYTES + usize::from(at < stores % PAGE_BYTES);
            1_u8.wrapping_add(passes as u8)
        });
        let mechanism = view.mechanism();
        assert!(page_of(&view, 1) == expected, "{mechanism} lost a store");
        assert!(page_of(&mirror, 1) == expected, "a diff lost a store");
    }
}

#[test]
fn applying_diff_preserves_concurrent_adjacent_stores() {
    const ROUNDS: usize = 20_000;
    for mut view in native_views(BYTES) {
        fill_page(&mut view, 0, None, Access::Write);
        let handle = view.handle();
        for patcher in Patcher::available() {
            view.patcher = patcher;
            set_page(&mut view, 0, Access::None);
            fill_page(&mut view, 0, None, Access::Write);
            let stop = AtomicBool::new(false);
            let passes = thread::scope(|scope| {
                // The application writes the odd bytes of the first word, and diffs write the rest.
                let program = scope.spawn(|| {
                    let mut passes = 0_usize;
                    while !stop.load(Ordering::Relaxed) {
                        for at in (1..8).step_by(2) {
                            increment(&handle, at);
                        }
                        passes += 1;
                    }
                    passes
                });
                for round in 0..ROUNDS {
                    let mut builder = DiffsBuilder::new();
                    builder.push_cache_line(PageNumber(0), 0, !0xaa, &[round as u8; 64]);
                    let diffs = builder.finish();
                    diffs.pages().for_each(|page| view.apply(&page));
                }
                stop.store(true, Ordering::Relaxed);
                program.join().unwrap()
            });
            let page = page_of(&view, 0);
            let (local, last) = (passes as u8, (ROUNDS - 1) as u8);
            assert_eq!(page[..8], [last, local].repeat(4));
            assert!(page[8..64].iter().all(|&byte| byte == last));
            assert!(page[64..].iter().all(|&byte| byte == 0));
        }
    }
}
