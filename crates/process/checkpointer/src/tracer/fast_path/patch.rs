//! Decides which call sites stop often enough to be [redirected](call_site) to the handler, and
//! patches them.
//!
//! The patched code and its trampolines are ordinary memory of the program, which forks and
//! checkpoints copy.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libc::*;
use plurix_undo::GrantTable;

use super::output_buffer::{self, OutputBuffer};
use super::{FastPath, Mailbox};
use crate::arch::call_site::{self, Instruction, REACH, Surroundings, TRAMPOLINE_BYTES};
use crate::arch::{SYSCALL_BYTES, handler, stub, syscall_table};
use crate::error::{Context as _, Error, Result};
use crate::memory::PAGE_BYTES;
use crate::procfs::{self, Vma};
use crate::sys::ptrace::{self, Syscall};
use crate::tracer::{Batch, GRANTS, HANDLER, OUTPUT, Process, ProcessTree, RESERVED, Tracee};

/// Number of stops after which a site is patched. They have cost about as much as patching does.
const STOPS_MIN: u64 = 32;
/// Number of stops after which later processes with the same executable patch a site immediately.
/// Short-lived processes, such as compilers, would otherwise exit before they gain anything.
const LEARNED_STOPS: u64 = 6;
/// Maximum number of learned sites.
const LEARNED_MAX: usize = 4096;
/// Maximum time to wait for the other threads of the process to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(20);
/// The usual `vm.mmap_min_addr`.
const ADDRESS_MIN: u64 = 1 << 16;
/// The values of [`handler::STATE`]: the shared memory is not mapped, is mapped, or must not be
/// used.
const DETACHED: u8 = 0;
const ATTACHED: u8 = 1;
const DISABLED: u8 = 2;
const ACTION: &str = "speed up a system call of the program";

/// A call site in any process that runs one executable.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SiteKey {
    executable: OsString,
    call: c_long,
    /// Address space randomization preserves the offset within a page.
    page_offset: u64,
}

/// The call sites that have stopped often in some process.
#[derive(Debug, Default)]
pub(in crate::tracer) struct HotSites(BTreeSet<SiteKey>);

impl HotSites {
    /// Counts a stop of `process` for system call `call` at `site`, and returns the site's count.
    /// The count of a site that is known to be hot starts at [`STOPS_MIN`].
    fn count_stop(&mut self, process: &mut Process, call: c_long, site: u64) -> u64 {
        let key = || SiteKey {
            executable: process.executable.path.clone(),
            call,
            page_offset: site % PAGE_BYTES,
        };
        let stops = process.stops.entry(site).or_default();
        *stops += 1;
        if *stops == 1 && self.0.contains(&key()) {
            *stops = STOPS_MIN;
        } else if *stops == LEARNED_STOPS && self.0.len() < LEARNED_MAX {
            self.0.insert(key());
        }
        *stops
    }
}

/// The changes to a process that let one call site use the handler.
#[derive(Debug, Clone, Copy)]
struct Patch {
    site: u64,
    /// The instruction to replace, unless the site is patched already.
    instruction: Option<Instruction>,
    /// Whether the process has yet to map the shared memory.
    must_attach: bool,
}

impl Patch {
    /// Examines the site of `call`. Returns `None` if nothing can or needs to be changed.
    fn plan(tracee: Tracee, call: &Syscall) -> Option<Self> {
        let site = call.instruction - SYSCALL_BYTES;
        let state = tracee.read(HANDLER + handler::STATE).unwrap_or(DISABLED);
        let code = Surroundings::read(tracee, site);
        let patch = Self {
            site,
            instruction: code.replaceable(),
            must_attach: state == DETACHED && handler::needs_shared_memory(call.number),
        };
        // A restored process is patched, but not attached.
        let has_work =
            patch.instruction.is_some() || (patch.must_attach && code.is_patched(tracee));
        (has_work && state != DISABLED).then_some(patch)
    }
}

/// Turns the handler off in a process whose own seccomp filter could forbid the handler's calls.
pub(in crate::tracer) fn disable(tracee: Tracee) -> Result<()> {
    let state = HANDLER + handler::STATE;
    tracee.write(state, &DISABLED).context(ACTION)
}

/// Sets [`handler::PID`]. It must be zero in a new process, and while processes share their memory.
pub(in crate::tracer) fn set_pid(tracee: Tracee, pid: i32) {
    let address = HANDLER + handler::PID;
    // Reading is cheaper than writing, which copies the page.
    if tracee.read(address).is_ok_and(|stored: i32| stored != pid) {
        // This fails only for a process that has been killed.
        let _ = tracee.write(address, &pid);
    }
}

/// Returns whether the process has no stub, or may have a seccomp filter of its own.
pub(in crate::tracer) fn is_disabled(tracee: Tracee) -> bool {
    tracee.read(HANDLER + handler::STATE).unwrap_or(DISABLED) == DISABLED
}

/// Returns a free page near `site` into which neither the heap nor the stack is likely to grow.
pub(crate) fn free_page(maps: &[Vma], site: u64) -> Option<u64> {
    let mut candidates = Vec::new();
    let mut gap_start = ADDRESS_MIN;
    for next in maps {
        if gap_start < next.range.start {
            // The stack grows down into a gap, and the heap grows up into it.
            if next.is_named("[stack]") {
                candidates.push(gap_start);
            } else {
                candidates.push(next.range.start - PAGE_BYTES);
            }
        }
        gap_start = next.range.end;
    }
    candidates
        .into_iter()
        .filter(|page| page.abs_diff(site) < REACH && !RESERVED.contains(page))
        .min_by_key(|page| page.abs_diff(site))
}

/// Returns whether the handler could perform `call`.
fn has_fast_path(call: &Syscall) -> bool {
    let only_opens = call.number == SYS_openat && call.arguments[2] as c_int & O_CREAT == 0;
    call.is_64_bit() && syscall_table::policy(call.number).has_fast_path && !only_opens
}

impl ProcessTree {
    /// Counts a stop, and patches its site if it stops often. Returns `true` if the thread will
    /// then repeat its call.
    pub(in crate::tracer) fn patch_if_hot(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<bool> {
        if !has_fast_path(call) || self.home.is_some() {
            return Ok(false);
        }
        let is_memory_shared = self.processes.is_any_borrowing_memory();
        let process = self.processes.get(tracee.pid);
        let site = call.instruction - SYSCALL_BYTES;
        let stops = self.hot_sites.count_stop(process, call.number, site);
        if stops < STOPS_MIN || process.obstacle.is_some() {
            return Ok(false);
        }
        if handler::needs_shared_memory(call.number) && !is_memory_shared {
            set_pid(tracee, tracee.pid);
        }

        // Attempts that fail are repeated with exponential backoff.
        let may_patch = stops.is_power_of_two()
            && process.borrows_memory_since.is_none()
            && self.tasks.check_loaded().is_ok()
            && self.tasks.check(tracee.pid).is_ok();
        if !may_patch {
            return Ok(false);
        }
        let Some(patch) = Patch::plan(tracee, call) else {
            return Ok(false);
        };
        if !self.stop_siblings(tracee)? {
            return Ok(false);
        }
        self.patch_and_repeat(tracee, call, patch)?;
        Ok(true)
    }

    /// Applies `patch`, and makes the thread repeat `call`, in the handler if possible.
    fn patch_and_repeat(&mut self, tracee: Tracee, call: &Syscall, patch: Patch) -> Result<()> {
        tracee.repeat_syscall(call.number)?;
        match self.apply_patch(tracee, patch) {
            // A process that has reached one of its limits keeps the slow path.
            Err(Error::System { .. }) => return Ok(()),
            result => result?,
        }
        // Repeating the call in the handler saves a stop, unless the thread stops at every call.
        if !self.tasks.get(tracee.tid).is_watched() {
            let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
            handler::enter(&mut registers, patch.site);
            ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        }
        Ok(())
    }

    /// Stops the other threads of a process until their events are handled. Returns `false` if that
    /// takes too long, or if a pause has begun.
    fn stop_siblings(&mut self, tracee: Tracee) -> Result<bool> {
        if self.tasks.iter().any(|task| task.is_paused) {
            return Ok(false);
        }
        let mut running = self.tasks.threads(tracee.pid);
        running.retain(|&tid| tid != tracee.tid && !self.io_threads.is_parked(tid));
        for &tid in &running {
            self.tasks.interrupt(&mut self.processes, tid)?;
        }
        let start = Instant::now();
        while !self.events.has_events_of(&running)? {
            if start.elapsed() > STOP_TIMEOUT {
                return Ok(false);
            }
            std::thread::yield_now();
        }
        Ok(true)
    }

    /// Returns the memory that all processes share with the tracer. The first call creates it.
    fn fast_path(&mut self) -> Result<&FastPath> {
        match &mut self.events.fast_path {
            Some(fast_path) => Ok(fast_path),
            absent => {
                let recorder = &self.files.recorder;
                let output = OutputBuffer::new(&self.streams[1..]).context(ACTION)?;
                let mailbox = Mailbox::new(&output.file, Arc::clone(recorder)).context(ACTION)?;
                Ok(absent.insert(FastPath {
                    grants: Arc::clone(recorder.grant_table()),
                    output,
                    mailbox,
                }))
            }
        }
    }

    /// Changes the code of a process whose threads are all stopped.
    fn apply_patch(&mut self, tracee: Tracee, patch: Patch) -> Result<()> {
        let maps = procfs::maps(tracee.pid)?;
        let mut batch = Batch::default();
        let mut trampoline = None;
        if patch.instruction.is_some() {
            trampoline = allocate_trampoline(tracee, &maps, patch.site, &mut batch);
        }
        if patch.must_attach {
            map_shared_memory(self.fast_path()?, &mut batch);
        }
        self.events.run(tracee, &mut batch)?;

        let memory = tracee.open_memory().context(ACTION)?;
        if patch.must_attach {
            let state = HANDLER + handler::STATE;
            memory.write_all_at(&[ATTACHED], state).context(ACTION)?;
        }
        if let (Some(instruction), Some(address)) = (patch.instruction, trampoline) {
            call_site::redirect(&memory, patch.site, instruction, address).context(ACTION)?;
        }
        Ok(())
    }
}

/// Adds the calls that map the memory of `fast_path` into a process.
fn map_shared_memory(fast_path: &FastPath, batch: &mut Batch) {
    let access = (PROT_READ | PROT_WRITE) as u64;
    let flags = (MAP_SHARED | MAP_FIXED) as u64;
    for (file, address, length) in [
        (&fast_path.grants.file, GRANTS, GrantTable::BYTES),
        (&fast_path.output.file, OUTPUT, output_buffer::BYTES),
    ] {
        let path = batch.put(format!("{}\0", procfs::path_of(file).display()).as_bytes());
        batch.call(ACTION, stub::OPEN, &[path, O_RDWR as u64]);
        batch.call(
            ACTION,
            SYS_mmap,
            &[address, length, access, flags, stub::OPENED],
        );
        batch.call(ACTION, SYS_close, &[stub::OPENED]);
    }
}

/// Returns an unused address for the trampoline of `site`. If necessary, `batch` maps its page.
/// Returns `None` unless the site is in private, read-only code.
fn allocate_trampoline(tracee: Tracee, maps: &[Vma], site: u64, batch: &mut Batch) -> Option<u64> {
    let is_code = |vma: &&Vma| vma.protection == PROT_READ | PROT_EXEC && !vma.is_shared;
    if !maps
        .iter()
        .filter(is_code)
        .any(|vma| vma.range.contains(&site))
    {
        return None;
    }

    // A page of trampolines is anonymous, and starts with one.
    let is_trampoline = |address| call_site::site_of(tracee, address).is_some();
    for vma in maps.iter().filter(is_code) {
        let page = vma.range.start;
        if vma.inode == 0 && page.abs_diff(site) < REACH && is_trampoline(page) {
            let mut slots = (page..page + PAGE_BYTES).step_by(TRAMPOLINE_BYTES);
            if let Some(unused) = slots.find(|slot| !is_trampoline(*slot)) {
                return Some(unused);
            }
        }
    }
    let page = free_page(maps, site)?;
    batch.map(ACTION, page..page + PAGE_BYTES, PROT_EXEC);
    Some(page)
}
