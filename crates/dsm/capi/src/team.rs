//! Team programs in C: [`plurix_launch`] runs a set of callbacks as a [`Program`] with external
//! state.
//!
//! Regions are accessed only by copying, so a device never gets a pointer to a page whose writes
//! must be tracked.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::Arc;
use std::{fmt, io, mem, ptr, slice};

use plurix::team::{
    ExternalState, Phase, Program, Region, Registry, Setup, TeamError, Worker, launch,
};
use plurix::{Error, Plain, Result};

use crate::{BAD_ARGUMENT, FAILED};

/// `PLURIX_REGIONS_MAX`.
const REGIONS_MAX: usize = 16;

/// The regions by number. Those that the program has not requested are empty.
type Regions = [Region<u8>; REGIONS_MAX];

/// The C type `plurix_program`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Callbacks {
    argument: *mut c_void,
    input: *const c_char,
    setup: Option<extern "C" fn(*mut c_void, usize, &mut [usize; REGIONS_MAX])>,
    restore: Option<extern "C" fn(&mut Call<'_, '_>, *mut c_void, &mut *mut c_void) -> c_int>,
    phase: Option<extern "C" fn(&mut Call<'_, '_>, *mut c_void, u64) -> c_int>,
    save: Option<extern "C" fn(&mut Call<'_, '_>, *mut c_void) -> c_int>,
    release: Option<extern "C" fn(*mut c_void)>,
}

// SAFETY: `plurix.h` states that the callbacks get `argument` on several threads.
unsafe impl Send for Callbacks {}
// SAFETY: as for `Send`.
unsafe impl Sync for Callbacks {}

struct CProgram {
    callbacks: Callbacks,
    input: String,
}

/// Prints the input, which `launch` compares among the processes of a job.
impl fmt::Debug for CProgram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.input)
    }
}

impl Program for CProgram {
    type Data = Regions;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Regions> {
        let (mut sizes, mut regions) = ([0; REGIONS_MAX], zeroed::<Regions>());
        if let Some(callback) = self.callbacks.setup {
            callback(self.callbacks.argument, setup.workers(), &mut sizes);
            flush_streams();
        }
        for (region, size) in regions.iter_mut().zip(sizes).filter(|it| it.1 > 0) {
            *region = setup.region(size)?;
        }
        Ok(regions)
    }

    fn restore(&self, worker: &Worker<'_>, &regions: &Regions) -> Result<Registry> {
        let callbacks = self.callbacks;
        let mut pointer = callbacks.argument;
        if let Some(restore) = callbacks.restore {
            let call = Call::new(Borrow::Shared(worker), regions);
            call.run("restore", |it| {
                restore(it, callbacks.argument, &mut pointer)
            })?;
        }
        Ok(Registry::new().with(State {
            callbacks,
            regions,
            pointer,
        }))
    }

    fn phase(&self, worker: &mut Worker<'_>, &regions: &Regions, number: u64) -> Result<Phase<()>> {
        let phase = self.callbacks.phase.expect("checked by plurix_launch");
        let state = worker.external::<State>()?.pointer;
        let call = Call::new(Borrow::Exclusive(worker), regions);
        call.run("phase", |it| phase(it, state, number))
    }
}

fn zeroed<T: Plain>() -> T {
    T::new_zeroed()
}

/// Writes the C library's buffered output, so that it is published with the current phase.
fn flush_streams() {
    // SAFETY: a null pointer selects all streams.
    unsafe { libc::fflush(ptr::null_mut()) };
}

/// What the `restore` callback has created for one worker.
struct State {
    callbacks: Callbacks,
    regions: Regions,
    pointer: *mut c_void,
}

// SAFETY: a worker creates, uses and drops its state on one thread.
unsafe impl Send for State {}

impl ExternalState for State {
    fn save(&mut self, worker: &Worker<'_>) -> Result<()> {
        let Some(save) = self.callbacks.save else {
            return Ok(());
        };
        let call = Call::new(Borrow::Shared(worker), self.regions);
        call.run("save", |it| save(it, self.pointer)).map(drop)
    }
}

impl Drop for State {
    fn drop(&mut self) {
        if let Some(release) = self.callbacks.release {
            release(self.pointer);
        }
    }
}

/// The C type `plurix_worker`, which is valid during one call of a callback.
struct Call<'w, 't> {
    worker: Borrow<'w, 't>,
    regions: Regions,
    /// What the call returns to the team. An error is never replaced, so the C code cannot lose it
    /// by ignoring a return value.
    outcome: Result<Phase<()>>,
}

/// Only a phase has exclusive access to its worker, which a barrier requires.
enum Borrow<'w, 't> {
    Shared(&'w Worker<'t>),
    Exclusive(&'w mut Worker<'t>),
}

impl<'w, 't> Call<'w, 't> {
    fn new(worker: Borrow<'w, 't>, regions: Regions) -> Self {
        Self {
            worker,
            regions,
            outcome: Ok(Phase::Continue),
        }
    }

    fn run(mut self, name: &str, callback: impl FnOnce(&mut Self) -> c_int) -> Result<Phase<()>> {
        let code = callback(&mut self);
        flush_streams();
        if code != 0 {
            self.abort(format!("the {name} callback returned {code}"));
        }
        self.outcome
    }

    fn worker(&self) -> &Worker<'t> {
        match &self.worker {
            Borrow::Shared(worker) => worker,
            Borrow::Exclusive(worker) => worker,
        }
    }

    fn fail(&mut self, error: Error) -> c_int {
        if self.outcome.is_ok() {
            self.outcome = Err(error);
        }
        FAILED
    }

    fn abort(&mut self, message: String) -> c_int {
        self.fail(self.worker().abort(message))
    }

    /// Calls `copy` with the region that has the given number, if it contains the range.
    fn access(
        &mut self,
        (number, offset, length): (usize, usize, usize),
        buffer: *const u8,
        copy: impl FnOnce(&Worker<'t>, Region<u8>) -> Result<()>,
    ) -> c_int {
        let region = self.regions.get(number).copied().unwrap_or_else(zeroed);
        let size = region.len();
        if offset.saturating_add(length) > size {
            return self.abort(format!(
                "cannot access {length} bytes at offset {offset} of region {number}, which has \
                 {size} bytes; set its size in the setup callback"
            ));
        }
        match length {
            0 => 0,
            _ if buffer.is_null() => self.abort(format!("the buffer for region {number} is NULL")),
            _ => copy(self.worker(), region).map_or_else(|error| self.fail(error), |()| 0),
        }
    }
}

/// Returns a copy of a string, which is empty for a null pointer.
///
/// # Safety
/// `text` must be null or NUL-terminated.
unsafe fn to_string(text: *const c_char) -> String {
    // SAFETY: the caller guarantees the terminator.
    let text = (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) });
    text.unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns whether this library is part of the executable. Otherwise `plurix run` would not
/// recognize a team program, and would not copy the library to other hosts.
fn is_statically_linked() -> bool {
    let base_of = |address: *const c_void| {
        // SAFETY: `Dl_info` consists of pointers, for which zero is valid.
        let mut info: libc::Dl_info = unsafe { mem::zeroed() };
        // SAFETY: `dladdr` accepts any address, and writes only to `info`.
        unsafe { libc::dladdr(address, &raw mut info) };
        info.dli_fbase
    };
    // SAFETY: `getauxval` has no preconditions.
    let entry_point = unsafe { libc::getauxval(libc::AT_ENTRY) };
    base_of(entry_point as *const c_void) == base_of(is_statically_linked as *const c_void)
}

/// Runs a team program.
///
/// # Safety
/// The argument must meet the requirements in `plurix.h`.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_launch(program: Option<&Callbacks>) -> c_int {
    let reject = |reason: &str| {
        eprintln!("error: {reason}");
        BAD_ARGUMENT
    };
    let Some(&callbacks) = program.filter(|it| it.phase.is_some()) else {
        return reject("the program has no phase callback");
    };
    if callbacks.save.is_some() && callbacks.restore.is_none() {
        return reject("the program has a save callback, but no restore callback");
    }
    if !is_statically_linked() {
        return reject("plurix_launch cannot run in a shared library; link libplurix_capi.a");
    }
    // SAFETY: the caller passes a null pointer or a NUL-terminated string.
    let input = unsafe { to_string(callbacks.input) };
    flush_streams();
    let launched = launch(CProgram { callbacks, input });
    let reported = launched.map_err(|error| eprintln!("error: {error}"));
    reported.map_or(FAILED, |_| 0)
}

#[unsafe(no_mangle)]
extern "C" fn plurix_worker_index(call: &Call<'_, '_>) -> usize {
    call.worker().index()
}

#[unsafe(no_mangle)]
extern "C" fn plurix_worker_count(call: &Call<'_, '_>) -> usize {
    call.worker().count()
}

/// Copies part of a region to `buffer`.
///
/// # Safety
/// `buffer` must have `length` writable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_read(
    call: &mut Call<'_, '_>,
    region: usize,
    offset: usize,
    buffer: *mut u8,
    length: usize,
) -> c_int {
    call.access((region, offset, length), buffer, |worker, region| {
        // SAFETY: `access` has rejected a null pointer, and the caller guarantees the length.
        let buffer = unsafe { slice::from_raw_parts_mut(buffer, length) };
        worker.read_into(region, offset, buffer)
    })
}

/// Copies `buffer` to part of a region.
///
/// # Safety
/// `buffer` must have `length` readable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_write(
    call: &mut Call<'_, '_>,
    region: usize,
    offset: usize,
    buffer: *const u8,
    length: usize,
) -> c_int {
    call.access((region, offset, length), buffer, |worker, region| {
        // SAFETY: `access` has rejected a null pointer, and the caller guarantees the length.
        let buffer = unsafe { slice::from_raw_parts(buffer, length) };
        worker.write_from(region, offset, buffer)
    })
}

#[unsafe(no_mangle)]
extern "C" fn plurix_barrier(call: &mut Call<'_, '_>) -> c_int {
    match &mut call.worker {
        Borrow::Exclusive(worker) => (worker.barrier()).map_or_else(|it| call.fail(it), |()| 0),
        Borrow::Shared(_) => call.abort("plurix_barrier was called outside a phase".to_owned()),
    }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_finish(call: &mut Call<'_, '_>) -> c_int {
    match (&call.worker, &mut call.outcome) {
        (Borrow::Shared(_), _) => call.abort("plurix_finish was called outside a phase".to_owned()),
        (_, Ok(phase)) => {
            *phase = Phase::Done(());
            0
        }
        (_, Err(_)) => FAILED,
    }
}

/// Fails the current callback.
///
/// # Safety
/// `message` must be null or NUL-terminated.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_fail(call: &mut Call<'_, '_>, message: *const c_char) -> c_int {
    // SAFETY: the caller guarantees the terminator.
    call.abort(unsafe { to_string(message) })
}

/// Fails the current callback, and rolls the team back.
///
/// # Safety
/// `message` must be null or NUL-terminated.
#[unsafe(no_mangle)]
unsafe extern "C" fn plurix_state_lost(call: &mut Call<'_, '_>, message: *const c_char) -> c_int {
    // SAFETY: the caller guarantees the terminator.
    let reason = io::Error::other(unsafe { to_string(message) });
    call.fail(TeamError::ExternalStateLost(Arc::new(reason)).into())
}
