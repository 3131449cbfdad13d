//! What a station says that has gone mad, or is of another version. Each of these must be refused by
//! whoever hears it, whatever it was about to do.

use plurix_wire::diff::{Diffs, DiffsBuilder};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{
    Arrive, DiffBatch, FromCoordinator, Home, Pages, Release, Subscription, ToCoordinator, ToPeer,
    WeakArrival, WeakMessage,
};
use plurix_wire::{CACHE_LINE_BYTES, Interval, PageNumber, Rank, SyncId};

use crate::random::Random;

/// Nobody is ever so far.
const INVALID_INTERVAL: Interval = Interval(1 << 40);
const UNKNOWN_LOCK: SyncId = SyncId(999);
/// Belong to no region, and are too many to be looked at one by one.
const INVALID_RANGE: PageRange = PageRange {
    first: PageNumber(1 << 20),
    count: u32::MAX,
};

/// A message that nobody may send in `interval` to a team of `size`, and what is wrong with it.
pub(super) fn generate(
    random: &mut Random,
    interval: Interval,
    size: u16,
) -> (ToPeer, &'static str) {
    let (locks, write_notices) = (vec![UNKNOWN_LOCK], Vec::new());
    match random.below(11) {
        0 => (release(), "a release of another interval"),
        1 => (arrive(interval, 0), "an arrival that counts no changes"),
        2 => (
            arrive(INVALID_INTERVAL, size),
            "an arrival in another interval",
        ),
        3 => (
            fetch(INVALID_INTERVAL, INVALID_RANGE),
            "a fetch of another interval",
        ),
        4 => (fetch(interval, INVALID_RANGE), "a fetch of no weak page"),
        5 => {
            let ack = WeakMessage::DiffAck(1 << 60);
            (ack.into(), "an acknowledgement of nothing")
        }
        6 => {
            let grant = FromCoordinator::Grant {
                locks,
                write_notices,
            };
            (grant.into(), "a lock that nobody asked for")
        }
        7 => {
            let returned = ToCoordinator::ReturnLocks {
                locks,
                write_notices,
            };
            (returned.into(), "a lock that it does not have")
        }
        8 => (claimed(), "homes that nobody asked for"),
        9 => (pages(interval), "pages of no region"),
        _ => (diff_batch(interval), "changes of no weak page"),
    }
}

fn release() -> ToPeer {
    let release = Release {
        interval: INVALID_INTERVAL,
        ..Release::default()
    };
    FromCoordinator::Release(release).into()
}

fn arrive(interval: Interval, size: u16) -> ToPeer {
    let arrive = Arrive {
        interval,
        weak: WeakArrival {
            diffs_sent: vec![0; usize::from(size)],
            ..WeakArrival::default()
        },
        ..Arrive::default()
    };
    ToCoordinator::Arrive(arrive).into()
}

fn fetch(interval: Interval, range: PageRange) -> ToPeer {
    WeakMessage::Fetch {
        interval,
        range,
        subscription: Subscription::default(),
    }
    .into()
}

fn claimed() -> ToPeer {
    let home = Home {
        range: INVALID_RANGE,
        rank: Rank(0),
    };
    WeakMessage::Claimed(vec![home]).into()
}

fn pages(interval: Interval) -> ToPeer {
    let pages = Pages {
        range: INVALID_RANGE,
        bytes: Default::default(),
    };
    WeakMessage::Pages { interval, pages }.into()
}

fn diff_batch(interval: Interval) -> ToPeer {
    let diffs = diffs();
    WeakMessage::Diffs(DiffBatch { interval, diffs }).into()
}

fn diffs() -> Diffs {
    let mut builder = DiffsBuilder::new();
    builder.push_cache_line(INVALID_RANGE.first, 0, 1, &[7; CACHE_LINE_BYTES]);
    builder.finish()
}
