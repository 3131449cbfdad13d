//! Redirects call sites to the handler.
//!
//! The five-byte instruction in front of `syscall` is replaced with a jump of the same length, so
//! no branch target and no stopped thread is affected. The jump leads to a *trampoline* within
//! 2 GiB. Both are ordinary memory of the program, which forks and checkpoints copy.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libc::*;
use plurix_undo::GrantTable;

use super::output_buffer::{self, OutputBuffer};
use super::{CALLS, FastPath, Mailbox};
use crate::arch::{Registers, SYSCALL_BYTES, handler, stub};
use crate::error::{Context as _, Error, Result};
use crate::memory::PAGE_BYTES;
use crate::procfs::{self, Vma};
use crate::sys::ptrace::{self, Syscall};
use crate::tracer::syscalls::repeat_syscall;
use crate::tracer::{Batch, GRANTS, HANDLER, OUTPUT, ProcessTree, RESERVED, Tracee};

/// Number of stops after which a site is patched. They have cost about as much as patching does.
const STOPS_MIN: u64 = 32;
/// Number of stops after which later processes with the same executable patch a site immediately.
/// Short-lived processes, such as compilers, would otherwise exit before they gain anything.
const LEARNED_STOPS: u64 = 6;
/// Maximum number of learned sites.
const LEARNED_MAX: usize = 4096;
/// Maximum time to wait for the other threads of the process to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(20);
/// Maximum distance between a site and its trampoline.
const REACH: u64 = 0x7f00_0000;
const JUMP_BYTES: u64 = 5;
const TRAMPOLINE_BYTES: usize = 32;
/// The values of [`handler::STATE`].
const DETACHED: u8 = 0;
const ATTACHED: u8 = 1;
const DISABLED: u8 = 2;
const ACTION: &str = "speed up a system call of the program";

/// Returns the instruction to replace, if the `code` from six bytes in front of `syscall` on is a
/// wrapper of a C library. Other code, such as that of Go, may lack the stack for the handler.
fn replaceable(code: [u8; 14]) -> Option<[u8; 5]> {
    match code {
        // A prefix would make this another instruction.
        [0x40..=0x4f, 0xb8, ..] => None,
        // mov eax, NUMBER; syscall; cmp rax, -4096
        [_, 0xb8, _, _, 0, 0, 0x0f, 0x05, 0x48, 0x3d, 0 | 1, 0xf0, 0xff, 0xff]
        // mov rax, [rsp + 16]; syscall (a single thread in glibc 2.41)
        | [_, 0x48, 0x8b, 0x44, 0x24, 0x10, 0x0f, 0x05, 0x5b, 0xc3, ..]
        // mov [rsp + 8], r11; syscall (cancellation points in musl and glibc 2.41)
        | [0x08, 0x4c, 0x89, 0x5c, 0x24, 0x08, 0x0f, 0x05, 0xc3, ..] => code[1..].first_chunk().copied(),
        _ => None,
    }
}

/// Returns `instruction; mov rcx, site; mov r11, HANDLER; jmp r11`. A call destroys both registers.
fn trampoline(instruction: &[u8], site: u64) -> Vec<u8> {
    let (site, handler) = (site.to_le_bytes(), HANDLER.to_le_bytes());
    [
        instruction,
        &[0x48, 0xb9],
        &site,
        &[0x49, 0xbb],
        &handler,
        &[0x41, 0xff, 0xe3],
    ]
    .concat()
}

/// Returns the call site of the trampoline at `address`, if there is one.
fn site_of(tracee: Tracee, address: u64) -> Option<u64> {
    let code: [u8; TRAMPOLINE_BYTES] = tracee.read(address).ok()?;
    let site = u64::from_le_bytes(*code[7..].first_chunk()?);
    code.starts_with(&trampoline(&code[..5], site))
        .then_some(site)
}

/// Returns whether the `code` around `site` jumps to its trampoline. See [`replaceable`].
fn is_patched(tracee: Tracee, site: u64, code: [u8; 14]) -> bool {
    let [_, opcode, a, b, c, d, ..] = code;
    let target = site.wrapping_add_signed(i32::from_le_bytes([a, b, c, d]).into());
    opcode == 0xe9 && site_of(tracee, target) == Some(site)
}

/// Moves a thread that has stopped in a trampoline to its call site.
pub(super) fn leave_trampoline(tracee: Tracee, mut registers: Registers) -> io::Result<()> {
    let offset = registers.instruction_pointer() % TRAMPOLINE_BYTES as u64;
    let Some(site) = site_of(tracee, registers.instruction_pointer() - offset) else {
        return Ok(());
    };
    registers.set_instruction_pointer(if offset == 0 { site - JUMP_BYTES } else { site });
    ptrace::set_registers(tracee.tid, registers)
}

/// Turns the handler off in a process whose own seccomp filter could forbid the handler's calls.
pub(in crate::tracer) fn disable(tracee: Tracee) -> Result<()> {
    let state = HANDLER + handler::STATE;
    tracee.write(state, &DISABLED).context(ACTION)
}

/// Sets [`handler::PID`]. It must be zero in a new process, and while processes share their memory.
pub(in crate::tracer) fn set_pid(tracee: Tracee, pid: i32) {
    let address = HANDLER + handler::PID;
    if tracee.read(address).is_ok_and(|it: i32| it != pid) {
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
    let ends = std::iter::once(1 << 16).chain(maps.iter().map(|it| it.range.end));
    let gaps = ends.zip(maps).filter(|(end, next)| *end < next.range.start);
    let pages = gaps.map(|(end, next)| match next.is_named("[stack]") {
        true => end,
        false => next.range.start - PAGE_BYTES,
    });
    let usable = pages.filter(|it| it.abs_diff(site) < REACH && !RESERVED.contains(it));
    usable.min_by_key(|it| it.abs_diff(site))
}

impl ProcessTree {
    /// Counts a stop, and patches its site if it stops often. Returns `true` if the thread will
    /// then repeat its call.
    pub(in crate::tracer) fn patch_if_hot(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<bool> {
        let only_opens = call.number == SYS_openat && call.arguments[2] as c_int & O_CREAT == 0;
        if !CALLS.contains(&call.number) || only_opens || !call.is_64_bit() || self.home.is_some() {
            return Ok(false);
        }
        let mut processes = self.processes.by_id.values();
        let is_borrowed = processes.any(|it| it.borrows_memory_since.is_some());
        let program = self.processes.get(tracee.pid);
        let site = call.instruction - SYSCALL_BYTES;
        let (stops, learned) = (program.stops.entry(site).or_default(), &mut self.hot_sites);
        // Randomization preserves the offset within a page.
        let offset = site % PAGE_BYTES;
        let key = || (program.executable.path.clone(), call.number, offset);
        *stops += 1;
        if *stops == 1 && learned.contains(&key()) {
            *stops = STOPS_MIN;
        } else if *stops == LEARNED_STOPS && learned.len() < LEARNED_MAX {
            learned.insert(key());
        }
        // `readlink` needs neither the shared memory nor its locks.
        let is_readlink = call.number == SYS_readlink;
        if *stops >= STOPS_MIN && !is_readlink && !is_borrowed && program.obstacle.is_none() {
            set_pid(tracee, tracee.pid);
        }
        if *stops < STOPS_MIN
            || !stops.is_power_of_two()
            || program.obstacle.is_some()
            || program.borrows_memory_since.is_some()
            || self.tasks.check_loaded().is_err()
            || self.tasks.check(tracee.pid).is_err()
        {
            return Ok(false);
        }
        let state = tracee.read(HANDLER + handler::STATE).unwrap_or(DISABLED);
        let code: [u8; 14] = tracee.read(site - JUMP_BYTES - 1).unwrap_or_default();
        let must_attach = state == DETACHED && !is_readlink;
        // A restored process is patched, but not attached.
        let has_work =
            replaceable(code).is_some() || (must_attach && is_patched(tracee, site, code));
        if !has_work || state == DISABLED || !self.stop_siblings(tracee)? {
            return Ok(false);
        }
        repeat_syscall(tracee, call.number)?;

        match self.patch(tracee, site, replaceable(code), must_attach) {
            // A process that has reached one of its limits keeps the slow path.
            Err(Error::System { .. }) => return Ok(true),
            result => result?,
        }
        // Repeating the call in the handler saves a stop, unless the thread stops at every call.
        if !self.tasks.get(tracee.tid).is_watched() {
            let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
            handler::enter(&mut registers, site);
            ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        }
        Ok(true)
    }

    /// Stops the other threads of a process until their events are handled, unless that takes long.
    fn stop_siblings(&mut self, tracee: Tracee) -> Result<bool> {
        let mut others = self.tasks.threads(tracee.pid);
        others.retain(|it| *it != tracee.tid && !self.io_threads.is_parked(*it));
        if self.tasks.iter().any(|it| it.is_paused) {
            return Ok(false);
        }
        for tid in &others {
            self.tasks.interrupt(&mut self.processes, *tid)?;
        }
        let start = Instant::now();
        while !self.events.has_events_of(&others)? {
            if start.elapsed() > STOP_TIMEOUT {
                return Ok(false);
            }
            std::thread::yield_now();
        }
        Ok(true)
    }

    /// Adds the calls that map the shared memory into a process.
    fn attach_handler(&mut self, batch: &mut Batch) -> Result<()> {
        let shared = match &mut self.events.fast_path {
            Some(shared) => shared,
            none => {
                let (recorder, output) = (
                    &self.files.recorder,
                    OutputBuffer::new(&self.streams[1..]).context(ACTION)?,
                );
                none.insert(FastPath {
                    grants: Arc::clone(recorder.grant_table()),
                    mailbox: Mailbox::new(&output.file, Arc::clone(recorder)).context(ACTION)?,
                    output,
                })
            }
        };
        let access = (PROT_READ | PROT_WRITE) as u64;
        let flags = (MAP_SHARED | MAP_FIXED) as u64;
        for (file, address, length) in [
            (&shared.grants.file, GRANTS, GrantTable::BYTES),
            (&shared.output.file, OUTPUT, output_buffer::BYTES),
        ] {
            let path = batch.put(format!("{}\0", procfs::path_of(file).display()).as_bytes());
            batch.call(ACTION, SYS_open, &[path, O_RDWR as u64]);
            let arguments = [address, length, access, flags, stub::OPENED];
            batch.call(ACTION, SYS_mmap, &arguments);
            batch.call(ACTION, SYS_close, &[stub::OPENED]);
        }
        Ok(())
    }

    /// Replaces the `instruction` at `site`, if there is one, and turns the handler on.
    fn patch(
        &mut self,
        tracee: Tracee,
        site: u64,
        instruction: Option<[u8; 5]>,
        must_attach: bool,
    ) -> Result<()> {
        let (maps, mut batch) = (procfs::maps(tracee.pid)?, Batch::default());
        let target = instruction
            .and_then(|it| Some((it, allocate_trampoline(tracee, &maps, site, &mut batch)?)));
        if must_attach {
            self.attach_handler(&mut batch)?;
        }
        self.events.run(tracee, &mut batch)?;
        let memory = tracee.open_memory().context(ACTION)?;
        let write = |address, bytes: &[u8]| memory.write_all_at(bytes, address).context(ACTION);
        if must_attach {
            write(HANDLER + handler::STATE, &[ATTACHED])?;
        }
        if let Some((instruction, address)) = target {
            let distance = (address.wrapping_sub(site) as u32).to_le_bytes();
            write(address, &trampoline(&instruction, site))?;
            write(site - JUMP_BYTES, &[&[0xe9][..], &distance].concat())?;
        }
        Ok(())
    }
}

/// Returns an unused address for the trampoline of `site`. If necessary, `batch` maps its page.
fn allocate_trampoline(tracee: Tracee, maps: &[Vma], site: u64, batch: &mut Batch) -> Option<u64> {
    let is_code = |it: &&Vma| it.protection == PROT_READ | PROT_EXEC && !it.is_shared;
    let code = || maps.iter().filter(is_code);
    code().find(|it| it.range.contains(&site))?;
    let pages = code().filter(|it| it.inode == 0).map(|it| it.range.start);
    let unused = pages
        .filter(|it| it.abs_diff(site) < REACH && site_of(tracee, *it).is_some())
        .flat_map(|it| (it..it + PAGE_BYTES).step_by(TRAMPOLINE_BYTES))
        .find(|it| site_of(tracee, *it).is_none());
    unused.or_else(|| {
        free_page(maps, site).inspect(|it| batch.map(ACTION, *it..it + PAGE_BYTES, PROT_EXEC))
    })
}
