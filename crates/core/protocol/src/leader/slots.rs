//! Per-member storage. Each component keeps its own state for a member in a [`Slots`] table, under
//! the slot that the member was given when it joined.

use std::ops::{Index, IndexMut};

/// Identifies a member in all tables. A slot is reused after its member has left.
pub(crate) type Slot = u16;

/// One value per member. Indexing panics if the slot is free.
#[derive(Debug, Clone, Hash)]
pub(super) struct Slots<T>(Vec<Option<T>>);

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Slots<T> {
    pub(super) fn first_free(&self) -> Slot {
        let index = self.0.iter().position(Option::is_none);
        Slot::try_from(index.unwrap_or(self.0.len())).expect("bounded by the limit on stations")
    }

    pub(super) fn insert(&mut self, slot: Slot, value: T) {
        if usize::from(slot) == self.0.len() {
            self.0.push(None);
        }
        self.0[usize::from(slot)] = Some(value);
    }

    pub(super) fn remove(&mut self, slot: Slot) {
        self.0[usize::from(slot)] = None;
    }

    pub(super) fn get(&self, slot: Slot) -> Option<&T> {
        self.0.get(usize::from(slot))?.as_ref()
    }

    pub(super) fn get_mut(&mut self, slot: Slot) -> Option<&mut T> {
        self.0.get_mut(usize::from(slot))?.as_mut()
    }
}

impl<T> Index<Slot> for Slots<T> {
    type Output = T;

    fn index(&self, slot: Slot) -> &T {
        self.get(slot).expect("member slot must be occupied")
    }
}

impl<T> IndexMut<Slot> for Slots<T> {
    fn index_mut(&mut self, slot: Slot) -> &mut T {
        self.get_mut(slot).expect("member slot must be occupied")
    }
}
