//! Model 4: a [team](crate::team) that shares one weakly consistent page whose home migrates once.
//!
//! The model omits time, which this protocol does not use, as well as further stations and pages.

use std::sync::Arc;

use plurix_protocol::Span;
use plurix_protocol::team::{Access, Peer, Placement, Settings};
use plurix_wire::PageNumber;
use plurix_wire::message::peer::{ToPeer, WeakMessage};

use crate::check::{Scenario, check, expect_violation, require};
use crate::mock_view::{MockView, weak_region};
use crate::team::Op::{self, Acquire, Add, Barrier, LoadAll, Release, Store};
use crate::team::{Setup, VALUES};

const COPYSET: &str = "a page has one home, whose copyset includes all copies";

/// The operations of one worker, indexed by interval. Each interval ends with a barrier.
type Script = &'static [&'static [Op]];

/// Creates a model with at most `max_pushes` update pushes per subscription.
fn setup(scripts: &[Script], crashes: u8, max_pushes: u8) -> Setup {
    let flatten = |script: &Script| [script.join(&Barrier), vec![Barrier]].concat();
    Setup {
        scripts: scripts.iter().map(flatten).collect(),
        settings: Settings {
            read_ahead: 1,
            max_pushes,
            max_hold_window: Span(0),
            ..Settings::default()
        },
        region: weak_region(1, 1, Placement::Block),
        crashes,
        max_revocations: None,
        has_clock: false,
        check_page,
        bug: None,
        coverage: Arc::default(),
    }
}

/// Checks the copyset of `page`, unless only some stations have left a barrier.
fn check_page(peers: &[&Peer<MockView>], page: PageNumber) {
    if peers.iter().any(|it| it.interval() != peers[0].interval()) {
        return;
    }
    let homes: Vec<_> = peers.iter().filter_map(|it| it.sharing(page)).collect();
    require(homes.len() == 1, COPYSET);
    for peer in peers {
        let has_copy = peer.view().access(page) > Access::None && peer.sharing(page).is_none();
        let is_known = !homes[0].is_exclusive && homes[0].copyset.contains(peer.rank());
        require(!has_copy || is_known, COPYSET);
    }
}

/// The second station is the sole writer in two intervals, so the home migrates to it. Then both
/// stations write.
const MIGRATION: &[Script] = &[
    &[&[Store(0, 1)], &[], &[], &[Store(1, 2)], &[LoadAll]],
    &[
        &[],
        &[Store(2, 3)],
        &[Store(2, 4)],
        &[Store(3, 5)],
        &[LoadAll],
    ],
];

/// Both workers increment under a lock. Their stores before the lock must be visible afterward.
const LOCKING: &[Script] = THREE_LOCKING.split_at(2).0;

/// One station is both home and coordinator, and the two others write to its page.
const THREE: &[Script] = &[
    &[&[], &[Store(0, 1)], &[LoadAll]],
    &[&[Store(1, 2)], &[Store(1, 3)], &[LoadAll]],
    &[&[], &[Store(2, 4)], &[LoadAll]],
];

const THREE_LOCKING: &[Script] = &[
    &[&[Store(1, 1), Acquire, Add(0), Release], &[LoadAll]],
    &[&[Store(2, 2), Acquire, Add(0), Release], &[LoadAll]],
    &[&[Store(3, 3), Acquire, Add(0), Release], &[LoadAll]],
];

/// A producer and a consumer alternate between intervals. In one interval, a third station also
/// writes.
const READING: &[Script] = &[
    &[
        &[Store(0, 1)],
        &[],
        &[Store(0, 2)],
        &[],
        &[Store(0, 3)],
        &[],
    ],
    &[&[], &[LoadAll], &[], &[LoadAll], &[], &[LoadAll]],
    &[&[], &[], &[], &[], &[Store(1, 4)], &[]],
];

/// A worker needs the page under a lock while an update push may be in flight.
const READING_LOCKED: &[Script] = &[
    &[
        &[Store(0, 1)],
        &[],
        &[Store(0, 2)],
        &[],
        &[Store(0, 3)],
        &[Acquire, Add(0), Release],
        &[LoadAll],
    ],
    &[
        &[],
        &[LoadAll],
        &[],
        &[LoadAll],
        &[],
        &[Acquire, Add(0), Release],
        &[LoadAll],
    ],
];

#[test]
fn page_is_pushed_to_a_regular_reader() {
    for (name, scripts) in [
        ("weak, reading", READING),
        ("weak, reading, locked", READING_LOCKED),
    ] {
        for pushes in [1, 4] {
            check(name, setup(scripts, 1, pushes), &[Scenario::Subscription]);
        }
    }
}

#[test]
fn home_migrates_to_sole_writer_and_merges_later_writes() {
    let setup = setup(MIGRATION, 1, 0);
    check("weak, migration", setup, &[Scenario::HomeMigration]);
}

#[test]
#[ignore = "slow"]
fn slow_stations_share_a_page_and_a_lock() {
    for (name, scripts) in [
        ("weak, locking", LOCKING),
        ("weak, three", THREE),
        ("weak, three, locking", THREE_LOCKING),
    ] {
        check(name, setup(scripts, 1, 0), &[]);
    }
}

#[test]
fn detects_home_that_skips_write_protection() {
    let mut setup = setup(MIGRATION, 0, 0);
    // The home keeps write access after serving the page, so its later writes go undetected.
    setup.bug = Some(|message| match message {
        ToPeer::Weak(WeakMessage::Fetch { range, .. }) => Some((*range, Access::Write)),
        _ => None,
    });
    expect_violation("weak, no write protection", &setup, VALUES);
}
