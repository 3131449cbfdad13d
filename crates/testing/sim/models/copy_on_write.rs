//! Copy-on-write components of a model state. Most steps change few components, so only those are
//! cloned and hashed again.

use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use crate::check::hash_of;

/// A state component that is shared by all states in which it is unchanged.
#[derive(Debug, Clone)]
pub(crate) struct Shared<T> {
    value: Arc<T>,
    /// Cached hash of `value`, or `None` if the value has changed since it was sealed.
    fingerprint: Option<u64>,
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.fingerprint.expect("sealed at the end of every step"));
    }
}

impl<T: Clone + Hash> Shared<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            value: Arc::new(value),
            fingerprint: None,
        }
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.fingerprint = None;
        Arc::make_mut(&mut self.value)
    }

    /// Computes the fingerprint. Must be called before the state is hashed.
    pub(crate) fn seal(&mut self) {
        self.fingerprint.get_or_insert_with(|| hash_of(&self.value));
    }
}
