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

use zerocopy::FromZeros as _;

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
    /// Creates a zero sum. This station's group is allocated eagerly, so that the first `add` does
    /// not cause a conflict.
    pub(super) fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let mut stripes = Self::new_zeroed();
        let own = tx.start.arena % STRIPES / STRIPES_PER_GROUP;
        stripes.groups[own] = tx.alloc(Group::new_zeroed())?;
        Ok(stripes)
    }
}

/// Adds `delta` to this station's stripe, wrapping on overflow.
pub(super) fn add(tx: &mut Transaction<'_>, stripes: Ptr<Stripes>, delta: i64) -> Result<()> {
    let stripe = tx.start.arena % STRIPES;
    let at = stripe / STRIPES_PER_GROUP;
    let mut group = tx.get(stripes)?.groups[at];
    if group.is_null() {
        group = tx.alloc(Group::new_zeroed())?;
        tx.get_mut(stripes)?.groups[at] = group;
    }
    let sum = tx.get_mut(stripe_at(group, stripe % STRIPES_PER_GROUP));
    let sum = &mut sum.or_corrupt(LABEL)?.sum;
    *sum = sum.wrapping_add(delta);
    Ok(())
}

pub(super) fn sum(tx: &Transaction<'_>, stripes: Ptr<Stripes>) -> Result<i64> {
    let mut sum = 0i64;
    for group in groups(tx, stripes)? {
        let group = tx.get(group).or_corrupt(LABEL)?;
        let stripes = group.stripes.iter();
        sum = stripes.fold(sum, |sum, stripe| sum.wrapping_add(stripe.sum));
    }
    Ok(sum)
}

pub(super) fn reset(tx: &mut Transaction<'_>, stripes: Ptr<Stripes>) -> Result<()> {
    for group in groups(tx, stripes)? {
        for stripe in 0..STRIPES_PER_GROUP {
            let stripe = tx.get_mut(stripe_at(group, stripe));
            stripe.or_corrupt(LABEL)?.sum = 0;
        }
    }
    Ok(())
}

/// Frees the groups, but not the [`Stripes`] table itself.
pub(super) fn destroy(tx: &mut Transaction<'_>, stripes: Ptr<Stripes>) -> Result<()> {
    groups(tx, stripes)?.try_for_each(|group| tx.free(group).or_corrupt(LABEL))
}

/// Returns the groups that have been allocated.
fn groups(
    tx: &Transaction<'_>,
    stripes: Ptr<Stripes>,
) -> Result<impl Iterator<Item = Ptr<Group>> + use<>> {
    let groups = tx.get(stripes)?.groups;
    Ok(groups.into_iter().filter(|group| !group.is_null()))
}

fn stripe_at(group: Ptr<Group>, index: usize) -> Ptr<Stripe> {
    let at = index * size_of::<Stripe>();
    Ptr::at(group.offset().wrapping_add(at as u64))
}
