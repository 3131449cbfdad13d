//! Tests of run-time borrow checking for slices, cells and atomic copies.

use super::*;
use crate::AccessError;
use crate::testing::assert_already_borrowed;

/// Returns an emulated view in which all pages are writable.
fn writable_view() -> View {
    let mut view = emulated(4 * 4096);
    let all = PageRange::new(PageNumber(0), 4);
    view.set_access(all, Access::Write).unwrap();
    view
}

#[test]
fn readers_share_and_writer_is_exclusive() {
    let handle = writable_view().handle();
    let first = handle.slice::<u64>(0, 8).unwrap();
    let second = handle.clone();
    let second = second.slice::<u64>(8, 8).unwrap();
    let error = handle.slice_mut::<u8>(63, 4).err();
    assert_eq!(
        error,
        Some(AccessError::AlreadyBorrowed {
            requested: BorrowedRange::new(63, 4, BorrowKind::Write),
            existing: BorrowedRange::new(0, 64, BorrowKind::Read)
        })
    );
    drop(first);
    assert!(handle.slice_mut::<u8>(63, 4).is_err());
    drop(second);
    let mut writer = handle.slice_mut::<u8>(63, 4).unwrap();
    writer.copy_from_slice(&[1, 2, 3, 4]);
    assert!(handle.slice::<u8>(66, 1).is_err() && handle.slice_mut::<u8>(60, 4).is_err());
    let adjacent = (handle.slice_mut::<u8>(60, 3), handle.slice_mut::<u8>(67, 1));
    assert!(adjacent.0.is_ok() && adjacent.1.is_ok());
    drop((adjacent, writer));
    assert_eq!(handle.slice::<u8>(62, 6).unwrap()[..], [0, 1, 2, 3, 4, 0]);
}

#[test]
fn workers_write_disjoint_slices_concurrently() {
    const WORKERS: u64 = 4;
    let handle = writable_view().handle();
    let chunk = handle.len() / WORKERS;
    std::thread::scope(|scope| {
        for worker in 0..WORKERS {
            let handle = &handle;
            scope.spawn(move || {
                let count = chunk as usize / 8;
                let mut words = handle.slice_mut::<u64>(worker * chunk, count).unwrap();
                (0..count).step_by(64).for_each(|at| words[at] = worker + 1);
            });
        }
    });
    for worker in 0..WORKERS {
        let words = handle.slice::<u64>(worker * chunk, 2).unwrap();
        assert_eq!(words[..], [worker + 1, 0]);
    }
}

#[test]
fn cell_is_atomic_and_excludes_slices() {
    let handle = writable_view().handle();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let (sum, real) = (handle.cell::<i64>(8), handle.cell::<f64>(16));
                let (sum, real) = (sum.unwrap(), real.unwrap());
                for _ in 0..100 {
                    sum.fetch_add(-3);
                    real.fetch_add(0.5);
                }
            });
        }
    });
    let sum = handle.cell::<i64>(8).unwrap();
    assert_eq!(sum.load(), -1200);
    assert_eq!(handle.slice::<f64>(16, 1).unwrap()[..], [200.0]);
    assert_eq!(sum.compare_exchange(7, 8), Err(-1200));
    assert_eq!(sum.compare_exchange(-1200, 8), Ok(-1200));
    assert_eq!((sum.swap(9), sum.load()), (8, 9));
    assert!(handle.slice::<u8>(15, 2).is_err() && handle.slice_mut::<u8>(8, 1).is_err());
    assert!(handle.cell::<u32>(12).is_err(), "different size");
    assert!(handle.cell::<u64>(12).is_err(), "not aligned");
    drop(sum);
    assert!(handle.slice_mut::<u8>(8, 8).is_ok());
}

#[test]
fn panic_releases_borrow() {
    let handle = writable_view().handle();
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let _slice = handle.slice_mut::<u8>(0, 4096).unwrap();
        std::panic::resume_unwind(Box::new(()));
    }));
    assert!(panicked.is_err() && handle.slice_mut::<u8>(0, 4096).is_ok());
}

#[test]
fn invalid_offsets_are_rejected() {
    let handle = writable_view().handle();
    let end = handle.len();
    for (offset, count, length) in [
        (end - 4, 1, 8),
        (u64::MAX - 7, 1, 8),
        (0, usize::MAX, u64::MAX),
    ] {
        let error = handle.slice::<u64>(offset, count).err();
        assert_eq!(error, Some(AccessError::OutOfBounds { offset, length }));
    }
    let (offset, align) = (2, 4);
    let error = handle.slice_mut::<u32>(offset, 1).err();
    assert_eq!(error, Some(AccessError::Misaligned { offset, align }));
    assert!(handle.slice_mut::<u64>(end, 0).unwrap().is_empty());
    assert!(handle.slice::<u64>(end, 0).unwrap().is_empty());
}

#[test]
fn emulated_view_rejects_borrow_of_protected_page() {
    let mut view = emulated(4 * 4096);
    set_page(&mut view, 1, Access::Read);
    let handle = view.handle();
    let protected = |page| Some(AccessError::Protected { page });
    let (first, second) = (PageNumber(1), PageNumber(2));
    assert_eq!(handle.slice::<u8>(4096, 4097).err(), protected(second));
    assert_eq!(handle.slice_mut::<u8>(4096, 1).err(), protected(first));
    assert!(handle.slice::<u8>(4096, 4096).is_ok());
    assert!(handle.slice::<u8>(0, 0).is_ok());
}

#[test]
fn applying_diff_to_borrowed_emulated_page_panics() {
    let mut view = writable_view();
    let handle = view.handle();
    let _slice = handle.slice::<u8>(0, 1).unwrap();
    let mut builder = DiffsBuilder::new();
    builder.push_cache_line(PageNumber(0), 0, 1, &[0; 64]);
    let diffs = builder.finish();
    let diff = diffs.pages().next().unwrap();
    assert_panics("is borrowed", || view.apply(&diff));
}

#[test]
fn atomic_copies_may_race_but_exclude_slices() {
    let view = writable_view();
    let handle = view.handle();
    let bytes: Vec<u8> = (1..=100).collect();
    for (offset, length) in [(0, 8), (3, 1), (5, 20), (16, 0), (4090, 11), (7, 93)] {
        handle.store_from(offset, &bytes[..length]).unwrap();
        let mut found = vec![0; length + 2];
        let before = offset.saturating_sub(1);
        handle.load_into(before, &mut found).unwrap();
        let found = &found[(offset - before) as usize..][..length];
        assert_eq!(found, &bytes[..length], "{length} at {offset}");
    }
    let slice = handle.slice::<u8>(8, 1).unwrap();
    assert_already_borrowed(handle.load_into(0, &mut [0; 9]));
    assert!(handle.store_from(0, &[7; 8]).is_ok());
    // These bytes share a word with the slice, and the copy would rewrite the whole word.
    assert_already_borrowed(handle.store_from(9, &[7; 2]));
    drop(slice);

    // Two `u32`s in one aligned word are copied atomically, so a concurrent reader must always see
    // equal values.
    handle.store_from(64, &[0; 8]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 1..=if cfg!(miri) { 20 } else { 10_000_u32 } {
                let both = [round, round].map(u32::to_ne_bytes).concat();
                handle.store_from(64, &both).unwrap();
            }
        });
        for _ in 0..if cfg!(miri) { 20 } else { 10_000 } {
            let mut both = [0; 8];
            handle.load_into(64, &mut both).unwrap();
            assert_eq!(both[..4], both[4..]);
        }
    });
}
