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

/// Returns a random message that is invalid in `interval` for a team of `size` stations, and a
/// description of it.
pub(super) fn generate(
    random: &mut Random,
    interval: Interval,
    size: u16,
) -> (ToPeer, &'static str) {
    let (locks, successor) = (vec![UNKNOWN_LOCK], None);
    let batch = LockBatch { locks, successor };
    match random.below(11) {
        0 => (release(), "a release for the wrong interval"),
        1 => (
            arrive(interval, size),
            "an arrival with diffs for no station",
        ),
        2 => (
            arrive(INVALID_INTERVAL, 0),
            "an arrival for the wrong interval",
        ),
        3 => (fetch(INVALID_INTERVAL), "a fetch for the wrong interval"),
        4 => (fetch(interval), "a fetch outside all weak regions"),
        5 => {
            let ack = WeakMessage::DiffAck(1 << 60);
            (ack.into(), "an acknowledgment of diffs that were not sent")
        }
        6 => (
            ToPeer::Lock(LockMessage::Grant(batch), Notices::default()),
            "a grant of a lock that was not requested",
        ),
        7 => (
            ToPeer::Lock(LockMessage::Return(batch), Notices::default()),
            "a return of a lock that the sender does not hold",
        ),
        8 => (claimed(), "a home assignment that was not requested"),
        9 => (pages(interval), "pages outside all regions"),
        _ => (diff_batch(interval), "diffs outside all weak regions"),
    }
}

fn release() -> ToPeer {
    let release = Release {
        interval: INVALID_INTERVAL,
        ..Release::default()
    };
    FromCoordinator::Release(release).into()
}

fn arrive(interval: Interval, home: u16) -> ToPeer {
    let (from, to, count) = (Rank(0), Rank(home), 1);
    let mut arrive = Arrive::default();
    arrive.weak.diffs.push(DiffCount { from, to, count });
    arrive.interval = interval;
    ToCoordinator::Arrive(arrive).into()
}

fn fetch(interval: Interval) -> ToPeer {
    ToPeer::Weak(WeakMessage::Fetch {
        interval,
        range: INVALID_RANGE,
        subscription: Subscription::default(),
    })
}

fn claimed() -> ToPeer {
    let (range, rank) = (INVALID_RANGE, Rank(0));
    WeakMessage::Claimed(vec![Home { range, rank }]).into()
}

fn pages(interval: Interval) -> ToPeer {
    let (range, bytes) = (INVALID_RANGE, Default::default());
    let pages = Pages { range, bytes };
    WeakMessage::Pages { interval, pages }.into()
}

fn diff_batch(interval: Interval) -> ToPeer {
    let mut builder = DiffsBuilder::new();
    builder.push_cache_line(INVALID_RANGE.first, 0, 1, &[7; CACHE_LINE_BYTES]);
    let diffs = builder.finish();
    WeakMessage::Diffs(DiffBatch { interval, diffs }).into()
}
