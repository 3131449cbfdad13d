//! The registry of stations that C programs have opened with `plurix_join`.
//!
//! A worker may resume in another process, with its variables intact. `plurix_join` therefore
//! returns a numeric handle instead of a pointer, and a process that does not know a handle rejoins
//! the cluster. This only works if the address came from the environment. A program that passed an
//! explicit address must rejoin explicitly.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use plurix::{LeaveHandle, Station};

/// Set in the handle of a station whose cluster address came from the environment.
const ADDRESS_FROM_ENV: usize = 1;

/// The C type `plurix_station *`: an opaque, non-zero number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub(crate) struct Handle(usize);

impl Handle {
    pub(crate) fn is_null(self) -> bool {
        self.0 == 0
    }
}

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
pub(crate) fn register(station: Station, address_from_env: bool) -> Handle {
    // Handles are random, so that they do not collide between the processes of one job.
    let random = RandomState::new().build_hasher().finish() as usize;
    let tagged = random & !ADDRESS_FROM_ENV | usize::from(address_from_env);
    let handle = Handle(if tagged == 0 { 2 } else { tagged });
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
/// only copy of committed data. Returns whether any session was open.
pub(crate) fn leave_all() -> bool {
    let departures: Vec<_> = registry()
        .values()
        .map(|entry| entry.departure.clone())
        .collect();
    departures.iter().for_each(LeaveHandle::leave);
    !departures.is_empty()
}

extern "C" fn at_exit() {
    // A forked child shares the parent's connections, and must not close its sessions.
    if OWNER_PID.get() == Some(&std::process::id()) {
        leave_all();
    }
}

/// Calls `f` with exclusive access to the station of `handle`, and returns its result.
///
/// If this process has no such station, calls `rejoin` and returns its error code on failure.
/// Returns `lost_code` if the handle's address did not come from the environment.
pub(crate) fn with(
    handle: Handle,
    lost_code: c_int,
    rejoin: impl FnOnce() -> Result<Station, c_int>,
    f: impl FnOnce(&mut Station) -> c_int,
) -> c_int {
    let entry = registry()
        .get_mut(&handle)
        .and_then(|entry| entry.station.take());
    let mut station = match entry {
        Some(station) => station,
        None if handle.0 & ADDRESS_FROM_ENV == 0 => return lost_code,
        None => match rejoin() {
            Ok(station) => Box::new(station),
            Err(code) => return code,
        },
    };
    let code = f(&mut station);
    put(handle, station);
    code
}
