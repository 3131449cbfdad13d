//! Decides which call sites stop often enough to be [redirected](call_site) to the handler, and
//! patches them.
//!
//! The patched code and its trampolines are ordinary memory of the program, which forks and
//! checkpoints copy.
//!
//! A *site* is the address of a `syscall` instruction. The *handler* is the code of the fast path,
//! injected at the address `HANDLER`, which makes frequent calls without a ptrace stop. A process
//! is *attached* once it has mapped the memory that the handler shares with the tracer.
//!
//! Patching replaces the instruction before a site with a jump to a *trampoline*: a few nearby
//! instructions that lead to the handler. A `Batch` is a list of system calls that the tracer makes
//! a stopped process execute. `RESERVED` is the address range of the tracer's injected memory.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libc::*;
use plurix_undo::{GrantTable, Recorder};

use super::{FastPath, output_buffer};
use crate::arch::call_site::{self, Instruction, REACH, Surroundings, TRAMPOLINE_BYTES};
use crate::arch::{SYSCALL_BYTES, handler, stub, syscall_table};
use crate::container::is_contained;
use crate::error::{Context as _, Error, Result};
use crate::memory::PAGE_BYTES;
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Syscall};
use crate::tracer::io_threads::IoThreads;
use crate::tracer::{
    Batch, Events, GRANTS, HANDLER, OUTPUT, Process, Processes, RESERVED, RelayedStreams, Tasks,
    Tracee,
};

/// Number of stops after which a site is patched. They have cost about as much as patching does.
const STOPS_MIN: u64 = 32;
/// Number of stops after which later processes with the same executable patch a site immediately.
/// Short-lived processes, such as compilers, would otherwise exit before they gain anything.
const LEARNED_STOPS: u64 = 6;
/// Number of processes that patch a learned site immediately, before it must be learned again. A
/// patched site shows nothing of its use, and the subshells of a busy shell may each need it once.
const PATCHES_PER_LEARNING: u32 = 32;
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
    executable: String,
    call: c_long,
    /// Address space randomization preserves the offset within a page.
    page_offset: u64,
}

/// The call sites that have stopped often in some process.
#[derive(Debug, Default)]
pub(in crate::tracer) struct HotSites {
    /// For each learned site, the number of further processes that will patch it immediately.
    learned: BTreeMap<SiteKey, u32>,
}

impl HotSites {
    /// Counts a ptrace stop of `process` for system call `call` at the address `site`, and returns
    /// the site's count. The caller patches the site once the count reaches [`STOPS_MIN`].
    ///
    /// A site is *learned* once it has stopped `LEARNED_STOPS` times in any process. In the next
    /// processes with the same executable, its count starts at `STOPS_MIN`, because a short-lived
    /// process would otherwise exit before it gains anything.
    fn count_stop(&mut self, process: &mut Process, call: c_long, site: u64) -> u64 {
        let key = || SiteKey {
            executable: process.executable.requested_path.clone(),
            call,
            page_offset: site % PAGE_BYTES,
        };
        let stops = process.stops_by_site.entry(site).or_default();
        *stops += 1;
        if *stops == 1 && self.take_immediate_patch(key()) {
            *stops = STOPS_MIN;
        } else if *stops == LEARNED_STOPS && self.learned.len() < LEARNED_MAX {
            self.learned.insert(key(), PATCHES_PER_LEARNING);
        }
        *stops
    }

    /// Returns whether `site` is learned, and counts one more process that relies on that.
    fn take_immediate_patch(&mut self, site: SiteKey) -> bool {
        let Some(remaining) = self.learned.get_mut(&site) else {
            return false;
        };
        *remaining -= 1;
        if *remaining == 0 {
            self.learned.remove(&site);
        }
        true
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
    /// Determines what must change in the process so that `call` can use the fast path: replacing
    /// an instruction at the call site, *attaching* (mapping) the memory that is shared with the
    /// tracer, or both. Returns `None` if nothing can or needs to be changed.
    fn plan(tracee: Tracee, call: &Syscall) -> Option<Self> {
        // `call.instruction` is the address after the `syscall` instruction.
        let site = call.instruction - SYSCALL_BYTES;
        let state = handler_state(tracee).unwrap_or(DETACHED);
        // The bytes around the site. They have a `replaceable` instruction only if they are a known
        // system call wrapper of a C library, and are not patched yet.
        let code = Surroundings::read(tracee, site);
        let instruction = code.replaceable();
        let must_attach = state == DETACHED && handler::needs_shared_memory(call.number);

        // After a restore, a site can lack only the shared memory, because checkpoints contain the
        // patched code but not that memory.
        let only_lacks_memory = instruction.is_none() && must_attach && code.is_patched(tracee);
        let has_work = instruction.is_some() || only_lacks_memory;
        (has_work && state != DISABLED).then_some(Self {
            site,
            instruction,
            must_attach,
        })
    }
}

/// Reads [`handler::STATE`]. Returns `None` for a process that lacks the injected code.
fn handler_state(tracee: Tracee) -> Option<u8> {
    tracee.read(HANDLER + handler::STATE).ok()
}

/// Turns the handler off in a process whose own seccomp filter could forbid the handler's calls.
pub(in crate::tracer) fn disable(tracee: Tracee) -> Result<()> {
    let state = HANDLER + handler::STATE;
    tracee.write(state, &DISABLED).context(ACTION)
}

/// Sets [`handler::PID`]. It must be zero in a new process, and while processes share their memory.
pub(in crate::tracer) fn set_cached_pid(tracee: Tracee, pid: i32) {
    let address = HANDLER + handler::PID;
    // Reading is cheaper than writing, which copies the page.
    if tracee.read(address).is_ok_and(|stored: i32| stored != pid) {
        // This fails only for a process that has been killed.
        let _ = tracee.write(address, &pid);
    }
}

/// Returns whether the process has no stub, or may have a seccomp filter of its own.
pub(in crate::tracer) fn is_disabled(tracee: Tracee) -> bool {
    handler_state(tracee).is_none_or(|state| state == DISABLED)
}

/// Returns the address of an unmapped page for trampolines, within the reach of a jump from `site`.
/// Each gap between the mappings in `maps` offers one candidate, and the nearest wins.
pub(crate) fn free_page(maps: &[Vma], site: u64) -> Option<u64> {
    let mut candidates = Vec::new();
    let mut gap_start = ADDRESS_MIN;
    for next in maps {
        if gap_start < next.range.start {
            // Keep clear of growing memory: the stack grows down from the top of a gap, and the
            // heap grows up from the bottom.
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

/// Patches the hot call sites of a job. A thread that moves to another host finds a handler without
/// shared memory there, which returns to the original instruction.
pub(in crate::tracer) struct Patcher<'a> {
    pub(in crate::tracer) hot_sites: &'a mut HotSites,
    pub(in crate::tracer) tasks: &'a mut Tasks,
    pub(in crate::tracer) processes: &'a mut Processes,
    pub(in crate::tracer) events: &'a mut Events,
    pub(in crate::tracer) io_threads: &'a IoThreads,
    pub(in crate::tracer) recorder: &'a Arc<Recorder>,
    pub(in crate::tracer) streams: &'a RelayedStreams,
}

impl Patcher<'_> {
    /// Counts the ptrace stop of `tracee` for `call`. If the call site stops often, patches it to
    /// enter the handler, and stores the process id in the handler's cache.
    ///
    /// Returns `true` if the thread has been set up to repeat its call, so that the caller must
    /// only resume it. After `false`, the caller handles the call as usual.
    pub(in crate::tracer) fn patch_if_hot(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<bool> {
        if !has_fast_path(call) {
            return Ok(false);
        }

        let has_vfork_child = self.processes.has_vfork_child();
        let process = self.processes.get(tracee.pid);
        let site = call.instruction - SYSCALL_BYTES;
        let stops = self.hot_sites.count_stop(process, call.number, site);
        if stops < STOPS_MIN || !process.is_prepared() {
            return Ok(false);
        }

        // The handler needs the process id to lock shared memory, and the cache saves it a system
        // call. Skip this while a `vfork` child may share the cache, and would read the wrong id.
        let may_cache_pid = handler::needs_shared_memory(call.number) && !has_vfork_child;
        if may_cache_pid {
            self.processes.has_cached_pids = true;
            set_cached_pid(tracee, tracee.pid);
        }

        // Trying only at powers of two gives failed attempts an exponential backoff.
        let is_attempt_due = stops.is_power_of_two();
        if !is_attempt_due || !self.may_patch(tracee.pid) {
            return Ok(false);
        }
        let Some(patch) = Patch::plan(tracee, call) else {
            return Ok(false);
        };
        if !self.try_stop_other_threads(tracee)? {
            return Ok(false);
        }
        self.patch_and_repeat(tracee, call, patch)?;
        if may_cache_pid {
            // The process may have got the handler only now.
            set_cached_pid(tracee, tracee.pid);
        }
        Ok(true)
    }

    /// Returns whether process `pid` has its own, fully restored memory, and no obstacle such as a
    /// sandbox, which could forbid the system calls that patching makes in it.
    pub(super) fn may_patch(&mut self, pid: Pid) -> bool {
        self.processes.get(pid).vfork_child_since.is_none()
            && self.tasks.check_loaded().is_ok()
            && self.tasks.check_obstacles(pid).is_ok()
            // The fast path maps memory of the tracer, which a container cannot open.
            && !is_contained(pid)
    }

    /// Applies `patch`, which redirects a call site to the fast path's injected handler, and sets
    /// up the thread to start `call` again when it is resumed. If a system call for the patch
    /// fails, the thread repeats its call without the patch.
    fn patch_and_repeat(&mut self, tracee: Tracee, call: &Syscall, patch: Patch) -> Result<()> {
        // Patching runs other system calls in this thread, so its own call must start over.
        tracee.repeat_syscall(call.number)?;
        match self.apply_patch(tracee, patch) {
            // A process that has reached a resource limit keeps stopping at this site, but works.
            Err(Error::System { .. }) => return Ok(()),
            result => result?,
        }

        // The repeated call starts at the `syscall` instruction, after the new jump, and would stop
        // again. Enter the handler directly instead, unless the tracer needs to see the thread's
        // next call anyway, for example to correct its result.
        if !self.tasks.get(tracee.tid).needs_syscall_stops() {
            let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
            handler::enter(&mut registers, patch.site);
            ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        }
        Ok(())
    }

    /// Stops the other threads in the process of `tracee`, so that none executes code while it is
    /// being patched. Their events stay queued, and the event loop resumes them later.
    ///
    /// Returns `false` if they do not stop in time, or if a checkpoint has begun to pause the job.
    pub(super) fn try_stop_other_threads(&mut self, tracee: Tracee) -> Result<bool> {
        let is_pausing_for_checkpoint = self.tasks.iter().any(|task| task.is_paused);
        if is_pausing_for_checkpoint {
            return Ok(false);
        }

        let mut running = self.tasks.threads(tracee.pid);
        // A *parked* thread is stopped already, while the tracer does disk I/O for its system call.
        running.retain(|&tid| tid != tracee.tid && !self.io_threads.is_parked(tid));
        for &tid in &running {
            self.tasks.interrupt(self.processes, tid)?;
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

    /// Returns the memory that the fast path of all processes shares with the tracer. The first
    /// call creates it.
    fn ensure_fast_path(&mut self) -> Result<&FastPath> {
        match &mut self.events.fast_path {
            Some(fast_path) => Ok(fast_path),
            unset_field => {
                let fast_path = FastPath::new(self.recorder, self.streams).context(ACTION)?;
                Ok(unset_field.insert(fast_path))
            }
        }
    }

    /// Makes a call site enter the fast path, in a process whose threads are all stopped. As
    /// `patch` requires, this maps the memory that is shared with the tracer (*attaching*), and
    /// replaces an instruction with a jump to a new trampoline.
    fn apply_patch(&mut self, tracee: Tracee, patch: Patch) -> Result<()> {
        // First create the mappings, with system calls that the process makes itself.
        let maps = procfs::maps(tracee.pid)?;
        let mut batch = Batch::default();
        // `None` if the site is patched already, or cannot be patched after all and keeps stopping.
        let redirection = patch.instruction.and_then(|instruction| {
            let trampoline = allocate_trampoline(tracee, &maps, patch.site, &mut batch)?;
            Some((instruction, trampoline))
        });
        if patch.must_attach {
            map_shared_memory(self.ensure_fast_path()?, &mut batch);
        }
        self.events.ensure_stub(tracee)?;
        self.events.run(tracee, &mut batch)?;

        // Then write to the read-only code, which is possible through `/proc/PID/mem`.
        let memory = tracee.open_memory().context(ACTION)?;
        if patch.must_attach {
            // This byte tells the handler that it may now use the shared memory.
            let state = HANDLER + handler::STATE;
            memory.write_all_at(&[ATTACHED], state).context(ACTION)?;
        }
        if let Some((instruction, trampoline)) = redirection {
            call_site::redirect(&memory, patch.site, instruction, trampoline).context(ACTION)?;
        }
        Ok(())
    }
}

/// Adds the system calls to `batch` with which a traced process maps the shared files of
/// `fast_path`, each at its fixed address.
fn map_shared_memory(fast_path: &FastPath, batch: &mut Batch) {
    let access = (PROT_READ | PROT_WRITE) as u64;
    let flags = (MAP_SHARED | MAP_FIXED) as u64;
    for (file, address, length) in [
        (&fast_path.grants.file, GRANTS, GrantTable::BYTES),
        (&fast_path.output.file, OUTPUT, output_buffer::BYTES),
    ] {
        // The process opens the companion's descriptor through `/proc`. `stub::OPENED` stands for
        // the resulting descriptor in the calls that follow.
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

/// Returns an unused address for the trampoline through which the call at `site` will jump to the
/// fast path. Prefers an existing page of trampolines, and otherwise adds a call to `batch` that
/// maps a new page.
///
/// Returns `None` if no page is within the reach of a jump, or if the site is not in private,
/// read-only code and therefore must not be patched.
fn allocate_trampoline(tracee: Tracee, maps: &[Vma], site: u64, batch: &mut Batch) -> Option<u64> {
    let is_code = |vma: &&Vma| vma.protection == PROT_READ | PROT_EXEC && !vma.is_shared;
    let code_mappings = || maps.iter().filter(is_code);
    let is_patchable = code_mappings().any(|vma| vma.range.contains(&site));
    if !is_patchable {
        return None;
    }
    if let Some(slot) = code_mappings().find_map(|vma| unused_trampoline_slot(tracee, vma, site)) {
        return Some(slot);
    }
    let page = free_page(maps, site)?;
    batch.map(ACTION, page..page + PAGE_BYTES, PROT_EXEC);
    Some(page)
}

/// Returns the address of an unused slot, if the mapping `code` is a page of trampolines within the
/// reach of a jump from `site`. Such a page is anonymous, and starts with a trampoline.
fn unused_trampoline_slot(tracee: Tracee, code: &Vma, site: u64) -> Option<u64> {
    let is_trampoline = |address| call_site::site_of(tracee, address).is_some();
    let page = code.range.start;
    let is_anonymous = code.inode == 0;
    let is_usable = is_anonymous && page.abs_diff(site) < REACH && is_trampoline(page);
    if !is_usable {
        return None;
    }
    let mut slots = (page..page + PAGE_BYTES).step_by(TRAMPOLINE_BYTES);
    slots.find(|slot| !is_trampoline(*slot))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a new process that makes `calls` calls at one site. Returns whether it patches the
    /// site.
    fn patches(sites: &mut HotSites, calls: u64) -> bool {
        let mut process = Process::default();
        (0..calls).any(|_| sites.count_stop(&mut process, SYS_write, 0x1234) >= STOPS_MIN)
    }

    #[test]
    fn a_site_stays_learned_only_while_processes_use_it_often() {
        for (calls, expected) in [(1, 32), (LEARNED_STOPS, 97)] {
            let mut sites = HotSites::default();
            assert!(!patches(&mut sites, LEARNED_STOPS));
            let patching = (0..100).filter(|_| patches(&mut sites, calls));
            assert_eq!(patching.count(), expected);
        }
    }
}
