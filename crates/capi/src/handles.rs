//! The stations with which C programs have joined, behind numbers that mean the same in each process.
//!
//! A worker may go on in another process, and has its variables there. So what `plurix_join` gives is no address: a process
//! that does not know it joins again. It can do so where the environment says; whoever named an address does it himself.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use plurix::{LeaveHandle, Station};

/// Set in the handle of a station that joined where the environment says.
const ADDRESS_FROM_ENV: usize = 1;

/// `plurix_station *`: a number, which is not 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub(crate) struct Handle(usize);

impl Handle {
    pub(crate) fn is_null(self) -> bool {
        self.0 == 0
    }
}

/// A station, unless somebody works with it, and how it leaves in any case.
struct Entry {
    station: Option<Box<Station>>,
    departure: LeaveHandle,
}

/// The process that has them.
static OWNER_PID: OnceLock<u32> = OnceLock::new();
static STATIONS: Mutex<BTreeMap<Handle, Entry>> = Mutex::new(BTreeMap::new());

fn registry() -> MutexGuard<'static, BTreeMap<Handle, Entry>> {
    STATIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps a station until [`leave`].
pub(crate) fn register(station: Station, address_from_env: bool) -> Handle {
    // Processes of one program must not give two stations the same number, so it is drawn.
    let random = RandomState::new().build_hasher().finish() as usize;
    let tagged = random & !ADDRESS_FROM_ENV | usize::from(address_from_env);
    let handle = Handle(if tagged == 0 { 2 } else { tagged });
    put(handle, Box::new(station));
    OWNER_PID.get_or_init(|| {
        // SAFETY: the function may be called at any time, and is there for the life of the process.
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

/// The station leaves its cluster, if this process has it.
pub(crate) fn leave(handle: Handle) {
    let entry = registry().remove(&handle);
    drop(entry);
}

/// All stations leave, since the process ends: what they alone have would be lost with it. Returns whether there were any.
pub(crate) fn leave_all() -> bool {
    let departures: Vec<_> = registry()
        .values()
        .map(|entry| entry.departure.clone())
        .collect();
    departures.iter().for_each(LeaveHandle::leave);
    !departures.is_empty()
}

extern "C" fn at_exit() {
    // One that was forked has no station, but the connections of this one.
    if OWNER_PID.get() == Some(&std::process::id()) {
        leave_all();
    }
}

/// Does something with a station, which nobody else uses meanwhile.
///
/// # Errors
/// The code of `rejoin`, which joins once more where the environment says; `lost_code` if it is not known where.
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
