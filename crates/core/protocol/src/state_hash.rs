//! Wrappers that control how protocol state is hashed. The model checker visits one state per hash,
//! so the hash should cover exactly the fields that affect behavior.
//!
//! Settings, statistics, reusable buffers and all timestamps are [`Unhashed`]. The checker freezes
//! the clock and models each timeout as an explicit transition. For an optional timestamp, only its
//! presence is hashed.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{Deref, DerefMut};

/// A value that is excluded from the state hash because it does not affect the state machine's
/// output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Unhashed<T>(pub(crate) T);

impl<T> Hash for Unhashed<T> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// A collection whose hash is independent of the order of its elements.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unordered<T>(pub(crate) T);

impl<T> Hash for Unordered<T>
where
    for<'a> &'a T: IntoIterator,
    for<'a> <&'a T as IntoIterator>::Item: Hash,
{
    fn hash<H: Hasher>(&self, state: &mut H) {
        let sum = self.0.into_iter().fold(0_u64, |sum, item| {
            let mut hasher = DefaultHasher::new();
            item.hash(&mut hasher);
            sum.wrapping_add(hasher.finish())
        });
        sum.hash(state);
    }
}

/// A value with empty `Debug` output, for the statistics, settings and predictors of a team's
/// station, which the model checker hashes by that output.
#[derive(Clone, Default)]
pub(crate) struct NoDebug<T>(pub(crate) T);

impl<T> fmt::Debug for NoDebug<T> {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}

macro_rules! transparent {
    ($($type:ident)+) => {$(
        impl<T> Deref for $type<T> {
            type Target = T;

            fn deref(&self) -> &T {
                &self.0
            }
        }

        impl<T> DerefMut for $type<T> {
            fn deref_mut(&mut self) -> &mut T {
                &mut self.0
            }
        }
    )+};
}

transparent!(Unhashed Unordered NoDebug);
