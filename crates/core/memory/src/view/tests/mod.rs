//! Unit tests for views, run with every available protection mechanism. Tests that need page faults
//! are in [`faults`], and tests that kill the process are in [`subprocess`].

mod borrows;
#[cfg(all(target_os = "linux", not(miri)))]
mod faults;
#[cfg(all(target_os = "linux", not(miri)))]
mod races;
mod recycling;
#[cfg(all(target_os = "linux", not(miri)))]
mod subprocess;

use plurix_wire::{Diffs, DiffsBuilder};

use super::*;
use crate::borrows::Exclusive;
use crate::testing::assert_panics;

const PAGES: u64 = 64;
/// Size of the views in most tests.
const BYTES: u64 = PAGES * PAGE_BYTES as u64;

/// Returns one view for each available mechanism.
fn views(bytes: u64) -> Vec<View> {
    let mut views = native_views(bytes);
    views.push(emulated(bytes));
    views
}

/// Returns one view for each available hardware mechanism, and reports the others as skipped.
fn native_views(bytes: u64) -> Vec<View> {
    if cfg!(any(not(target_os = "linux"), miri)) {
        return Vec::new();
    }
    let mechanisms = [Mechanism::Userfault, Mechanism::Mprotect];
    let views = mechanisms.into_iter().filter_map(|mechanism| {
        let view = View::reserve(bytes, Some(mechanism));
        let report_skip = |error: &Error| {
            let reason = std::error::Error::source(error).map(ToString::to_string);
            let reason = format!("{mechanism} is unavailable: {}", reason.unwrap_or_default());
            plurix_skip::skip("page-faults", reason);
        };
        view.inspect_err(report_skip).ok()
    });
    views.collect()
}

fn emulated(bytes: u64) -> View {
    View::reserve(bytes, Some(Mechanism::Emulated)).unwrap()
}

fn set_page(view: &mut View, page: u32, access: Access) {
    view.set_access(PageNumber(page).into(), access).unwrap();
}

/// Fills a page and sets its access level.
fn fill_page(view: &mut View, page: u32, bytes: Option<&PageBytes>, access: Access) {
    view.fill(PageNumber(page), bytes);
    set_page(view, page, access);
}

fn diff_of(view: &mut View, page: u32) -> Diffs {
    let mut builder = DiffsBuilder::new();
    view.diff(PageNumber(page), &mut builder);
    builder.finish()
}

fn page_of(view: &View, page: u32) -> PageBytes {
    let mut bytes = [0xee; PAGE_BYTES];
    view.read_page(PageNumber(page), &mut bytes);
    bytes
}

/// Returns whether every byte of pages 3 to 18 equals its page number in the application mapping.
fn is_numbered(view: &View) -> bool {
    let handle = view.handle();
    let slice = handle.slice::<u8>(3 * 4096, 16 * 4096).unwrap();
    let mut bytes = slice.iter().enumerate();
    bytes.all(|(at, byte)| usize::from(*byte) == 3 + at / 4096)
}

/// Writes `bytes` through the application mapping.
fn store(view: &View, offset: u64, bytes: &[u8]) {
    let handle = view.handle();
    let mut slice = handle.slice_mut::<u8>(offset, bytes.len()).unwrap();
    slice.copy_from_slice(bytes);
}

#[test]
fn view_and_handle_are_send_and_sync() {
    fn send<T: Send>() {}
    fn sync<T: Sync>() {}
    send::<View>();
    sync::<View>();
    send::<ViewHandle>();
    sync::<ViewHandle>();
    send::<Exclusive<'_, u64>>();
}

#[test]
fn new_view_is_page_rounded_and_inaccessible() {
    for bytes in [0, 1, 4096] {
        for view in views(bytes) {
            assert_eq!(view.len(), 4096);
            assert_eq!(view.access(PageNumber(0)), Access::None);
        }
    }
}

#[test]
#[cfg_attr(miri, ignore = "needs too much address space")]
fn terabyte_view_is_allocated_lazily() {
    for mut view in native_views(1 << 40) {
        let last = (view.len() / 4096 - 1) as u32;
        fill_page(&mut view, last, Some(&[7; PAGE_BYTES]), Access::Read);
        let handle = view.handle();
        let slice = handle.slice::<u64>(view.len() - 8, 1).unwrap();
        assert_eq!(slice[0], 0x0707_0707_0707_0707);
        drop(slice);
        view.abandon().unwrap();
    }
}

#[test]
fn best_mechanism_is_selected_by_default() {
    let view = View::reserve(1, None).unwrap();
    let works = |mechanism| View::reserve(1, Some(mechanism)).is_ok();
    let best = [Mechanism::Userfault, Mechanism::Mprotect];
    let best = best.into_iter().find(|&mechanism| works(mechanism));
    assert_eq!(view.mechanism(), best.unwrap_or(Mechanism::Emulated));
}

#[test]
fn warm_cache_leaves_page_unchanged() {
    for mut view in views(BYTES) {
        // Page 0 was never allocated, and page 1 has old contents.
        fill_page(&mut view, 1, Some(&[7; PAGE_BYTES]), Access::Read);
        set_page(&mut view, 1, Access::None);
        for (page, before) in [(0, 0), (1, 7)] {
            view.warm_cache(PageNumber(page));
            assert_eq!(view.access(PageNumber(page)), Access::None);
            assert_eq!(page_of(&view, page), [before; PAGE_BYTES]);
            fill_page(&mut view, page, Some(&[9; PAGE_BYTES]), Access::Read);
            assert_eq!(page_of(&view, page), [9; PAGE_BYTES]);
        }
    }
}

#[test]
fn scattered_pages_are_write_protected_in_one_call() {
    for mut view in views(BYTES) {
        let range = PageRange::new(PageNumber(3), 16);
        for page in range.pages() {
            let access = [Access::Write, Access::Read, Access::Read][page.0 as usize % 3];
            fill_page(&mut view, page.0, Some(&[page.0 as u8; PAGE_BYTES]), access);
        }
        let before = view.system_calls();
        view.set_access(range, Access::Read).unwrap();
        assert!(view.system_calls() - before <= 1, "{}", view.mechanism());
        assert!(range.pages().all(|page| view.access(page) == Access::Read));
        // Repeat the downgrade to read access, now with an inaccessible page in the range.
        set_page(&mut view, 3, Access::Write);
        set_page(&mut view, 5, Access::Write);
        set_page(&mut view, 4, Access::None);
        set_page(&mut view, 3, Access::Read);
        view.set_access(PageRange::new(PageNumber(3), 3), Access::Read)
            .unwrap();
        assert!(is_numbered(&view));
    }
}

#[test]
fn store_on_behalf_of_application_appears_in_diff() {
    for mut view in views(BYTES) {
        let page = PageNumber(3);
        view.fill(page, Some(&[7; PAGE_BYTES]));
        view.create_twin(page);
        let mut expected = [7; PAGE_BYTES];
        for bytes in [1..2, 60..200, 4090..PAGE_BYTES] {
            view.store(page, bytes.start, &[9; PAGE_BYTES][bytes.clone()]);
            expected[bytes].fill(9);
        }
        assert_eq!(page_of(&view, 3), expected);
        let mut elsewhere = [7; PAGE_BYTES];
        let diffs = diff_of(&mut view, 3);
        diffs.pages().for_each(|diff| diff.apply(&mut elsewhere));
        assert_eq!(elsewhere, expected);
        view.drop_twins();
        assert!(!view.has_twin(page));
    }
}

#[test]
fn set_access_changes_whole_range() {
    for mut view in views(BYTES) {
        let range = PageRange::new(PageNumber(3), 16);
        range
            .pages()
            .for_each(|page| view.fill(page, Some(&[page.0 as u8; PAGE_BYTES])));
        let (read, write) = (Access::Read, Access::Write);
        for access in [read, write, read, Access::None, write] {
            let before = view.system_calls();
            view.set_access(range, access).unwrap();
            view.set_access(range, access).unwrap();
            assert!(view.system_calls() - before <= 2, "{}", view.mechanism());
            assert!(range.pages().all(|page| view.access(page) == access));
        }
        assert_eq!(view.access(PageNumber(2)), Access::None);
        assert_eq!(view.access(PageNumber(19)), Access::None);
        assert!(is_numbered(&view));
    }
}

#[test]
fn set_access_makes_mixed_range_uniform() {
    for mut view in views(BYTES) {
        for access in [Access::None, Access::Read, Access::Write] {
            for page in 0..12 {
                let mixed = [Access::Read, Access::None, Access::Write, Access::Write];
                let mixed = mixed[page as usize % 4];
                set_page(&mut view, page, mixed);
            }
            let range = PageRange::new(PageNumber(1), 10);
            view.set_access(range, access).unwrap();
            assert!(range.pages().all(|page| view.access(page) == access));
            assert_eq!(view.access(PageNumber(0)), Access::Read);
            assert_eq!(view.access(PageNumber(11)), Access::Write);
        }
    }
}

#[test]
fn contents_survive_while_page_is_inaccessible() {
    for mut view in views(BYTES) {
        fill_page(&mut view, 2, Some(&[1; PAGE_BYTES]), Access::Write);
        store(&view, 2 * 4096 + 5, &[9, 9]);
        for access in [Access::Read, Access::None] {
            set_page(&mut view, 2, access);
            assert_eq!(page_of(&view, 2)[4..8], [1, 9, 9, 1]);
        }
        fill_page(&mut view, 2, None, Access::Read);
        assert_eq!(page_of(&view, 2), [0; PAGE_BYTES]);
    }
}

#[test]
fn fill_and_map_handles_allocated_and_unallocated_pages() {
    let range = PageRange::new(PageNumber(2), 8);
    for round in 0..12 {
        for mut view in views(BYTES) {
            // One page has old contents, and page 7 is allocated by mapping it without a fill.
            view.fill(PageNumber(2 + round as u32 % 8), Some(&[99; PAGE_BYTES]));
            set_page(&mut view, 7, Access::Read);
            set_page(&mut view, 7, Access::None);
            let access = [Access::Read, Access::Write, Access::None][round % 3];
            let bytes: Vec<u8> = range
                .pages()
                .flat_map(|page| [page.0 as u8 + round as u8; PAGE_BYTES])
                .take(if round % 4 == 0 { 0 } else { usize::MAX })
                .collect();
            view.fill_and_map(range, &bytes, access).unwrap();
            for (at, page) in range.pages().enumerate() {
                assert_eq!(view.access(page), access);
                let expected = bytes.chunks(PAGE_BYTES).nth(at);
                assert_eq!(page_of(&view, page.0)[..], *expected.unwrap_or(&[0; 4096]));
            }
            if access > Access::None {
                let handle = view.handle();
                let slice = handle.slice::<u8>(2 * 4096, 8 * 4096).unwrap();
                let mut expected = bytes.clone();
                expected.resize(8 * 4096, 0);
                assert!(slice[..] == expected, "{}", view.mechanism());
            }
            if access == Access::Write {
                store(&view, 5 * 4096 + 7, &[1, 2]);
                assert_eq!(page_of(&view, 5)[7..9], [1, 2]);
            }
        }
    }
}

#[test]
fn unallocated_pages_are_filled_and_mapped_in_one_call() {
    for mut view in views(BYTES) {
        for (first, bytes) in [(0, Vec::new()), (16, vec![5; 16 * PAGE_BYTES])] {
            let before = view.system_calls();
            let range = PageRange::new(PageNumber(first), 16);
            view.fill_and_map(range, &bytes, Access::Write).unwrap();
            assert!(view.system_calls() - before <= 1, "{}", view.mechanism());
        }
    }
}

#[test]
fn diffs_from_two_stations_merge_in_one_page() {
    for (mut home, mut other) in views(BYTES).into_iter().zip(views(BYTES)) {
        for view in [&mut home, &mut other] {
            fill_page(view, 4, Some(&[1; PAGE_BYTES]), Access::Read);
            view.create_twin(PageNumber(4));
            set_page(view, 4, Access::Write);
        }
        // Write different bytes of one word, and a whole cache line.
        store(&home, 4 * 4096 + 8, &[2]);
        store(&other, 4 * 4096 + 9, &[3, 4]);
        store(&other, 4 * 4096 + 4032, &[5; 64]);

        set_page(&mut other, 4, Access::Read);
        let remote_diff = diff_of(&mut other, 4);
        other.drop_twin(PageNumber(4));
        assert!(!other.has_twin(PageNumber(4)));
        home.apply(&remote_diff.pages().next().unwrap());

        set_page(&mut home, 4, Access::Read);
        let home_diff = diff_of(&mut home, 4);
        let changed: usize = home_diff.pages().map(|page| page.changed_bytes()).sum();
        assert_eq!(changed, 1, "remote changes must not appear in a local diff");
        other.apply(&home_diff.pages().next().unwrap());

        let mut expected = [1; PAGE_BYTES];
        expected[8..11].copy_from_slice(&[2, 3, 4]);
        expected[4032..].fill(5);
        assert!(page_of(&home, 4) == expected && page_of(&other, 4) == expected);
    }
}

#[test]
fn unchanged_page_has_empty_diff() {
    for mut view in views(BYTES) {
        fill_page(&mut view, 0, Some(&[1; PAGE_BYTES]), Access::Read);
        for _ in 0..3 {
            view.create_twin(PageNumber(0));
            assert!(diff_of(&mut view, 0).is_empty());
            view.drop_twin(PageNumber(0));
        }
    }
}

#[test]
fn pooled_buffers_are_not_reused_while_referenced() {
    for mut view in views(BYTES) {
        let mut retained = Vec::new();
        for round in 0..20 {
            let range = PageRange::new(PageNumber(round % 5), 1 + 7 * (u32::from(round as u8) % 9));
            let bytes = vec![round as u8; range.count as usize * PAGE_BYTES];
            view.fill_and_map(range, &bytes, Access::Read).unwrap();
            let copy = view.copy_range(range);
            assert_eq!(copy, bytes);
            retained.extend((round % 2 == 0).then_some((copy, bytes)));
            view.set_access(range, Access::None).unwrap();
        }
        assert!(retained.iter().all(|(copy, bytes)| copy == bytes));
        // Copies may outlive the view.
        drop(view);
        assert!(retained.iter().all(|(copy, bytes)| copy == bytes));
    }
}

#[test]
fn abandoned_view_is_fully_accessible() {
    for mut view in views(BYTES) {
        fill_page(&mut view, 1, Some(&[1; PAGE_BYTES]), Access::Read);
        view.abandon().unwrap();
        view.abandon().unwrap();
        assert!(view.is_abandoned() && view.handle().is_abandoned());
        store(&view, 4096, &[7]);
        store(&view, 9 * 4096, &[8]);
        set_page(&mut view, 1, Access::None);
        assert_eq!(view.access(PageNumber(1)), Access::Write);
        let handle = view.handle();
        drop(view);
        assert_eq!(handle.slice::<u8>(4096, 2).unwrap()[..], [7, 1]);
        assert_eq!(handle.slice::<u8>(9 * 4096, 1).unwrap()[..], [8]);
    }
}

#[test]
fn precondition_violations_panic_with_message() {
    let (page, range) = (PageNumber(0), PageRange::new(PageNumber(0), 2));
    let [mut readable, mut twin] = [4096; 2].map(emulated);
    fill_page(&mut readable, 0, None, Access::Read);
    assert_panics("is accessible", || readable.fill(page, None));
    twin.create_twin(page);
    assert_panics("has a twin", || twin.fill(page, None));
    twin.set_access(page.into(), Access::Write).unwrap();
    assert_panics("protect it first", || diff_of(&mut twin, 0));
    assert_panics("out of bounds", || readable.set_access(range, Access::Read));
    let mut large = emulated(BYTES);
    let one_page = [0; PAGE_BYTES];
    assert_panics("data length", || {
        large.fill_and_map(range, &one_page, Access::Read)
    });
}
