//! Messages that a faulty or incompatible station could send. The receiver must reject each of them
//! in every state.

use plurix_wire::diff::DiffsBuilder;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{
    Arrive, DiffBatch, DiffCount, FromCoordinator, Home, LockBatch, LockMessage, Notices, Pages,
    Release, Subscription, ToCoordinator, ToPeer, WeakMessage,
};
use plurix_wire::{CACHE_LINE_BYTES, Interval, PageNumber, Rank, SyncId};

use crate::random::Random;

/// An interval that no run reaches.
const INVALID_INTERVAL: Interval = Interval(1 << 40);
const UNKNOWN_LOCK: SyncId = SyncId(999);
/// Pages outside every region, and too many to iterate over.
const INVALID_RANGE: PageRange = PageRange {
    first: PageNumber(1 << 20),
    count: u32::MAX,
};

/// Returns a random message that is invalid in `interval` for a team of `size` stations.
pub(super) fn generate(random: &mut Random, interval: Interval, size: u16) -> ToPeer {
    let (locks, successor) = (vec![UNKNOWN_LOCK], None);
    let batch = LockBatch { locks, successor };
    let (range, rank, bytes) = (INVALID_RANGE, Rank(0), Default::default());
    let pages = Pages { range, bytes };
    let release = Release {
        interval: INVALID_INTERVAL,
        ..Release::default()
    };
    let fetch = |interval| WeakMessage::Fetch {
        interval,
        range,
        subscription: Subscription::default(),
    };
    let mut builder = DiffsBuilder::new();
    builder.push_cache_line(range.first, 0, 1, &[7; CACHE_LINE_BYTES]);
    let diffs = builder.finish();
    random.pick(&[
        FromCoordinator::Release(release).into(),
        // An arrival with diffs for a station that does not exist.
        arrive(interval, size),
        arrive(INVALID_INTERVAL, 0),
        fetch(INVALID_INTERVAL).into(),
        fetch(interval).into(),
        // An acknowledgment of diffs that were not sent.
        WeakMessage::DiffAck(1 << 60).into(),
        ToPeer::Lock(LockMessage::Grant(batch.clone()), Notices::default()),
        ToPeer::Lock(LockMessage::Return(batch), Notices::default()),
        WeakMessage::Claimed(vec![Home { range, rank }]).into(),
        WeakMessage::Pages { interval, pages }.into(),
        WeakMessage::Diffs(DiffBatch { interval, diffs }).into(),
    ])
}

fn arrive(interval: Interval, home: u16) -> ToPeer {
    let (from, to, count) = (Rank(0), Rank(home), 1);
    let mut arrive = Arrive::default();
    arrive.weak.diffs.push(DiffCount { from, to, count });
    arrive.interval = interval;
    ToCoordinator::Arrive(arrive).into()
}
