//! Copy-on-write components of a model state. Most steps change few components, so only those are
//! cloned and hashed again.

use std::hash::Hash;
use std::sync::Arc;

use crate::check::hash_of;

/// A state component that is shared by all states in which it is unchanged.
#[derive(Debug)]
pub(crate) struct Shared<T> {
    value: Arc<T>,
    /// Cached hash of `value`, or `None` if the value has changed since it was sealed.
    fingerprint: Option<u64>,
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self {
            value: Arc::clone(&self.value),
            fingerprint: self.fingerprint,
        }
    }
}

impl<T: Clone + Hash> Shared<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            value: Arc::new(value),
            fingerprint: None,
        }
    }

    pub(crate) fn get(&self) -> &T {
        &self.value
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.fingerprint = None;
        Arc::make_mut(&mut self.value)
    }

    /// Computes the fingerprint. Must be called before the state is hashed.
    pub(crate) fn seal(&mut self) {
        self.fingerprint.get_or_insert_with(|| hash_of(&self.value));
    }

    pub(crate) fn fingerprint(&self) -> u64 {
        self.fingerprint.expect("sealed at the end of every step")
    }
}
