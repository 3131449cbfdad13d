//! Serializes the requests that change the same file or directory.

use std::sync::{Condvar, Mutex, PoisonError};

use rustc_hash::FxHashSet;

use crate::{FileId, lock};

/// The objects that requests are changing. Directories are reserved before their entries.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    state: Mutex<State>,
    /// Signals the end of a reservation.
    released: Condvar,
}

#[derive(Debug, Default)]
struct State {
    reserved: FxHashSet<FileId>,
    /// Number of threads that wait for a reservation. Without any, a release needs no system call.
    waiting: usize,
}

/// The exclusive right to record changes to one or two objects.
pub(super) struct Reservation<'a> {
    reservations: &'a Reservations,
    ids: [FileId; 2],
}

impl Reservations {
    /// Waits until no other request changes object `id`.
    pub(super) fn reserve(&self, id: FileId) -> Reservation<'_> {
        self.reserve_both([id; 2])
    }

    /// Waits until neither of `ids` is reserved, and reserves both until the result is dropped.
    /// Taking both atomically keeps renames in opposite directions from deadlocking.
    pub(super) fn reserve_both(&self, ids: [FileId; 2]) -> Reservation<'_> {
        let mut state = lock(&self.state);
        while ids.iter().any(|id| state.reserved.contains(id)) {
            state.waiting += 1;
            let woken = self.released.wait(state);
            state = woken.unwrap_or_else(PoisonError::into_inner);
            state.waiting -= 1;
        }
        state.reserved.extend(ids);
        Reservation {
            reservations: self,
            ids,
        }
    }

    /// Reserves object `id`, unless another request is changing it.
    pub(super) fn try_reserve(&self, id: FileId) -> Option<Reservation<'_>> {
        let is_free = lock(&self.state).reserved.insert(id);
        is_free.then(|| Reservation {
            reservations: self,
            ids: [id; 2],
        })
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.reservations.state);
        for id in &self.ids {
            state.reserved.remove(id);
        }
        if state.waiting > 0 {
            self.reservations.released.notify_all();
        }
    }
}
