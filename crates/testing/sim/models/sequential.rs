//! Model 5: a [team](crate::team) that shares two sequentially consistent pages, with one variable
//! in each.
//!
//! Abstractions: `wake_up_timeout` and `page_hold_time` are zero, so a station never holds a page
//! until its worker has used it, which allows more page transfers than production does. Time
//! advances only when no other step is possible.

use std::sync::Arc;

use plurix_protocol::Span;
use plurix_protocol::team::{Access, Consistency, Peer, Placement, Region, Settings};
use plurix_wire::PageNumber;
use plurix_wire::message::peer::{SequentialMessage, ToPeer};

use crate::check::{check, expect_violation, require};
use crate::mock_view::{MockView, weak_region};
use crate::team::Op::{self, Add, Barrier, Load, Store, Transfer};
use crate::team::Setup;

const SINGLE_WRITER: &str = "a writer has the only copy";
const SINGLE_OWNER: &str = "a page has at most one owner";

type Script = &'static [Op];

fn setup(scripts: &[Script], crashes: u8, max_revocations: u8) -> Setup {
    Setup {
        scripts: scripts.iter().map(|script| script.to_vec()).collect(),
        settings: Settings {
            wake_up_timeout: Span(0),
            page_hold_time: Span(0),
            max_hold_window: Span(0),
            read_ahead: 1,
            ..Settings::default()
        },
        region: Region {
            consistency: Consistency::Sequential,
            ..weak_region(2, 1, Placement::Cyclic(1))
        },
        crashes,
        max_revocations: Some(max_revocations),
        has_clock: true,
        check_page,
        bug: None,
        coverage: Arc::default(),
    }
}

fn check_page(peers: &[&Peer<MockView>], page: PageNumber) {
    let accesses = || peers.iter().map(|peer| peer.view().access(page));
    let count = |least| accesses().filter(|access| *access >= least).count();
    let has_single_writer = count(Access::Write) == 0 || count(Access::Read) == 1;
    require(has_single_writer, SINGLE_WRITER);
    let owners = peers.iter().filter(|peer| peer.sharing(page).is_some());
    require(owners.count() <= 1, SINGLE_OWNER);
}

/// The store buffering litmus test (Dijkstra's "store, then load the other flag"), plus an observer
/// that loads both pages.
const STORE_BUFFERING: &[Script] = &[
    &[Store(0, 1), Load(1)],
    &[Store(1, 1), Load(0)],
    &[Load(0), Load(1)],
];

/// All workers increment one page, so its owner and copyset change constantly.
const ADDING: &[Script] = &[&[Add(0), Add(0)], &[Add(0), Load(0)], &[Load(0), Add(0)]];

/// Two workers need both pages simultaneously, with opposite access modes.
const CROSSING: &[Script] = &[&[Transfer(0, 1)], &[Transfer(1, 0)]];
const CROSSING_THREE: &[Script] = &[&[Transfer(0, 1)], &[Transfer(1, 0)], &[Store(0, 3)]];

#[test]
#[ignore = "slow"]
fn slow_sequential_consistency_holds_under_contention() {
    for (name, scripts, max_revocations) in [
        ("sequential, buffering", STORE_BUFFERING, 1),
        ("sequential, adding", ADDING, 1),
        // Twelve revocations are enough for a station to start pinning a page that it keeps losing.
        ("sequential, crossing", CROSSING, 12),
    ] {
        check(name, setup(scripts, 1, max_revocations), &[]);
    }
}

/// The message passing litmus test: a worker that observes the second store also observes the
/// first, even though it had cached both pages.
const MESSAGE_PASSING: &[Script] = &[
    &[Store(0, 1), Store(1, 1)],
    &[Load(0), Load(1), Load(1), Load(0)],
];

/// One worker repeatedly stores a value that the other loads after a barrier, which triggers update
/// pushes. The reader then stores, too.
const UPDATE_PUSH: &[Script] = &[
    &[
        Store(0, 1),
        Barrier,
        Store(0, 2),
        Barrier,
        Store(0, 3),
        Barrier,
        Load(0),
    ],
    &[
        Load(0),
        Barrier,
        Load(0),
        Barrier,
        Load(0),
        Add(0),
        Barrier,
        Load(0),
    ],
];

/// Update pushes while a third worker requests ownership of the page.
const UPDATE_PUSH_THREE: &[Script] = &[
    &[Store(0, 1), Barrier, Store(0, 2), Barrier, Load(0)],
    &[Load(0), Barrier, Load(0), Barrier, Load(0)],
    &[Barrier, Barrier, Add(0)],
];

/// Message passing in which the second store is made by another worker that observed the first.
const TRANSITIVE_CAUSALITY: &[Script] = &[
    &[Store(0, 1)],
    &[Load(0), Transfer(1, 0)],
    &[Load(0), Load(1), Load(0)],
];

#[test]
fn loads_respect_causality() {
    for (name, scripts) in [
        ("sequential, message passing", MESSAGE_PASSING),
        ("sequential, causality", TRANSITIVE_CAUSALITY),
    ] {
        check(name, setup(scripts, 0, 1), &[]);
    }
}

#[test]
fn pushed_copies_are_up_to_date() {
    for (name, scripts) in [
        ("update push", UPDATE_PUSH),
        ("update push, three stations", UPDATE_PUSH_THREE),
    ] {
        check(&format!("sequential, {name}"), setup(scripts, 0, 4), &[]);
    }
}

#[test]
#[ignore = "takes minutes"]
fn sequential_consistency_holds_under_long_contention() {
    for (name, scripts) in [
        ("sequential, buffering, long", STORE_BUFFERING),
        ("sequential, adding, long", ADDING),
        ("sequential, crossing, long", CROSSING_THREE),
    ] {
        check(name, setup(scripts, 1, 7), &[]);
    }
}

#[test]
fn detects_copy_that_survives_invalidation() {
    let mut setup = setup(STORE_BUFFERING, 0, 0);
    // A station acknowledges an invalidation but keeps reading its copy.
    setup.bug = Some(|message| match message {
        ToPeer::Sequential(SequentialMessage::Invalidate { range, .. }) => {
            Some((*range, Access::Read))
        }
        _ => None,
    });
    expect_violation("sequential, ignored invalidation", &setup, SINGLE_WRITER);
}
