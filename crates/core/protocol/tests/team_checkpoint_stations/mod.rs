//! Team checkpoints on the stations. The collected pages must equal the memory at the barrier,
//! regardless of later writes and of how slowly they are collected.

mod barrier;
use std::collections::BTreeMap;

use plurix_protocol::team::{Access, Placement, Settings};
use plurix_wire::message::PageRange;
use plurix_wire::message::team_checkpoint::{CheckpointBase, SyncState};
use plurix_wire::{CommitNumber, PAGE_BYTES, PageNumber, Rank, SyncId};
use proptest::prelude::*;

use crate::harness::mock_view::weak_region;
use crate::harness::team::{Memory, Team};

const PAGES: u32 = 8;
const SIZE: usize = 3;
const PLACEMENTS: &[Placement] = &[
    Placement::FirstTouch,
    Placement::Block,
    Placement::Cyclic(2),
];
const FLAG: SyncId = SyncId(3);
const COUNTER: SyncId = SyncId(4);

fn team_of(placement: Placement, block_pages: u32, start: Option<(Memory, SyncState)>) -> Team {
    let settings = Settings {
        read_ahead: 2,
        max_in_flight: 3,
        diff_batch_bytes: 100,
        ..Settings::default()
    };
    let region = weak_region(PAGES, block_pages, placement);
    Team::new(SIZE as u16, &settings, &region, start)
}

/// Stores to the byte of `page` that belongs to `station`, unless that station is waiting at the
/// barrier.
fn store(team: &mut Team, station: usize, page: PageNumber, value: u8) {
    if !team.is_at_phase_end(station) {
        team.store(station, page, station, value);
    }
}

fn run_ops(team: &mut Team, ops: Vec<Op>) {
    for op in ops {
        match op {
            Op::Store(station, page, value) => store(team, station, PageNumber(page), value),
            Op::Deliver(choice) => drop(team.deliver(choice)),
            Op::Arrive(station) => team.end_phase(station),
            Op::Collect(station, max_pages) => team.collect(station, max_pages),
        }
    }
    while team.deliver(0) {}
    team.finish_phase();
}

#[derive(Debug, Clone)]
enum Op {
    Store(usize, u32, u8),
    Deliver(usize),
    Arrive(usize),
    Collect(usize, usize),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        4 => (0..SIZE, 0..PAGES, 1..u8::MAX).prop_map(|(station, page, value)| Op::Store(station, page, value)),
        6 => (0..8_usize).prop_map(Op::Deliver),
        2 => (0..SIZE).prop_map(Op::Arrive),
        4 => (0..SIZE, 1..3_usize).prop_map(|(station, max_pages)| Op::Collect(station, max_pages)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn checkpoint_equals_memory_at_the_barrier(
        placement in prop::sample::select(PLACEMENTS),
        block_pages in prop_oneof![Just(1_u32), Just(2), Just(4)],
        ops in proptest::collection::vec(op(), 1..200),
    ) {
        let mut team = team_of(placement, block_pages, None);
        run_ops(&mut team, ops);
        // Take one more checkpoint and collect it completely.
        team.collect_all();
        team.checkpoint_all();
        prop_assert!(team.committed > 0);

        // A new team resumes from that checkpoint.
        let checkpoint_memory = team.checkpoint_memory.clone();
        let mut next = team_of(placement, block_pages, Some((checkpoint_memory, SyncState::default())));
        for page in (0..PAGES).map(PageNumber) {
            let station = page.0 as usize % SIZE;
            next.wait_for_access(station, page, Access::Read);
            let bytes = team.barrier_memory.get(&page).map_or(0, |bytes| bytes[station]);
            prop_assert_eq!(next.stations[station].view().load(page, station), Some(bytes));
        }
        store(&mut next, 1, PageNumber(3), 77);
        next.checkpoint_all();
        store(&mut next, 2, PageNumber(3), 78);
        next.checkpoint_all();
        prop_assert_eq!(next.committed, 2);
    }

    #[test]
    fn checkpoint_needs_no_base_once_all_pages_are_loaded(
        placement in prop::sample::select(PLACEMENTS),
        block_pages in prop_oneof![Just(1_u32), Just(2), Just(4)],
        filled in 0..PAGES,
        ops in proptest::collection::vec(op(), 1..200),
    ) {
        let page = |page| (PageNumber(page), Box::new([page as u8 + 1; PAGE_BYTES]));
        let checkpoint_memory: Memory = (filled..PAGES).map(page).collect();
        let mut team = team_of(placement, block_pages, Some((checkpoint_memory, SyncState::default())));
        run_ops(&mut team, ops);
        team.collect_all();
        // Access every page, so that all remaining pages are loaded.
        for page in (0..PAGES).map(PageNumber) {
            team.wait_for_access(2, page, Access::Read);
        }
        team.checkpoint_all();
        team.base = CheckpointBase::Cumulative(team.start);
        team.checkpoint_all();
        prop_assert!(!team.needs_base_checkpoint());
    }
}

#[test]
fn station_with_unloaded_pages_needs_the_base_checkpoint() {
    let dependent_stations = |team: &mut Team| -> Vec<usize> {
        team.base = CheckpointBase::Cumulative(team.start);
        team.checkpoint_all();
        let needs_base = |station: &usize| {
            let checkpoint = team.checkpoints[*station].expect("a checkpoint was started");
            checkpoint.base == CheckpointBase::Cumulative(team.start)
        };
        (0..SIZE).filter(needs_base).collect()
    };
    let resumed_team =
        |placement| team_of(placement, 1, Some((Memory::new(), SyncState::default())));
    let mut team = resumed_team(Placement::Block);
    assert_eq!(dependent_stations(&mut team), [0, 1, 2]);
    // Reading a page makes its home load it from the checkpoint.
    (0..6).for_each(|page| team.wait_for_access(2, PageNumber(page), Access::Read));
    assert_eq!(dependent_stations(&mut team), [2]);
    (6..PAGES).for_each(|page| team.wait_for_access(0, PageNumber(page), Access::Read));
    assert_eq!(dependent_stations(&mut team), [0; 0]);

    // A page without a home counts as unloaded at its manager.
    let mut team = resumed_team(Placement::FirstTouch);
    (0..6).for_each(|page| team.wait_for_access(1, PageNumber(page), Access::Read));
    assert_eq!(dependent_stations(&mut team), [0]);
    (6..PAGES).for_each(|page| team.wait_for_access(2, PageNumber(page), Access::Write));
    assert_eq!(dependent_stations(&mut team), [0; 0]);
}

#[test]
fn superseded_checkpoint_cannot_be_collected() {
    let mut team = team_of(Placement::Block, 1, None);
    store(&mut team, 0, PageNumber(0), 1);
    team.finish_phase();
    let first = team.checkpoints[0].expect("a checkpoint was started");
    team.finish_phase();
    let second = team.checkpoints[0].expect("a second checkpoint was started");
    let peer = &mut team.stations[0];
    assert!(peer.collect(first, 9).is_none());
    // The pages of the first checkpoint were lost.
    assert_eq!(second.base, CheckpointBase::Cumulative(CommitNumber(0)));
    let (pages, is_last) = peer.collect(second, 9).expect("the latest checkpoint");
    assert!(is_last);
    assert_eq!(pages.len(), 1, "the unmodified nonzero page is included");
}

#[test]
fn unmodified_pages_are_not_uploaded_again() {
    let mut team = team_of(Placement::Block, 1, None);
    store(&mut team, 0, PageNumber(0), 1);
    store(&mut team, 0, PageNumber(1), 1);
    team.checkpoint_all();
    store(&mut team, 0, PageNumber(1), 2);
    team.finish_phase();
    let checkpoint = team.checkpoints[0].expect("a checkpoint was started");
    let (pages, _) = team.stations[0].collect(checkpoint, 9).unwrap();
    let ranges: Vec<PageRange> = pages.iter().map(|pages| pages.range).collect();
    assert_eq!(ranges, [PageRange::from(PageNumber(1))]);
}

/// A flag that is set before a checkpoint barrier is in the checkpoint, even if the diffs of
/// earlier stores are applied only after all stations have arrived at the barrier.
#[test]
fn flag_set_before_barrier_is_in_the_checkpoint() {
    let mut team = team_of(Placement::Block, 1, None);
    // Station 2 modifies a page whose home is station 1, and sets a flag.
    let page = PageNumber(PAGES / 2);
    store(&mut team, 2, page, 9);
    while team.deliver(0) {}
    team.stations[2].set_flag(FLAG, 4).unwrap();
    let ticket = team.stations[2].add(COUNTER, 5).unwrap();
    team.run_commands();
    (0..SIZE).for_each(|station| team.end_phase(station));
    // Deliver the coordinator's messages first, and the diffs for station 1 last.
    let late = (Rank(2), Rank(1));
    let diffs = team.links.remove(&late).expect("diffs are in transit");
    while team.deliver(0) {}
    team.links.insert(late, diffs);
    while team.deliver(0) {}
    assert_eq!(team.stations[2].take_previous_value(ticket), Some(0));
    let sync_state = team.sync_state.clone().expect("a checkpoint was started");
    assert_eq!(sync_state.flags, BTreeMap::from([(FLAG, 4)]));
    assert_eq!(sync_state.counters, BTreeMap::from([(COUNTER, 5)]));

    // A team that resumes from this checkpoint finds the flag set.
    let mut next = team_of(Placement::Block, 1, Some((Memory::new(), sync_state)));
    assert!(!next.poll_flag(1, FLAG, 4), "the coordinator was not asked");
    while next.deliver(0) {}
    assert!(next.poll_flag(1, FLAG, 4));
}

#[test]
fn checkpoint_waits_for_a_deferred_write_and_contains_its_result() {
    let mut team = team_of(Placement::Block, 1, None);
    let range = PageRange::new(PageNumber(0), 2);
    range.pages().for_each(|page| store(&mut team, 0, page, 1));
    team.checkpoint_all();
    team.wait_for_access(1, range.first, Access::Read);
    assert!(!team.stations[1].begin_deferred_write(range)); // Not the page's home.
    assert!(team.stations[0].begin_deferred_write(range));
    assert!(!team.stations[0].begin_deferred_write(range), "in progress");
    team.finish_phase();
    // This is what a write fault on a neighboring page may do.
    team.wait_for_access(0, PageNumber(1), Access::Write);
    team.collect_all();
    assert_eq!(team.committed, 1);

    team.stations[0].store_deferred(0, &[2; PAGE_BYTES + 1]);
    team.stations[0].finish_deferred_write(range);
    // The harness compares the checkpoint with this memory.
    (team.barrier_memory.get_mut(&PageNumber(0)).unwrap()).fill(2);
    team.barrier_memory.get_mut(&PageNumber(1)).unwrap()[0] = 2;
    range.pages().for_each(|page| store(&mut team, 0, page, 3));
    team.collect_all();
    assert_eq!(team.committed, 2);
    assert!(range.pages().all(|it| team.checkpoint_memory[&it][0] == 2));
}
