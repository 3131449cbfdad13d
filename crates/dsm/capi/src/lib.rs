//! The C library that `include/plurix.h` declares: join a cluster, look up named memory, and update
//! it in transactions. It also runs team programs with external state.
//!
//! A transaction copies heap ranges to and from the caller's buffers, so the C program never holds
//! a pointer into the heap.

#![allow(unsafe_code)]

mod handles;
mod team;

use std::ffi::{CStr, c_char, c_int, c_void};

use plurix::net::Address;
use plurix::team::job::{WorkerEnvironment, environment};
use plurix::{Error, ErrorKind, Options, Ptr, Station, plain};

use crate::handles::Handle;

/// The message for each error code of `plurix.h`, indexed by code.
const ERROR_MESSAGES: [&CStr; 10] = [
    c"success",
    c"invalid argument",
    c"cannot reach a page server at this address; check that it is running and reachable",
    c"the page server refused the connection; check that keys, secret and version match",
    c"the cluster is unreachable or has declared this station failed; join again",
    c"the heap is full; free memory or use a larger heap",
    c"the root already exists with a different length; use that length or another name",
    c"the callback returned a non-zero value, so the transaction was aborted",
    c"the transaction is too large; split it into smaller ones",
    c"the operation failed; see standard error for details",
];
const BAD_ARGUMENT: c_int = 1;
const NOT_REACHED: c_int = 2;
const REFUSED: c_int = 3;
const LOST: c_int = 4;
const NO_MEMORY: c_int = 5;
const OTHER_LENGTH: c_int = 6;
const ABORTED: c_int = 7;
const TOO_LARGE: c_int = 8;
const FAILED: c_int = 9;

/// A named byte range in the heap.
#[plain]
struct Root {
    offset: u64,
    length: u64,
    bytes: Ptr<[u8]>,
}

/// The C type `plurix_range`: a heap range and the caller's buffer for it.
#[repr(C)]
struct Range {
    offset: u64,
    length: usize,
    bytes: *mut u8,
}

/// Maps an error to its C error code. Prints errors that have no code of their own.
fn error_code(error: &Error) -> c_int {
    match error.kind() {
        ErrorKind::Connect(_) | ErrorKind::ServerUnreachable { .. } => NOT_REACHED,
        ErrorKind::Refused(_) => REFUSED,
        ErrorKind::OutcomeUnknown | ErrorKind::NotRun | ErrorKind::RolledBack { .. } => LOST,
        ErrorKind::OutOfMemory { .. } => NO_MEMORY,
        ErrorKind::TooLarge { .. } => TOO_LARGE,
        _ => {
            eprintln!("plurix: {error}");
            FAILED
        }
    }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_error_text(code: c_int) -> *const c_char {
    let text = usize::try_from(code)
        .ok()
        .and_then(|code| ERROR_MESSAGES.get(code));
    text.unwrap_or(&c"unknown Plurix error code").as_ptr()
}

/// Joins the cluster at `address`, or at the address in the environment if there is none.
fn join(address: Option<&str>) -> Result<Station, c_int> {
    let from_env = std::env::var(environment::JOIN).unwrap_or_default();
    let address = address.unwrap_or(&from_env).parse::<Address>();
    let address = address.map_err(|_| BAD_ARGUMENT)?;
    let mut options = Options::default();
    options.credentials = WorkerEnvironment::credentials().map_err(|_| REFUSED)?;
    options.observer = true;
    Station::join(&address, options).map_err(|error| error_code(&error))
}

fn with_station(station: Handle, f: impl FnOnce(&mut Station) -> c_int) -> c_int {
    handles::with(station, f).unwrap_or(BAD_ARGUMENT)
}

/// Joins a cluster.
///
/// # Safety
/// The arguments must meet the requirements in `plurix.h`.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_join(address: *const c_char, station: *mut Handle) -> c_int {
    if station.is_null() {
        return BAD_ARGUMENT;
    }
    let text = (!address.is_null()).then(|| {
        // SAFETY: the caller passes a NUL-terminated string.
        unsafe { CStr::from_ptr(address) }.to_string_lossy()
    });
    match join(text.as_deref()) {
        Ok(joined) => {
            // SAFETY: the caller passes a valid output pointer.
            unsafe { station.write(handles::register(joined)) };
            0
        }
        Err(code) => code,
    }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_leave(station: Handle) {
    handles::leave(station);
}

/// Looks up the named root, and creates it if it does not exist.
///
/// # Safety
/// The arguments must meet the requirements in `plurix.h`.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_root(
    station: Handle,
    name: *const c_char,
    length: usize,
    root: *mut Range,
) -> c_int {
    if name.is_null() || root.is_null() || length == 0 {
        return BAD_ARGUMENT;
    }
    // SAFETY: the caller passes a NUL-terminated string.
    let Ok(name) = unsafe { CStr::from_ptr(name) }.to_str() else {
        return BAD_ARGUMENT;
    };
    with_station(station, |station| {
        match find_root(station, &format!("c/{name}"), length as u64) {
            Ok(found) if found.length != length as u64 => OTHER_LENGTH,
            Ok(found) => {
                // SAFETY: the caller passes a valid `Range`, and every bit pattern is a valid
                // `Range`.
                let root = unsafe { &mut *root };
                (root.offset, root.length) = (found.offset, length);
                0
            }
            Err(error) if matches!(error.kind(), ErrorKind::InvalidName { .. }) => BAD_ARGUMENT,
            Err(error) => error_code(&error),
        }
    })
}

/// Returns the root `name`, and creates it with `length` bytes if it does not exist.
fn find_root(station: &mut Station, name: &str, length: u64) -> plurix::Result<Root> {
    station.latest()?;
    station.transaction(|tx| {
        if let Some(root) = tx.find_root::<Root>(name)? {
            return Ok(*tx.get(root)?);
        }
        let bytes = tx.alloc_slice::<u8>(length as usize)?;
        let root = Root {
            offset: bytes.offset(),
            length,
            bytes,
        };
        let ptr = tx.alloc(root)?;
        tx.set_root(name, ptr)?;
        Ok(root)
    })
}

/// Updates heap ranges in one transaction.
///
/// # Safety
/// The arguments must meet the requirements in `plurix.h`.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_atomically(
    station: Handle,
    ranges: *mut Range,
    count: usize,
    callback: Option<extern "C" fn(*mut c_void) -> c_int>,
    argument: *mut c_void,
) -> c_int {
    let Some(callback) = callback.filter(|_| !ranges.is_null() && count > 0) else {
        return BAD_ARGUMENT;
    };
    // SAFETY: the caller passes `count` ranges and does not modify them during the call.
    let ranges = unsafe { std::slice::from_raw_parts(ranges, count) };
    if ranges.iter().any(|range| range.bytes.is_null()) {
        return BAD_ARGUMENT;
    }
    with_station(station, |station| {
        run_transaction(station, ranges, || callback(argument))
    })
}

/// Copies `ranges` into the caller's buffers, runs `callback`, and commits the buffers that
/// changed. Returns a C error code.
fn run_transaction(station: &mut Station, ranges: &[Range], callback: impl Fn() -> c_int) -> c_int {
    let mut is_aborted = false;
    let result = station.transaction(|tx| {
        let mut before = Vec::with_capacity(ranges.len());
        for range in ranges {
            let ptr = Ptr::<[u8]>::slice_at(range.offset, range.length as u64);
            let found = tx.get(ptr)?.to_vec();
            let buffer = range.bytes;
            // SAFETY: the caller's buffer is `range.length` bytes long.
            unsafe { buffer.copy_from_nonoverlapping(found.as_ptr(), found.len()) };
            before.push((ptr, found));
        }
        if callback() != 0 {
            is_aborted = true;
            return Err(tx.abort("the callback returned a non-zero value"));
        }
        for (range, (ptr, before)) in ranges.iter().zip(before) {
            // SAFETY: the caller's buffer is `range.length` bytes long, and the callback has
            // returned.
            let after = unsafe { std::slice::from_raw_parts(range.bytes, range.length) };
            if after != before {
                tx.get_mut(ptr)?.copy_from_slice(after);
            }
        }
        Ok(())
    });
    match result {
        Ok(()) => 0,
        Err(_) if is_aborted => ABORTED,
        Err(error) => error_code(&error),
    }
}
