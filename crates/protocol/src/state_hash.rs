//! What tells two states of a machine apart that can behave differently: the model checker visits one of those
//! that have the same hash.
//!
//! [`Unhashed`] are settings, counters, buffers kept for their memory, and every time: a checker freezes the clock, and
//! lets silence, expiry and the end of a delay be steps of its own. Of a time that may be unset, whether it is set
//! counts.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{Deref, DerefMut};

/// What makes no difference to anything that its machine says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Unhashed<T>(pub(crate) T);

impl<T> Hash for Unhashed<T> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// A collection whose order makes no difference.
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

transparent!(Unhashed Unordered);
