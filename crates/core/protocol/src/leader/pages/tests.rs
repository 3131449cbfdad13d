//! Tests of the page table: conflict detection, undo data and lazy replay.

use std::convert::Infallible;

use plurix_wire::Durability;
use plurix_wire::message::PageCacheLines;
use proptest::prelude::*;

use super::*;
use crate::leader::sequencer::OwnCommits;

fn table(recent: usize) -> PageTable {
    PageTable::in_memory(1 << 20, recent)
}

fn write(page: u32, offset: usize, bytes: &[u8]) -> WriteSet {
    WriteSet::single(PageNumber(page), offset, bytes)
}

/// Applies commit `number`, which writes one byte at `offset` of `page`.
fn commit(pages: &mut PageTable, number: u64, page: u32, offset: usize) {
    let writes = write(page, offset, b"a");
    pages.apply(CommitNumber(number), &writes, &mut Vec::new());
}

/// Returns those of the cache lines `lines` that a commit after `snapshot` may have written.
fn conflict(pages: &PageTable, page: u32, lines: u64, snapshot: u64, own: &OwnCommits) -> u64 {
    let reads = [PageCacheLines::new(PageNumber(page), CacheLineMask(lines))];
    let found = pages.conflict(&reads, CommitNumber(snapshot), own);
    found.map_or(0, |found| found.cache_lines.0)
}

#[test]
fn only_cache_lines_written_after_snapshot_conflict() {
    let mut pages = table(4);
    commit(&mut pages, 1, 1, 0);
    commit(&mut pages, 2, 1, 64);
    for (page, lines, snapshot, expected) in [
        (1, 0b01, 1, 0),
        (1, 0b11, 1, 0b10),
        (1, 0b11, 2, 0),
        (2, 0b11, 0, 0),
    ] {
        let found = conflict(&pages, page, lines, snapshot, &OwnCommits::default());
        assert_eq!(found, expected, "{lines:b} of {page} since {snapshot}");
    }
}

#[test]
fn untracked_page_conflicts_conservatively() {
    let mut pages = table(1);
    commit(&mut pages, 1, 1, 0);
    commit(&mut pages, 2, 2, 0);
    let conflicts = |pages: &PageTable, lines, snapshot| {
        conflict(pages, 1, lines, snapshot, &OwnCommits::default()) != 0
    };
    assert!(conflicts(&pages, 0b10, 0));
    assert!(!conflicts(&pages, 0b10, 1));
    commit(&mut pages, 3, 1, 64);
    assert!(conflicts(&pages, 0b01, 0));
    assert!(!conflicts(&pages, 0b01, 2));
}

#[test]
fn own_commit_does_not_hide_possible_foreign_write() {
    let mut pages = table(1);
    let mut own_commits = OwnCommits::default();
    own_commits.push(CommitNumber(2), 8);
    commit(&mut pages, 1, 1, 0);
    commit(&mut pages, 2, 1, 64);
    assert_eq!(conflict(&pages, 1, 0b10, 0, &own_commits), 0);
    assert_ne!(conflict(&pages, 1, 0b11, 0, &own_commits), 0);
    // Page 1 is evicted from tracking, so its cache lines can no longer be attributed to commit 2.
    commit(&mut pages, 3, 2, 0);
    commit(&mut pages, 4, 1, 128);
    assert_ne!(conflict(&pages, 1, 0b10, 0, &own_commits), 0);
}

#[test]
fn undo_holds_previous_version_and_bytes() {
    let mut pages = table(4);
    pages.apply(CommitNumber(7), &write(1, 10, b"old"), &mut Vec::new());
    let mut undo = Vec::new();
    pages.apply(CommitNumber(8), &write(1, 11, b"ew"), &mut undo);
    assert_eq!(undo, [&7u64.to_le_bytes()[..], b"ld"].concat());
    assert_eq!(&pages.contents(PageNumber(1)).unwrap()[10..13], b"oew");
}

const PAGES: u32 = 8;

/// Returns the checkpoint's version of `page`, in which every byte equals the page number.
fn numbered_page(page: PageNumber) -> Arc<PageBytes> {
    Arc::new([page.0 as u8; PAGE_BYTES])
}

fn table_from_checkpoint(redo_bytes_max: usize) -> PageTable {
    let settings = Settings {
        redo_bytes_max,
        ..Settings::new(1 << 20, Durability::Memory)
    };
    let mut pages = PageTable::new(&settings);
    let stored = (0..PAGES / 2).map(PageNumber);
    assert!(pages.start_from(CommitNumber(0), stored));
    pages
}

fn replay(pages: &mut PageTable, number: u64, writes: &WriteSet) {
    let read = |page| Ok::<_, Infallible>(numbered_page(page));
    let replayed = pages.replay(CommitNumber(number), writes, read);
    replayed.expect("reading the checkpoint cannot fail");
}

/// Completes all pending loads.
fn load(pages: &mut PageTable) {
    while let Some(page) = pages.next_load() {
        pages.on_loaded(page, numbered_page(page));
    }
}

/// Completes the pending loads, and returns the only page that the checkpoint then collects.
fn load_and_collect(pages: &mut PageTable) -> Arc<PageBytes> {
    load(pages);
    let (mut collected, is_last) = pages.collect(10);
    assert!(is_last);
    collected.remove(0).1
}

fn bytes(pages: &PageTable) -> Vec<Option<Arc<PageBytes>>> {
    let contents = |page| pages.contents_with(PageNumber(page), numbered_page);
    (0..PAGES).map(contents).collect()
}

/// A write to a page, or an access that loads it.
#[derive(Debug, Clone)]
enum Op {
    Write(u32, usize, Vec<u8>),
    Touch(u32),
}

fn op() -> impl Strategy<Value = Op> {
    let page = 0..PAGES;
    prop_oneof![
        4 => (page.clone(), 0..PAGE_BYTES - 40, prop::collection::vec(any::<u8>(), 1..40))
            .prop_map(|(page, at, bytes)| Op::Write(page, at, bytes)),
        1 => page.prop_map(Op::Touch),
    ]
}

proptest! {
    #[test]
    fn lazy_replay_matches_eager_replay(
        replayed in prop::collection::vec(op(), 0..40),
        later in prop::collection::vec(op(), 0..10),
        redo_capacity in prop_oneof![0..2000_usize, Just(1 << 20)],
    ) {
        let (mut lazy, mut eager) = (table_from_checkpoint(redo_capacity), table_from_checkpoint(0));
        let replays = replayed.len();
        for (at, op) in replayed.into_iter().chain(later).enumerate() {
            let number = CommitNumber(at as u64 + 1);
            for pages in [&mut lazy, &mut eager] {
                match &op {
                    Op::Touch(page) => {
                        pages.load([PageNumber(*page)], Waiter::Prefetch);
                        load(pages);
                        pages.touch(PageNumber(*page));
                    }
                    Op::Write(page, offset, bytes) => {
                        let writes = write(*page, *offset, bytes);
                        if at < replays {
                            replay(pages, number.0, &writes);
                        } else {
                            pages.load([PageNumber(*page)], Waiter::Prefetch);
                            load(pages);
                            pages.apply(number, &writes, &mut Vec::new());
                        }
                    }
                }
            }
            prop_assert_eq!(bytes(&lazy), bytes(&eager));
            prop_assert_eq!(lazy.written(), eager.written());
            prop_assert_eq!(lazy.checkpoint.dirty_count(), eager.checkpoint.dirty_count());
        }
    }
}

#[test]
fn replay_loads_page_when_redo_buffer_is_full() {
    let mut pages = table_from_checkpoint(40);
    let writes = write(7, 100, b"7");
    for number in 1..=4 {
        replay(&mut pages, number, &writes);
        assert_eq!(pages.resident(), 0);
    }
    replay(&mut pages, 5, &writes);
    assert_eq!(pages.resident(), 1);
}

#[test]
fn checkpoint_clears_deferred_writes() {
    let mut pages = table_from_checkpoint(1 << 20);
    replay(&mut pages, 1, &write(1, 0, b"one"));
    assert_eq!(pages.checkpoint.freeze(true), 1);
    assert_eq!(pages.collect(10), (Vec::new(), false));
    assert_eq!(&load_and_collect(&mut pages)[..4], b"one\x01");
    assert_eq!(pages.resident(), 0);
    pages.on_checkpoint_stored(CommitNumber(1));
    assert!(pages.entry(PageNumber(1)).frame.is_untouched());
}

#[test]
fn page_replaced_during_load_is_collected_with_old_contents() {
    for is_load_pending in [true, false] {
        let mut pages = table_from_checkpoint(1 << 20);
        replay(&mut pages, 1, &write(1, 0, b"one"));
        assert_eq!(pages.checkpoint.freeze(true), 1);
        if is_load_pending {
            pages.load([PageNumber(1)], Waiter::Token);
        }
        pages.replace(CommitNumber(2), PageNumber(1), Arc::new([2; PAGE_BYTES]));
        assert_eq!(pages.collect(10), (Vec::new(), false));
        assert_eq!(&load_and_collect(&mut pages)[..4], b"one\x01");
        assert_eq!(pages.contents(PageNumber(1)).unwrap()[0], 2);
    }
}

#[test]
fn page_replaced_before_checkpoint_is_collected_with_new_contents() {
    let mut pages = table_from_checkpoint(1 << 20);
    pages.load([PageNumber(1)], Waiter::Token);
    pages.replace(CommitNumber(2), PageNumber(1), Arc::new([2; PAGE_BYTES]));
    assert_eq!(pages.checkpoint.freeze(true), 1);
    assert_eq!(load_and_collect(&mut pages)[0], 2);
}

#[test]
fn deferred_writes_are_retained_while_load_is_pending() {
    let mut pages = table_from_checkpoint(1 << 20);
    replay(&mut pages, 1, &write(1, 0, b"one"));
    pages.load([PageNumber(1)], Waiter::Token);
    // Complete a checkpoint that is built from the log, while the load of page 1 is still pending.
    pages.checkpoint.freeze(false);
    pages.on_checkpoint_stored(CommitNumber(1));
    load(&mut pages);
    assert_eq!(&pages.contents(PageNumber(1)).unwrap()[..4], b"one\x01");
}
