//! Tests of teams on a network that delays messages. The tests check the values that the programs
//! load.
use std::collections::{BTreeMap, VecDeque};

use plurix_protocol::team::{Access, Placement, Settings, Ticket};
use plurix_protocol::{Span, Time};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{ToPeer, WeakMessage};
use plurix_wire::{PageNumber, Rank, SyncId};
use proptest::prelude::*;

use crate::harness::team::{LOCK, Team, any_placement};

const PAGES: u32 = 12;
/// Maximum number of prefetched pages in flight.
const PREFETCH_IN_FLIGHT_MAX: u32 = 6;
const COUNTER: SyncId = SyncId(9);
/// The page and byte that the lock guards.
const GUARDED: (PageNumber, usize) = (PageNumber(3), 100);

const P: PageNumber = PageNumber(0);

/// Returns a team of `size` stations.
fn team_of(size: u16, placement: Placement, block_pages: u32) -> Team {
    let settings = Settings {
        read_ahead: 4,
        max_in_flight: PREFETCH_IN_FLIGHT_MAX,
        diff_batch_bytes: 200,
        ..Settings::default()
    };
    Team::new(size, &settings, (PAGES, block_pages, placement), None)
}

#[test]
fn barrier_makes_all_writes_visible() {
    let mut team = team_of(3, Placement::FirstTouch, 1);
    team.store(1, P, 5, 1);
    team.barrier();
    assert_eq!(team.load(0, P, 5), 1);
    assert_eq!(team.load(2, P, 5), 1);
    team.store(2, P, 6, 2);
    team.store(0, P, 7, 3);
    team.store(1, P, 8, 4);
    team.barrier();
    for station in 0..3 {
        let bytes = [5, 6, 7, 8].map(|offset| team.load(station, P, offset));
        assert_eq!(bytes, [1, 2, 3, 4], "station {station}");
    }
}

#[test]
fn unshared_page_needs_no_protection_changes() {
    let mut team = team_of(2, Placement::Block, 1);
    team.store(0, P, 0, 1);
    let calls = team.stations[0].view().set_access_calls;
    for round in 0..10 {
        team.barrier();
        assert_eq!(team.stations[0].view().access(P), Access::Write);
        team.store(0, P, 0, round);
    }
    assert_eq!(team.stations[0].view().set_access_calls, calls);
}

#[test]
fn unmodified_copy_survives_barrier() {
    let mut team = team_of(2, Placement::Block, 1);
    team.store(0, P, 0, 1);
    team.barrier();
    assert_eq!(team.load(1, P, 0), 1);
    team.barrier();
    assert_eq!(team.stations[1].view().load(P, 0), Some(1));
    team.store(0, P, 0, 2);
    team.barrier();
    assert_eq!(team.stations[1].view().load(P, 0), None);
}

#[test]
fn fetches_and_write_notices_are_counted() {
    let mut team = team_of(2, Placement::Block, 1);
    let counts = |team: &Team, station: usize| -> (u64, u64) {
        let peer = &team.stations[station];
        let notices = peer.invalidation_counts().map(|(_, pages)| pages);
        (peer.pages_fetched(), notices.sum())
    };
    team.store(0, P, 0, 1);
    team.barrier();
    // No write notice is sent for a page without remote copies.
    assert_eq!(counts(&team, 1), (0, 0));
    assert_eq!(team.load(1, P, 0), 1);
    let (fetched, _) = counts(&team, 1);
    assert!(fetched >= 1, "{fetched}");
    team.store(0, P, 0, 2);
    team.barrier();
    assert_eq!(counts(&team, 1), (fetched, 1));
    assert_eq!(team.load(1, P, 0), 2);
    team.wait_for_lock(0, LOCK);
    team.store(0, P, 0, 3);
    team.unlock(0);
    assert!(!team.acquire(1, LOCK));
    while team.deliver(0) {}
    assert!(team.acquire(1, LOCK));
    assert_eq!(team.load(1, P, 0), 3);
    assert_eq!(counts(&team, 1), (fetched + 2, 2));
    assert_eq!(counts(&team, 0), (0, 0));
}

#[test]
fn home_migrates_to_sole_writer() {
    let mut team = team_of(2, Placement::Block, 1);
    team.store(0, P, 0, 1);
    team.barrier();
    for round in 2..5 {
        team.store(1, P, 1, round);
        team.barrier();
    }
    // Station 1 is now the page's home, so the store sends no message.
    team.store(1, P, 1, 9);
    assert!(!team.deliver(0));
    team.barrier();
    assert_eq!(team.load(0, P, 1), 9);
    assert_eq!(team.load(0, P, 0), 1);
}

/// Returns the number of pages in the fetch requests in transit from station 1 to station 0.
fn pages_requested(team: &Team) -> u32 {
    let messages = team.links.get(&(Rank(1), Rank(0))).into_iter().flatten();
    let pages = messages.map(|message| match message {
        ToPeer::Weak(WeakMessage::Fetch { range, .. }) => range.count,
        _ => 0,
    });
    pages.sum()
}

#[test]
fn prefetch_continues_as_earlier_pages_arrive() {
    let mut team = team_of(2, Placement::Cyclic(PAGES), 1);
    let all = PageRange::new(PageNumber(0), PAGES);
    team.stations[1].prefetch(all);
    let mut peak = 0;
    while team.deliver(0) {
        team.run_commands();
        peak = peak.max(pages_requested(&team));
    }
    assert_eq!(peak, PREFETCH_IN_FLIGHT_MAX);
    for page in all.pages() {
        assert!(team.access(1, page, Access::Read), "{page}");
    }
    // A barrier does not wait for pending prefetches.
    team.barrier();
    for page in all.pages() {
        team.store(0, page, 0, 1);
    }
    team.barrier();
    team.stations[1].prefetch(all);
    team.arrive(1, None);
    team.run_commands();
    assert_eq!(pages_requested(&team), PREFETCH_IN_FLIGHT_MAX);
    team.arrive(0, None);
    while team.deliver(0) {}
    assert!(!team.access(1, PageNumber(PAGES - 1), Access::Read));
}

#[test]
fn large_range_is_fetched_in_chunks() {
    let mut team = team_of(2, Placement::Cyclic(PAGES), 1);
    let all = PageRange::new(PageNumber(0), PAGES);
    while !team.stations[1].access_range(all, Access::Write).unwrap() {
        team.run_commands();
        assert!(pages_requested(&team) <= PREFETCH_IN_FLIGHT_MAX);
        assert!(team.deliver(0), "deadlock: pages are missing");
    }
    let view = team.stations[1].view();
    assert!(all.pages().all(|page| view.access(page) == Access::Write));
}

/// Found by the simulator: `team --seed 15964`.
#[test]
fn page_is_fetched_when_its_block_has_several_homes() {
    let mut team = team_of(2, Placement::FirstTouch, 4);
    let one = PageRange::new(PageNumber(1), 1);
    team.stations[1].prefetch(one);
    while team.deliver(0) {}
    // Station 0 assigns the homes of all these pages itself and so receives no reply. The store
    // must complete without an incoming message that triggers a retry.
    team.store(0, PageNumber(2), 0, 7);
    assert_eq!(team.load(0, PageNumber(2), 0), 7);
}

/// Found by the simulator: `team --seed 19282`.
#[test]
fn lock_grant_covers_writes_of_holder_waiting_at_barrier() {
    let [reader, home, writer] = [0, 1, 2].map(Rank);
    let page = PageNumber(PAGES / 3);
    let mut team = team_of(3, Placement::Block, 1);
    team.wait_for_lock(2, LOCK);
    team.store(2, page, 0, 7);
    team.unlock(2);
    // The writer arrives at the barrier while its diff is still in transit. The reader acquires a
    // lock that it manages, and fetches the old version of the page.
    team.arrive(2, None);
    while team.deliver_on(writer, reader) {}
    assert!(team.acquire(0, SyncId(9)));
    assert!(!team.access(0, page, Access::Read));
    while team.deliver_on(reader, home) || team.deliver_on(home, reader) {}
    assert_eq!(team.load(0, page, 0), 0);
    team.wait_for_lock(0, LOCK);
    assert_eq!(team.load(0, page, 0), 7);
}

#[test]
fn locks_pass_on_earlier_writes_without_the_coordinator() {
    let (page, first, second) = (PageNumber(PAGES / 4), SyncId(2), SyncId(3));
    let mut team = team_of(4, Placement::Block, 1);
    assert_eq!(team.load(3, page, 0), 0);
    team.wait_for_lock(1, first);
    team.store(1, page, 0, 7);
    team.stations[1].unlock(first).unwrap();
    for lock in [first, second] {
        team.wait_for_lock(2, lock);
        team.stations[2].unlock(lock).unwrap();
    }
    team.wait_for_lock(3, second);
    assert_eq!(team.load(3, page, 0), 7);
    assert!(team.links.keys().all(|(_, to)| *to != Rank(0)));
}

#[test]
fn flag_covers_writes_in_transit_at_barrier_arrival() {
    let [reader, _, writer] = [0, 1, 2].map(Rank);
    let (page, flag) = (PageNumber(PAGES / 3), SyncId(4));
    let mut team = team_of(3, Placement::Block, 1);
    assert_eq!(team.load(0, page, 0), 0);
    team.store(2, page, 0, 7);
    team.stations[2].set_flag(flag, 1).unwrap();
    team.arrive(2, None);
    while team.deliver_on(writer, reader) {}
    while !team.poll_flag(0, flag, 1) {
        assert!(team.deliver(0));
    }
    assert_eq!(team.load(0, page, 0), 7);
}

#[test]
fn barrier_contributions_reach_all_stations() {
    let mut team = team_of(3, Placement::Block, 1);
    team.arrive(0, None);
    team.arrive(1, Some(vec![1]));
    team.arrive(2, Some(vec![2, 2]));
    while team.deliver(1) {}
    let expected = [None, Some(vec![1]), Some(vec![2, 2])];
    for peer in &team.stations {
        assert_eq!(*peer.contributions(), expected);
    }
}

#[test]
fn lock_stays_cached_until_requested() {
    let mut team = team_of(2, Placement::Block, 1);
    team.wait_for_lock(1, LOCK);
    for _ in 0..10 {
        team.unlock(1);
        assert!(team.acquire(1, LOCK));
        assert!(!team.deliver(0), "a cached lock needs no message");
    }
    assert!(!team.acquire(0, LOCK));
    while team.deliver(0) {}
    assert!(!team.acquire(0, LOCK));
    team.unlock(1);
    while team.deliver(0) {}
    assert!(team.acquire(0, LOCK));
}

#[test]
fn locks_are_held_for_hold_window_then_transferred_together() {
    let mut team = team_of(2, Placement::Block, 1);
    let mut now = Time(0);
    let mut use_all = |team: &mut Team, station: usize| {
        for lock in (0..100).map(SyncId) {
            now = now + Span::from_micros(5);
            team.tick(now);
            team.wait_for_lock(station, lock);
            team.stations[station].unlock(lock).unwrap();
        }
        now
    };
    use_all(&mut team, 1);
    let now = use_all(&mut team, 1);
    assert!(!team.acquire(0, SyncId(3)));
    while team.deliver(0) {}
    assert!(!team.acquire(0, SyncId(3)), "the hold window is active");
    let now = use_all(&mut team, 1).max(now);
    assert!(!team.acquire(0, SyncId(3)));
    // The hold window expires even if the holder makes no further requests.
    team.tick(now + Span::from_millis(200));
    while team.deliver(0) {}
    for lock in (0..100).map(SyncId) {
        assert!(team.acquire(0, lock), "{lock} was not in the batch");
    }
}

#[test]
fn flag_waiter_sees_earlier_writes() {
    let flag = SyncId(4);
    let mut team = team_of(3, Placement::Block, 1);
    // Cache a copy that will become stale.
    assert_eq!(team.load(2, P, 5), 0);
    for value in 1..3 {
        assert!(!team.poll_flag(2, flag, 2));
        team.store(1, P, 5, value);
        team.stations[1].set_flag(flag, value.into()).unwrap();
        while team.deliver(0) {}
    }
    assert!(team.poll_flag(2, flag, 2));
    assert_eq!(team.load(2, P, 5), 2);
}

#[test]
fn refresh_makes_published_writes_visible() {
    let mut team = team_of(2, Placement::Block, 1);
    let range = PageRange::new(P, 1);
    assert_eq!(team.load(1, P, 5), 0);
    team.store(0, P, 5, 3);
    assert_eq!(team.load(1, P, 5), 0);
    team.store(1, P, 6, 4);
    team.stations[1].refresh_range(range);
    assert_eq!(team.load(1, P, 5), 3);
    assert_eq!(team.load(1, P, 6), 4, "local writes survive the refresh");
    assert_eq!(team.load(0, P, 6), 4);
}

/// An operation of a worker within one barrier interval.
#[derive(Debug, Clone)]
enum Op {
    /// Stores to a byte that this station owns in the current interval.
    Store(u32, u8),
    /// Loads a byte that no other station stores to in the current interval.
    Load(u32, u8),
    /// Increments the byte that the lock guards.
    LockedIncrement,
    FetchAdd,
    Prefetch(u32, u32),
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        4 => (0..PAGES, any::<u8>()).prop_map(|(page, offset)| Op::Store(page, offset)),
        4 => (0..PAGES, any::<u8>()).prop_map(|(page, offset)| Op::Load(page, offset)),
        2 => Just(Op::LockedIncrement),
        1 => Just(Op::FetchAdd),
        1 => (0..PAGES, 1..PAGES).prop_map(|(first, count)| Op::Prefetch(first, count)),
    ]
}

/// The progress of one worker.
#[derive(Default)]
struct Worker {
    ops: VecDeque<Op>,
    has_lock: bool,
    ticket: Option<Ticket>,
    has_arrived: bool,
}

/// A team that runs a race-free program, with the values that it must read. Byte ownership rotates
/// in each interval.
struct Fixture {
    team: Team,
    workers: Vec<Worker>,
    /// The latest value stored to each byte, by page and offset.
    expected: BTreeMap<(PageNumber, usize), u8>,
    guarded_value: u8,
    fetch_adds: u64,
    fetch_add_results: Vec<u64>,
    value: u8,
}

impl Fixture {
    fn owned_offset(&self, station: usize, offset: u8) -> usize {
        let size = self.team.stations.len();
        // Adjacent bytes belong to different stations, and the assignment rotates in each interval.
        let interval = self.team.interval(station).0 as usize;
        200 + usize::from(offset) * size + (station + interval) % size
    }

    /// Tries to run the worker's next operation, and returns whether it completed.
    fn run_next_op(&mut self, station: usize) -> bool {
        let Some(op) = self.workers[station].ops.front().cloned() else {
            return false;
        };
        let done = match op {
            Op::Store(page, offset) => self.store(station, PageNumber(page), offset),
            Op::Load(page, offset) => self.load(station, PageNumber(page), offset),
            Op::LockedIncrement => self.locked_increment(station),
            Op::FetchAdd => self.fetch_add(station),
            Op::Prefetch(first, count) => {
                let range = PageRange::new(PageNumber(first), count.min(PAGES - first));
                self.team.stations[station].prefetch(range);
                true
            }
        };
        if done {
            self.workers[station].ops.pop_front();
        }
        done
    }

    fn store(&mut self, station: usize, page: PageNumber, offset: u8) -> bool {
        let offset = self.owned_offset(station, offset);
        let is_ready = self.team.access(station, page, Access::Write);
        if is_ready {
            self.value = self.value.wrapping_add(1);
            let view = self.team.stations[station].view_mut();
            assert!(view.store(page, offset, self.value));
            self.expected.insert((page, offset), self.value);
        }
        is_ready
    }

    fn load(&mut self, station: usize, page: PageNumber, offset: u8) -> bool {
        let offset = self.owned_offset(station, offset);
        let is_ready = self.team.access(station, page, Access::Read);
        if is_ready {
            let found = self.team.stations[station].view().load(page, offset);
            let expected = *self.expected.get(&(page, offset)).unwrap_or(&0);
            assert_eq!(found, Some(expected), "{page}+{offset}");
        }
        is_ready
    }

    fn locked_increment(&mut self, station: usize) -> bool {
        let (page, offset) = GUARDED;
        if !self.workers[station].has_lock {
            self.workers[station].has_lock = self.team.acquire(station, LOCK);
            let holders = self.workers.iter().filter(|worker| worker.has_lock);
            assert!(holders.count() <= 1, "a lock is granted twice");
            return false;
        }
        if !self.team.access(station, page, Access::Write) {
            return false;
        }
        let view = self.team.stations[station].view_mut();
        let found = view.load(page, offset).expect("the page is readable");
        assert_eq!(found, self.guarded_value, "under the lock");
        self.guarded_value = self.guarded_value.wrapping_add(1);
        assert!(view.store(page, offset, self.guarded_value));
        self.team.unlock(station);
        self.workers[station].has_lock = false;
        true
    }

    fn fetch_add(&mut self, station: usize) -> bool {
        let peer = &mut self.team.stations[station];
        let worker = &mut self.workers[station];
        let Some(ticket) = worker.ticket else {
            worker.ticket = Some(peer.add(COUNTER, 1).expect("no team error"));
            self.fetch_adds += 1;
            return false;
        };
        let Some(previous) = peer.take_previous_value(ticket) else {
            return false;
        };
        self.fetch_add_results.push(previous);
        worker.ticket = None;
        true
    }

    /// Runs all workers until they have passed the next barrier.
    fn run_interval(&mut self, plans: Vec<Vec<Op>>, choices: &mut dyn FnMut() -> usize) {
        let before = self.team.interval(0);
        for (worker, plan) in self.workers.iter_mut().zip(plans) {
            worker.ops = plan.into();
            worker.has_arrived = false;
        }
        for iteration in 0.. {
            assert!(iteration < 100_000, "the team is stuck");
            let station = choices() % self.workers.len();
            if !choices().is_multiple_of(3) {
                self.team.deliver(choices());
            } else if !self.run_next_op(station)
                && self.workers[station].ops.is_empty()
                && !std::mem::replace(&mut self.workers[station].has_arrived, true)
            {
                self.team.arrive(station, None);
            }
            let peers = self.team.stations.iter();
            let released = peers.filter(|peer| peer.interval() > before).count();
            if released == self.workers.len() {
                break;
            }
            let all_arrived = self.workers.iter().all(|worker| worker.has_arrived);
            assert!(released == 0 || all_arrived, "the barrier opened early");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn race_free_programs_read_the_latest_writes(
        size in 1..5_u16,
        placement in any_placement(),
        block_pages in prop_oneof![Just(1_u32), Just(4)],
        plans in prop::collection::vec(
            prop::collection::vec(prop::collection::vec(any_op(), 0..8), 4),
            1..6,
        ),
        seed in any::<u64>(),
    ) {
        let team = team_of(size, placement, block_pages);
        let mut fixture = Fixture {
            workers: (0..size).map(|_| Worker::default()).collect(),
            team,
            expected: BTreeMap::new(),
            guarded_value: 0,
            fetch_adds: 0,
            fetch_add_results: Vec::new(),
            value: 0,
        };
        let mut state = seed | 1;
        let mut choices = || {
            // Marsaglia's xorshift.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 20) as usize
        };
        for plan in plans {
            fixture.run_interval(plan, &mut choices);
        }
        let mut fetch_add_results = fixture.fetch_add_results;
        fetch_add_results.sort_unstable();
        prop_assert!(fetch_add_results.iter().copied().eq(0..fixture.fetch_adds), "{fetch_add_results:?}");
    }
}
