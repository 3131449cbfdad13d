//! Tests of teams on a network that delays messages. The tests check the values that the programs
//! load. Random race-free programs run in the simulator (`crates/testing/sim`).

use plurix_protocol::team::{Access, Placement, Settings};
use plurix_protocol::{Span, Time};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{ToPeer, WeakMessage};
use plurix_wire::{PageNumber, Rank, SyncId};

use crate::harness::mock_view::weak_region;
use crate::harness::team::{LOCK, Team};

const PAGES: u32 = 12;
/// Maximum number of prefetched pages in flight.
const PREFETCH_IN_FLIGHT_MAX: u32 = 6;
const P: PageNumber = PageNumber(0);

/// Returns a team of `size` stations.
fn team_of(size: u16, placement: Placement, block_pages: u32) -> Team {
    let settings = Settings {
        read_ahead: 4,
        max_in_flight: PREFETCH_IN_FLIGHT_MAX,
        diff_batch_bytes: 200,
        ..Settings::default()
    };
    let region = weak_region(PAGES, block_pages, placement);
    Team::new(size, &settings, &region, None)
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
    team.arrive(1);
    team.run_commands();
    assert_eq!(pages_requested(&team), PREFETCH_IN_FLIGHT_MAX);
    team.arrive(0);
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
    team.arrive(2);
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
    team.arrive(2);
    while team.deliver_on(writer, reader) {}
    while !team.poll_flag(0, flag, 1) {
        assert!(team.deliver(0));
    }
    assert_eq!(team.load(0, page, 0), 7);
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
