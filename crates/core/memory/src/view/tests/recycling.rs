//! Tests of the reuse of a view's memory in the next membership epoch.

use super::*;

fn range(first: u32, count: u32) -> PageRange {
    PageRange::new(PageNumber(first), count)
}

fn retained_values(view: &View) -> Vec<(u32, u8)> {
    let pages = view.copy_retained(range(0, PAGES as u32));
    let pages = pages.iter().flat_map(|it| it.iter());
    pages
        .map(|(page, bytes)| (page.0, bytes.unwrap()[9]))
        .collect()
}

#[test]
fn only_unchanged_read_only_pages_are_retained_until_they_are_filled() {
    for mut old in views(BYTES) {
        for page in 0..6 {
            fill_page(
                &mut old,
                page,
                Some(&[page as u8; PAGE_BYTES]),
                Access::Read,
            );
        }
        set_page(&mut old, 2, Access::Write);
        let mut view = old.recycle(&[range(1, 4)]).unwrap();
        assert!((0..6).all(|page| view.access(PageNumber(page)) == Access::None));
        assert_eq!(retained_values(&view), [(1, 1), (3, 3), (4, 4)]);

        view.fill(PageNumber(3), None);
        view.release_stale(u32::MAX);
        assert_eq!(retained_values(&view), [(1, 1), (4, 4)]);
        view.forget_retained();
        assert!(retained_values(&view).is_empty() && view.has_leftovers());
        view.release_stale(u32::MAX);
        assert!(!view.has_leftovers());
    }
}

#[test]
fn a_recycled_view_never_shows_its_former_contents() {
    for mut old in views(BYTES) {
        fill_page(&mut old, 0, Some(&[1; PAGE_BYTES]), Access::Read);
        old.abandon().unwrap();
        // A worker of a failed team writes to a filled page and to one that was never filled.
        store(&old, 0, &[7; 2 * PAGE_BYTES]);
        let mut view = old.recycle(&[range(0, 2)]).unwrap();
        assert_eq!(retained_values(&view), []);

        view.fill_and_map(range(0, 3), &[], Access::Write).unwrap();
        let handle = view.handle();
        let bytes = handle.slice::<u8>(0, 3 * PAGE_BYTES).unwrap();
        assert!(bytes.iter().all(|byte| *byte == 0));
    }
}

#[test]
#[cfg_attr(miri, ignore = "needs too much memory")]
fn stale_pages_are_released_as_other_pages_are_allocated() {
    for mut old in views(1024 * PAGE_BYTES as u64) {
        old.fill_and_map(range(0, 512), &[], Access::Write).unwrap();
        let mut view = old.recycle(&[]).unwrap();
        view.fill_and_map(range(0, 256), &[], Access::Write)
            .unwrap();
        assert!(view.has_leftovers());
        view.fill_and_map(range(512, 256), &[], Access::Write)
            .unwrap();
        assert!(!view.has_leftovers());
    }
}

#[test]
fn memory_that_a_handle_can_reach_is_not_recycled() {
    for mut old in views(BYTES) {
        let _handle = old.handle();
        assert!(old.recycle(&[]).is_none());
    }
}
