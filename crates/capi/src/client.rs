//! Any C program as a member of a cluster: it joins, finds memory by names, and changes it in transactions.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::path::Path;

use plurix::net::{Address, Credentials, Secret};
use plurix::{Error, ErrorKind, Options, Ptr, Station, plain};
use plurix_programs::environment;

use crate::handles::{self, Handle};

/// Codes, as `plurix.h` has them, and their texts.
const ERROR_MESSAGES: [&CStr; 10] = [
    c"nothing is wrong",
    c"an argument makes no sense",
    c"there is no page server at this address; is it started, and can it be reached from here?",
    c"the page server does not want this station; are keys, secret and version the same?",
    c"the cluster is gone, or took this station for dead; join again",
    c"the heap is full; free something, or make a larger one",
    c"the name stands for memory of another length; use that, or another name",
    c"the step has returned something else than 0, and nothing was changed",
    c"one transaction cannot change so much; do it in several",
    c"something has failed; the standard error says what",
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

/// A named part of the heap.
#[plain]
struct Root {
    offset: u64,
    length: u64,
    bytes: Ptr<[u8]>,
}

/// `plurix_range`.
#[repr(C)]
struct Range {
    offset: u64,
    length: usize,
    bytes: *mut u8,
}

/// What a failure is called in C; the text of what has no code of its own is printed.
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
    text.unwrap_or(&c"no code of Plurix").as_ptr()
}

/// Credentials of this machine, as far as the environment names some.
fn credentials() -> Option<Credentials> {
    let variable = std::env::var_os;
    let mut credentials = match variable(environment::KEYS) {
        Some(keys) => Credentials::from_dir(Path::new(&keys)).ok()?,
        None => Credentials::default(),
    };
    if let Some(secret) = variable(environment::SECRET) {
        credentials.secret = Some(Secret::from_file(Path::new(&secret)).ok()?);
    }
    credentials.insecure_plain = variable(environment::PLAIN).is_some();
    Some(credentials)
}

/// Joins the cluster at `address`, or else where the environment says.
fn join(address: Option<&str>) -> Result<Station, c_int> {
    let from_env = std::env::var(environment::JOIN).unwrap_or_default();
    let address = address.unwrap_or(&from_env).parse::<Address>();
    let address = address.map_err(|_| BAD_ARGUMENT)?;
    let mut options = Options::default();
    options.credentials = credentials().ok_or(REFUSED)?;
    options.observer = true;
    Station::join(&address, options).map_err(|error| error_code(&error))
}

/// Does something with a station that a program has joined with.
fn with_station(station: Handle, f: impl FnOnce(&mut Station) -> c_int) -> c_int {
    handles::with(station, LOST, || join(None), f)
}

/// Joins a cluster.
///
/// # Safety
/// As `plurix.h` says.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_join(address: *const c_char, station: *mut Handle) -> c_int {
    let text = (!address.is_null()).then(|| {
        // SAFETY: the caller gives a text that ends with a zero.
        unsafe { CStr::from_ptr(address) }.to_string_lossy()
    });
    match join(text.as_deref()) {
        Ok(joined) => {
            // SAFETY: the caller gives a place for it.
            unsafe { station.write(handles::register(joined, text.is_none())) };
            0
        }
        Err(code) => code,
    }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_leave(station: Handle) {
    handles::leave(station);
}

/// Finds named memory.
///
/// # Safety
/// As `plurix.h` says.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_root(
    station: Handle,
    name: *const c_char,
    length: usize,
    root: *mut Range,
) -> c_int {
    if station.is_null() || name.is_null() || root.is_null() || length == 0 {
        return BAD_ARGUMENT;
    }
    // SAFETY: the caller gives a text that ends with a zero.
    let Ok(name) = unsafe { CStr::from_ptr(name) }.to_str() else {
        return BAD_ARGUMENT;
    };
    with_station(station, |station| {
        match find_root(station, &format!("c/{name}"), length as u64) {
            Ok(found) if found.length != length as u64 => OTHER_LENGTH,
            Ok(found) => {
                // SAFETY: the caller gives a range, for which all bytes are a value.
                let root = unsafe { &mut *root };
                (root.offset, root.length) = (found.offset, length);
                0
            }
            Err(error) if matches!(error.kind(), ErrorKind::InvalidName { .. }) => BAD_ARGUMENT,
            Err(error) => error_code(&error),
        }
    })
}

/// Finds the memory of this name, or makes it.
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

/// Changes ranges of the heap as a whole.
///
/// # Safety
/// As `plurix.h` says.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_atomically(
    station: Handle,
    ranges: *mut Range,
    count: usize,
    callback: Option<extern "C" fn(*mut c_void) -> c_int>,
    argument: *mut c_void,
) -> c_int {
    let Some(callback) = callback.filter(|_| !station.is_null() && !ranges.is_null() && count > 0)
    else {
        return BAD_ARGUMENT;
    };
    // SAFETY: there are so many ranges, which stay as they are.
    let ranges = unsafe { std::slice::from_raw_parts(ranges, count) };
    if ranges.iter().any(|range| range.bytes.is_null()) {
        return BAD_ARGUMENT;
    }
    with_station(station, |station| {
        run_transaction(station, ranges, || callback(argument))
    })
}

/// Changes ranges of the heap as `callback` changes the caller's bytes; returns a code.
fn run_transaction(station: &mut Station, ranges: &[Range], callback: impl Fn() -> c_int) -> c_int {
    let mut is_aborted = false;
    let result = station.transaction(|tx| {
        let mut before = Vec::with_capacity(ranges.len());
        for range in ranges {
            let ptr = Ptr::<[u8]>::slice_at(range.offset, range.length as u64);
            let found = tx.get(ptr)?.to_vec();
            // SAFETY: the caller's bytes are as long.
            unsafe {
                range
                    .bytes
                    .copy_from_nonoverlapping(found.as_ptr(), found.len())
            };
            before.push((ptr, found));
        }
        if callback() != 0 {
            is_aborted = true;
            return Err(tx.abort("the step has returned something else than 0"));
        }
        for (range, (ptr, before)) in ranges.iter().zip(before) {
            // SAFETY: the caller's bytes are as long, and the step has ended.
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
