//! A striped sum that many stations update concurrently. Each station adds to its own cache line,
//! and a reader sums all stripes.
//!
//! ```text
//!  groups, 1 cache line    [0] [1] [2] … [7]       written once per new group, otherwise read-only
//!                           │
//!                           ▼
//!  group, 8 cache lines    stripe 0 │ stripe 1 │ … │ stripe 7       one per arena
//! ```
//!
//! Arenas are assigned to stations in ascending order, so up to eight stations need only one group.

use crate::error::{OrCorrupt as _, Result};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Number of stripes. If there are more stations, they share stripes.
const STRIPES: usize = 64;
const STRIPES_PER_GROUP: usize = 8;

/// Pointers to the lazily allocated groups of stripes.
#[plain]
pub(super) struct Stripes {
    groups: [Ptr<Group>; STRIPES / STRIPES_PER_GROUP],
}

#[plain]
pub(super) struct Group {
    stripes: [Stripe; STRIPES_PER_GROUP],
}

/// The partial sum of the stations that use one arena.
#[plain]
pub(super) struct Stripe {
    sum: i64,
    _unused: [u64; 7],
}

/// Name of this structure in corruption errors.
const LABEL: &str = "counter";

impl Stripes {
    pub(super) const NONE: Self = Self {
        groups: [Ptr::at(0); STRIPES / STRIPES_PER_GROUP],
    };

    /// Creates a zero sum. This station's group is allocated eagerly, so that the first `add` does
    /// not cause a conflict.
    pub(super) fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let mut stripes = Self::NONE;
        stripes.groups[tx.start.arena % STRIPES / STRIPES_PER_GROUP] = Group::create(tx)?;
        Ok(stripes)
    }
}

impl Group {
    fn create(tx: &mut Transaction<'_>) -> Result<Ptr<Self>> {
        let stripe = Stripe {
            sum: 0,
            _unused: [0; 7],
        };
        tx.alloc(Self {
            stripes: [stripe; STRIPES_PER_GROUP],
        })
    }
}

/// Adds `delta` to this station's stripe, wrapping on overflow.
pub(super) fn add(tx: &mut Transaction<'_>, stripes: Ptr<Stripes>, delta: i64) -> Result<()> {
    let stripe = tx.start.arena % STRIPES;
    let at = stripe / STRIPES_PER_GROUP;
    let mut group = tx.get(stripes)?.groups[at];
    if group.is_null() {
        group = Group::create(tx)?;
        tx.get_mut(stripes)?.groups[at] = group;
    }
    let sum = tx.get_mut(stripe_at(group, stripe % STRIPES_PER_GROUP));
    let sum = &mut sum.or_corrupt(LABEL)?.sum;
    *sum = sum.wrapping_add(delta);
    Ok(())
}

/// Returns the wrapping sum of all stripes.
pub(super) fn sum(tx: &Transaction<'_>, stripes: Ptr<Stripes>) -> Result<i64> {
    let mut sum = 0i64;
    for group in tx.get(stripes)?.groups {
        if group.is_null() {
            continue;
        }
        let group = tx.get(group).or_corrupt(LABEL)?;
        let stripes = group.stripes.iter();
        sum = stripes.fold(sum, |sum, stripe| sum.wrapping_add(stripe.sum));
    }
    Ok(sum)
}

/// Resets all stripes to zero.
pub(super) fn reset(tx: &mut Transaction<'_>, stripes: Ptr<Stripes>) -> Result<()> {
    for group in tx.get(stripes)?.groups {
        for stripe in 0..if group.is_null() {
            0
        } else {
            STRIPES_PER_GROUP
        } {
            let stripe = tx.get_mut(stripe_at(group, stripe));
            stripe.or_corrupt(LABEL)?.sum = 0;
        }
    }
    Ok(())
}

/// Frees the groups, but not the [`Stripes`] table itself.
pub(super) fn destroy(tx: &mut Transaction<'_>, stripes: Ptr<Stripes>) -> Result<()> {
    for group in tx.get(stripes)?.groups {
        if !group.is_null() {
            tx.free(group).or_corrupt(LABEL)?;
        }
    }
    Ok(())
}

fn stripe_at(group: Ptr<Group>, index: usize) -> Ptr<Stripe> {
    let at = index * size_of::<Stripe>();
    Ptr::at(group.offset().wrapping_add(at as u64))
}
