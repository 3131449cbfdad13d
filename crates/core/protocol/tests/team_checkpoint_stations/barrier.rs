//! Tests of one station at a checkpoint barrier. The test simulates the other stations.
use plurix_protocol::team::{
    Access, BarrierKind, BufferLimits, Command, Peer, Placement, Settings,
};
use plurix_protocol::{Span, Time};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{FromCoordinator, Release, ToPeer, WeakMessage};
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, CheckpointBase, SyncState};
use plurix_wire::{CommitNumber, Interval, PageNumber, Rank};

use super::PAGES;
use crate::harness::mock_view::{self, MockView, weak_region};

/// Returns the coordinator of a team of `size` stations. It is the home of the first pages.
fn coordinator(size: u16) -> Peer<MockView> {
    let settings = Settings {
        // Disable prefetching, so that a write fault makes only the faulting page writable.
        read_ahead: 1,
        ..Settings::default()
    };
    mock_view::station((0, size), settings, weak_region(PAGES, 1, Placement::Block))
}

fn store(peer: &mut Peer<MockView>, page: u32) {
    let ready = peer.access(PageNumber(page), Access::Write);
    assert!(ready.expect("no team error"));
    assert_eq!(peer.view().access(PageNumber(page)), Access::Write);
}

fn arrive_at_checkpoint(peer: &mut Peer<MockView>) {
    let kind = BarrierKind::Checkpoint(CheckpointBase::Incremental(CommitNumber(0)));
    peer.arrive(None, kind).expect("no team error");
}

/// Takes the only station of a team through a checkpoint barrier. Returns the barrier and the
/// number of pages in the shard.
fn pass_checkpoint(solo: &mut Peer<MockView>) -> (CheckpointBarrier, u64) {
    arrive_at_checkpoint(solo);
    assert_eq!(solo.poll(), Some(Command::OpenBarrier));
    solo.open_barrier().expect("no team error");
    let Some(Command::Checkpoint { barrier, pages, .. }) = solo.poll() else {
        panic!("expected a checkpoint command");
    };
    (barrier, pages)
}

/// Returns a station whose buffer of four pages is full, and its checkpoint of all pages.
fn with_full_buffer() -> (Peer<MockView>, CheckpointBarrier) {
    let mut solo = coordinator(1);
    let (pages, stall_timeout) = (4, Span(100));
    solo.limit_checkpoint_buffer(BufferLimits {
        pages,
        stall_timeout,
    });
    (0..PAGES).for_each(|page| store(&mut solo, page));
    let (barrier, _) = pass_checkpoint(&mut solo);
    // These pages do not form a sequential stream, so each fault saves one page.
    for page in [6, 4, 2, 0] {
        store(&mut solo, page);
    }
    assert_eq!(solo.checkpoint_buffer_pages(), 4);
    (solo, barrier)
}

#[test]
fn writes_wait_until_half_of_a_full_buffer_is_uploaded() {
    let (mut solo, barrier) = with_full_buffer();
    let page = PageNumber(7);
    for _ in 0..2 {
        assert_eq!(solo.access(page, Access::Read), Ok(true));
        assert_eq!(solo.access(page, Access::Write), Ok(false));
        assert_eq!(solo.access_range(page.into(), Access::Write), Ok(false));
        solo.collect(barrier, 1).expect("the checkpoint is current");
    }
    store(&mut solo, page.0);
}

#[test]
fn stalled_upload_is_abandoned_and_never_completes() {
    let (mut solo, barrier) = with_full_buffer();
    let tick = |solo: &mut Peer<MockView>, now| {
        solo.tick(Time(now)).expect("no team error");
        solo.poll()
    };
    assert_eq!(tick(&mut solo, 1000), None);
    assert_eq!(solo.next_timeout(), Time(1100));
    // Collecting a page counts as upload progress and restarts the stall timeout.
    solo.collect(barrier, 1).expect("the checkpoint is current");
    assert_eq!(tick(&mut solo, 1100), None);
    let abandon = Command::AbandonCheckpoint(barrier);
    assert_eq!(tick(&mut solo, 1200), Some(abandon));
    (0..PAGES).for_each(|page| store(&mut solo, page));
    assert_eq!(solo.checkpoint_buffer_pages(), 0);
    assert_eq!(solo.collect(barrier, 100), Some((Vec::new(), false)));
}

#[test]
fn write_protection_is_coalesced_across_protected_pages() {
    let mut solo = coordinator(1);
    let mut protection_calls = |pages: &[u32]| {
        pages.iter().for_each(|page| store(&mut solo, *page));
        let calls = solo.view().set_access_calls;
        let (_, shard_pages) = pass_checkpoint(&mut solo);
        assert_eq!(shard_pages, pages.len() as u64);
        let is_protected = |page| solo.view().access(PageNumber(page)) < Access::Write;
        assert!((0..PAGES).all(is_protected));
        solo.view().set_access_calls - calls
    };
    // Page 5 was never accessed.
    assert_eq!(protection_calls(&[0, 1, 2, 3, 4, 6]), 2);
    assert_eq!(protection_calls(&[0, 2, 4]), 1);
    assert_eq!(protection_calls(&[0, 6]), 2);
}

/// Initially the station is not the home of any page, but it is the manager of the region's last
/// page.
#[test]
fn home_assigned_after_barrier_does_not_hide_unloaded_page() {
    let region = weak_region(257, 1, Placement::FirstTouch);
    let mut peer = mock_view::station((1, 2), Settings::default(), region);
    peer.restore(SyncState::default());
    let cumulative = |number| CheckpointBase::Cumulative(CommitNumber(number));
    let mut checkpoint_with = |incoming: Option<ToPeer>, interval: u32| {
        peer.arrive(None, BarrierKind::PhaseEnd).unwrap();
        let release = FromCoordinator::Release(Release {
            interval: Interval(u64::from(interval)),
            checkpoint: Some(CheckpointBarrier {
                ordinal: interval,
                base: cumulative(5),
            }),
            ..Release::default()
        });
        for message in incoming.into_iter().chain([release.into()]) {
            peer.handle(Rank(0), message).unwrap();
        }
        std::iter::from_fn(|| peer.poll()).find_map(|command| match command {
            Command::Checkpoint { barrier, .. } => Some(barrier.base),
            _ => None,
        })
    };
    // The page has no home yet.
    assert_eq!(checkpoint_with(None, 0), Some(cumulative(5)));
    let claim = WeakMessage::Claim {
        interval: Interval(2),
        range: PageRange::new(PageNumber(256), 1),
    };
    assert_eq!(checkpoint_with(Some(claim.into()), 1), Some(cumulative(5)));
    // The new home is responsible for the page.
    assert_eq!(checkpoint_with(None, 2), Some(cumulative(0)));
}

#[test]
fn coordinator_releases_peers_before_write_protecting() {
    let mut peer = coordinator(2);
    store(&mut peer, 0);
    let mut other = Peer::new(Rank(1), 2, Settings::default(), MockView::default());
    other.arrive(None, BarrierKind::PhaseEnd).unwrap();
    let Some(Command::Send(Rank(0), arrival)) = other.poll() else {
        panic!("expected an arrival message to the coordinator");
    };
    peer.handle(Rank(1), arrival).unwrap();
    arrive_at_checkpoint(&mut peer);
    let Some(Command::Send(Rank(1), ToPeer::FromCoordinator(message))) = peer.poll() else {
        panic!("expected the release message first");
    };
    let is_release = matches!(message, FromCoordinator::Release(_));
    assert!(is_release, "{message:?}");
    assert_eq!(peer.poll(), Some(Command::OpenBarrier));
    let state = |peer: &Peer<MockView>| (peer.interval(), peer.view().access(PageNumber(0)));
    assert_eq!(state(&peer), (Interval(0), Access::Write));
    peer.open_barrier().expect("no team error");
    assert_eq!(state(&peer), (Interval(1), Access::Read));
}
