//! The registry of stations that C programs have opened with `plurix_join`.
//!
//! A program gets a number instead of a pointer, so that a stale handle is an error rather than
//! undefined behavior, and so that open sessions can be closed when the process exits.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use plurix::{LeaveHandle, Station};

/// The C type `plurix_station *`: an opaque, non-zero number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub(crate) struct Handle(usize);

/// A registered station. `station` is `None` while a call is using it, and `departure` can close
/// its session at any time.
struct Entry {
    station: Option<Box<Station>>,
    departure: LeaveHandle,
}

/// Id of the process that opened the stations.
static OWNER_PID: OnceLock<u32> = OnceLock::new();
static STATIONS: Mutex<BTreeMap<Handle, Entry>> = Mutex::new(BTreeMap::new());

fn registry() -> MutexGuard<'static, BTreeMap<Handle, Entry>> {
    STATIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Registers a station until [`leave`] is called, and returns its handle.
pub(crate) fn register(station: Station) -> Handle {
    static NEXT: AtomicUsize = AtomicUsize::new(1);
    let handle = Handle(NEXT.fetch_add(1, Ordering::Relaxed));
    put(handle, Box::new(station));
    OWNER_PID.get_or_init(|| {
        // SAFETY: the handler may be called at any time, and is valid for the lifetime of the
        // process.
        let _ = unsafe { libc::atexit(at_exit) };
        std::process::id()
    });
    handle
}

fn put(handle: Handle, station: Box<Station>) {
    let departure = station.leave_handle();
    let station = Some(station);
    registry().insert(handle, Entry { station, departure });
}

/// Closes the session of `handle`, if this process has one.
pub(crate) fn leave(handle: Handle) {
    let entry = registry().remove(&handle);
    drop(entry);
}

/// Closes all sessions before the process exits, because in invalidate mode a session may hold the
/// only copy of committed data.
extern "C" fn at_exit() {
    // A forked child shares the parent's connections, and must not close its sessions.
    if OWNER_PID.get() == Some(&std::process::id()) {
        let departure = |entry: &Entry| entry.departure.clone();
        let departures: Vec<_> = registry().values().map(departure).collect();
        departures.iter().for_each(LeaveHandle::leave);
    }
}

/// Calls `f` with exclusive access to the station of `handle`. Returns `None` if there is no such
/// station, or if another call is using it.
pub(crate) fn with<T>(handle: Handle, f: impl FnOnce(&mut Station) -> T) -> Option<T> {
    let mut station = registry().get_mut(&handle)?.station.take()?;
    let result = f(&mut station);
    put(handle, station);
    Some(result)
}
