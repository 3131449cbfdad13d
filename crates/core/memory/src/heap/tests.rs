//! Unit tests for the heap. `tests/model.rs` checks random histories against a reference model.

use plurix_wire::{HEAP_BYTES_MAX, PAGE_BYTES, WriteSet};

use plurix_protocol::station::InstallPages as _;

use super::*;
use crate::AccessError;
use crate::testing::{assert_already_borrowed, assert_panics};

/// Returns a heap of four pages, of which the first three are present and zeroed.
fn heap() -> HeapMemory {
    let heap = HeapMemory::emulated(4 * PAGE_BYTES as u64).unwrap();
    (0..3).for_each(|page| heap.install_zero(PageNumber(page)));
    heap
}

/// Returns an emulated and a reserved heap of `bytes`.
fn both_backends(bytes: u64) -> [HeapMemory; 2] {
    [HeapMemory::emulated(bytes), HeapMemory::reserve(bytes)].map(Result::unwrap)
}

/// The error for an access to the absent page of [`heap`].
const MISSING: AccessError = AccessError::Missing {
    page: PageNumber(3),
};

/// Returns the page, offset and bytes of each extent in `set`.
fn extents_of(set: &WriteSet) -> Vec<(u32, u16, Vec<u8>)> {
    let extents = set.sections().flat_map(|section| {
        let (page, extents) = (section.page().0, section.extents());
        extents.map(move |extent| (page, extent.offset, extent.bytes.to_vec()))
    });
    extents.collect()
}

#[test]
fn heap_is_send() {
    fn send<T: Send>() {}
    send::<HeapMemory>();
}

#[test]
fn size_is_rounded_to_whole_pages() {
    for (requested, granted) in [(0, 4096), (1, 4096), (4096, 4096), (4097, 8192)] {
        assert_eq!(HeapMemory::emulated(requested).unwrap().len(), granted);
        assert_eq!(HeapMemory::reserve(requested).unwrap().len(), granted);
    }
}

#[test]
#[cfg_attr(miri, ignore = "needs too much address space")]
fn maximum_reservation_succeeds_at_least_partially() {
    let heap = HeapMemory::reserve(u64::MAX).unwrap();
    assert!(heap.len() >= RESERVE_BYTES_MIN && heap.len() <= HEAP_BYTES_MAX);
    let last = PageNumber::containing(heap.len() - 1);
    heap.install(last, &[7; PAGE_BYTES]);
    assert_eq!(heap.read::<u64>(heap.len() - 8), Ok(&0x0707_0707_0707_0707));
}

#[test]
fn prefault_has_no_visible_effect() {
    let mut heap = heap();
    let (present, absent) = (PageNumber(0), PageNumber(3));
    *heap.open::<u64>(0).unwrap() = 7;
    let before = heap.read::<u64>(8).unwrap();
    heap.prefault(present.into());
    heap.prefault(absent.into());
    assert_eq!((*before, heap.read::<u64>(0)), (0, Ok(&7)));
    assert!(!heap.is_present(absent));
    heap.install_zero(absent);
    assert_eq!(heap.page_bytes(absent), Some(&[0; PAGE_BYTES]));
}

#[test]
fn range_prefault_and_eviction_match_per_page_behavior() {
    for mut heap in both_backends(8 * PAGE_BYTES as u64) {
        heap.install(PageNumber(3), &[3; PAGE_BYTES]);
        heap.prefault(PageRange::new(PageNumber(2), 4));
        assert_eq!(heap.page_bytes(PageNumber(3)), Some(&[3; PAGE_BYTES]));
        heap.install(PageNumber(5), &[5; PAGE_BYTES]);
        heap.install(PageNumber(6), &[6; PAGE_BYTES]);
        heap.evict_range(PageRange::new(PageNumber(2), 4));
        assert_eq!(heap.present_pages().collect::<Vec<_>>(), [PageNumber(6)]);
        heap.install_zero(PageNumber(5));
        assert_eq!(heap.page_bytes(PageNumber(5)), Some(&[0; PAGE_BYTES]));
        assert_eq!(heap.page_bytes(PageNumber(6)), Some(&[6; PAGE_BYTES]));
    }
}

#[test]
fn clock_eviction_skips_referenced_pages() {
    let mut heap = HeapMemory::emulated(200 * PAGE_BYTES as u64).unwrap();
    let installed: Vec<_> = (0..200).step_by(3).map(PageNumber).collect();
    for page in &installed {
        heap.install_zero(*page);
    }
    // Newly installed pages count as referenced, so the first sweep selects none.
    let first = heap.eviction_candidates(10);
    assert_eq!(first, installed[..10]);
    let used = [PageNumber(0), PageNumber(99), PageNumber(198)];
    for page in used {
        heap.read::<u8>(page.offset()).unwrap();
    }
    heap.finish();
    let mut unused = heap.eviction_candidates(installed.len() - used.len());
    unused.sort_unstable();
    assert!(used.iter().all(|page| !unused.contains(page)));
    unused.extend(used);
    unused.sort_unstable();
    assert_eq!(unused, installed);
}

#[test]
fn reference_stays_valid_when_another_page_is_installed() {
    let heap = heap();
    let before = heap.read::<u64>(8).unwrap();
    assert_eq!(heap.read::<u8>(3 * 4096), Err(MISSING));
    heap.install(PageNumber(3), &[9; PAGE_BYTES]);
    assert_eq!((heap.read::<u8>(3 * 4096), before), (Ok(&9), &0));
}

#[test]
fn invalid_offsets_are_rejected() {
    let heap = heap();
    for offset in [4 * 4096, 4 * 4096 - 7, u64::MAX, u64::MAX - 7] {
        let result = heap.read::<u64>(offset);
        assert_eq!(result, Err(AccessError::OutOfBounds { offset, length: 8 }));
    }
    let (offset, align) = (2, 4);
    let result = heap.read::<u32>(offset);
    assert_eq!(result, Err(AccessError::Misaligned { offset, align }));
    let (offset, length) = (8, u64::MAX);
    let result = heap.read_slice::<u64>(offset, usize::MAX);
    assert_eq!(result, Err(AccessError::OutOfBounds { offset, length }));
    assert!(heap.is_idle());
}

#[test]
fn empty_slices_touch_nothing() {
    let mut heap = heap();
    assert_eq!(heap.read_slice::<u64>(4 * 4096, 0), Ok(&[][..]));
    assert_eq!(heap.open_slice::<u64>(3 * 4096, 0), Ok(&mut [][..]));
    assert_eq!(heap.overwrite(0, &[]), Ok(()));
    assert!(heap.is_idle());
}

#[test]
fn values_opened_together_must_be_disjoint() {
    let mut heap = heap();
    let [a, b] = heap.open_many::<u32, 2>([8, 4]).unwrap();
    (*a, *b) = (1, 2);
    assert_eq!(heap.read::<[u32; 2]>(4), Ok(&[2, 1]));
    let (first, second) = (8, 11);
    let overlap = heap.open_many::<[u8; 4], 3>([0, first, second]);
    assert_eq!(overlap, Err(AccessError::Overlap { first, second }));
}

#[test]
fn open_without_change_yields_empty_write_set() {
    let mut heap = heap();
    *heap.open::<u64>(0).unwrap() = 5;
    *heap.open::<u64>(0).unwrap() = 0;
    assert!(heap.has_writes());
    assert!(heap.write_set().is_empty());
}

#[test]
fn only_short_gaps_in_read_cache_lines_are_filled() {
    let mut heap = heap();
    let line = heap.open::<[u8; 64]>(0).unwrap();
    for at in [0, 5, 15] {
        line[at] = 1;
    }
    heap.overwrite(4096, &[2]).unwrap();
    heap.overwrite(4096 + 2, &[2]).unwrap();
    // These two writes must stay separate extents, because the gap between them reaches into a
    // cache line that was only written blindly.
    heap.open::<[u8; 64]>(2 * 4096).unwrap()[62] = 3;
    heap.overwrite(2 * 4096 + 65, &[3]).unwrap();
    assert_eq!(
        extents_of(&heap.write_set()),
        [
            (0, 0, vec![1, 0, 0, 0, 0, 1]),
            (0, 15, vec![1]),
            (1, 0, vec![2]),
            (1, 2, vec![2]),
            (2, 62, vec![3]),
            (2, 65, vec![3]),
        ]
    );
}

#[test]
fn evicted_page_is_zeroed() {
    for mut heap in both_backends(1 << 20) {
        for page in [0, 1, 70] {
            heap.install(PageNumber(page), &[5; PAGE_BYTES]);
        }
        heap.evict(PageNumber(1));
        heap.evict(PageNumber(2));
        assert!(heap.present_pages().eq([0, 70].map(PageNumber)));
        heap.evict_range(PageRange::new(PageNumber(0), 256));
        assert_eq!(heap.present_count(), 0);
        for page in [0, 1, 70] {
            heap.install_zero(PageNumber(page));
            assert_eq!(heap.page_bytes(PageNumber(page)), Some(&[0; PAGE_BYTES]));
        }
    }
}

#[test]
fn precondition_violations_panic_with_message() {
    let page = PageNumber(0);
    assert_panics("is present", || heap().install(page, &[0; PAGE_BYTES]));
    assert_panics("out of bounds", || heap().install_zero(PageNumber(4)));
    assert_panics("must be present", || heap().write(PageNumber(3), 0, &[1]));
    assert_panics("overrun page", || heap().write(page, 4095, &[1, 2]));
    // Remote writes and evictions are forbidden during a transaction.
    let in_transaction = || {
        let heap = heap();
        heap.read::<u8>(0).unwrap();
        heap
    };
    let page = PageNumber(1);
    assert_panics("in progress", || in_transaction().write(page, 0, &[1]));
    assert_panics("in progress", || in_transaction().evict(page));
}

#[test]
fn slices_coexist_unless_they_conflict() {
    let mut heap = heap();
    let slices = HeapSlices::new(&mut heap);
    {
        let mut first = slices.slice_mut::<u64>(0, 4).unwrap();
        let mut second = slices.slice_mut::<u64>(32, 4).unwrap();
        let adjacent = slices.slice::<u64>(64, 600).unwrap();
        first.fill(1);
        second.copy_from_slice(&[adjacent[0], 7, 7, 7]);
        assert_already_borrowed(slices.slice::<u8>(0, 1));
        assert_already_borrowed(slices.overwrite(63, &[1]));
        assert!(slices.slice::<u64>(4096, 512).is_ok());
    }
    slices.overwrite(4096, &[3]).unwrap();
    assert_eq!(slices.slice::<u64>(0, 6).unwrap()[..], [1, 1, 1, 1, 0, 7]);
    drop(slices);
    let expected = [
        (0, 0, [1_u64; 4].map(u64::to_le_bytes).concat()),
        (0, 40, [7_u64; 3].map(u64::to_le_bytes).concat()),
        (1, 0, vec![3]),
    ];
    let extents: Vec<_> = extents_of(&heap.write_set());
    let changed = |extents: &[(u32, u16, Vec<u8>)]| {
        let bytes = extents.iter().flat_map(|(page, offset, bytes)| {
            let offsets = (*offset..).zip(bytes);
            let nonzero = offsets.filter(|(_, byte)| **byte != 0);
            nonzero.map(|it| (*page, it.0, *it.1))
        });
        bytes.collect::<Vec<_>>()
    };
    assert_eq!(changed(&extents), changed(&expected));
    heap.rollback();
    assert_eq!(heap.read::<[u64; 8]>(0), Ok(&[0; 8]));
}

#[test]
fn missing_or_out_of_bounds_range_cannot_be_borrowed() {
    let mut heap = heap();
    let slices = HeapSlices::new(&mut heap);
    let page = PageNumber(3);
    for _ in 0..2 {
        // A failed request must not leave its range borrowed.
        let missing = slices.slice_mut::<u8>(3 * 4096 - 1, 2).map(drop);
        assert_eq!(missing, Err(AccessError::Missing { page }));
    }
    let result = slices.slice::<u64>(u64::MAX - 7, 4);
    assert!(matches!(result, Err(AccessError::OutOfBounds { .. })));
    slices.install_zero(page);
    assert_eq!(slices.slice::<u8>(3 * 4096 - 1, 2).unwrap()[..], [0, 0]);
}

#[test]
fn take_writes_undoes_writes_and_keeps_read_set() {
    let mut heap = heap();
    heap.write(PageNumber(0), 0, &[1; 64]);
    *heap.open::<[u8; 8]>(0).unwrap() = [1, 2, 1, 2, 1, 1, 1, 1];
    heap.overwrite(PAGE_BYTES as u64, &[3; 2]).unwrap();
    assert_eq!(heap.read::<u8>(2 * PAGE_BYTES as u64), Ok(&0));
    let reads = heap.read_set();
    let writes = heap.take_writes();
    // `take_writes` returns exactly the changed bytes. Unlike `write_set`, it does not merge bytes
    // 1 and 3 into one extent.
    let expected = [(0, 1, vec![2]), (0, 3, vec![2]), (1, 0, vec![3; 2])];
    assert_eq!(extents_of(&writes), expected);
    assert!(!heap.has_writes() && heap.write_set().is_empty());
    assert_eq!(heap.read_set(), reads);
    assert_eq!(heap.read::<[u8; 8]>(0), Ok(&[1; 8]));
    *heap.open::<u8>(9).unwrap() = 7;
    assert_eq!(extents_of(&heap.write_set()), [(0, 9, vec![7])]);
    heap.rollback();
    assert!(heap.is_idle());
}

proptest::proptest! {
    /// Each step opens a range, changes one byte of it, and ends in one of several ways.
    #[test]
    #[cfg_attr(miri, ignore = "slow")]
    fn reused_before_images_restore_the_committed_state(
        steps in proptest::collection::vec((0..6_usize, 1..5_usize, 0..9000_usize, 0..8_u8), 1..60),
    ) {
        const HALF: usize = PAGE_BYTES / 2;
        let (mut heap, mut committed) = (heap(), [[0; PAGE_BYTES]; 3]);
        for (value, (start, halves, at, end)) in (1..).zip(steps) {
            let range = start * HALF..(start + halves).min(6) * HALF;
            let opened = heap.open_slice::<u8>(range.start as u64, range.len()).unwrap();
            opened[at % range.len()] = value;
            let writes = heap.coarse_write_set();
            let page = PageNumber(at as u32 % 3);
            match end {
                0..=3 => heap.finish_retained(&writes),
                4 => heap.finish(),
                _ => heap.rollback(),
            }
            for section in writes.sections().filter(|_| end <= 4) {
                section.apply(&mut committed[section.page().0 as usize]);
            }
            if end == 6 {
                heap.write(page, at % PAGE_BYTES, &[value]);
                committed[page.0 as usize][at % PAGE_BYTES] = value;
            } else if end == 7 {
                heap.evict(page);
                committed[page.0 as usize] = [value; PAGE_BYTES];
                heap.install(page, &[value; PAGE_BYTES]);
            }
            for (page, bytes) in (0..).zip(&committed) {
                assert!(heap.page_bytes(PageNumber(page)) == Some(bytes), "page {page}");
            }
        }
    }
}
