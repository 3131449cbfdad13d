//! Hides state from the model checker, which compares stations by their `Debug` output.

use std::fmt;
use std::ops::{Deref, DerefMut};

/// A value with empty `Debug` output, for statistics, settings and predictors. States that differ
/// only in such values must compare equal.
#[derive(Clone, Default)]
pub(super) struct NoDebug<T>(pub(super) T);

impl<T> Deref for NoDebug<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for NoDebug<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T> fmt::Debug for NoDebug<T> {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
