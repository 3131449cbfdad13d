//! Redirects call sites to the handler.
//!
//! The five-byte instruction in front of `syscall` is replaced with a jump of the same length, so
//! no branch target and no stopped thread is affected. The jump leads to a *trampoline* within
//! 2 GiB. Both are ordinary memory of the program, which forks and checkpoints copy.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libc::*;
use plurix_undo::GrantTable;

use super::output_buffer::{self, OutputBuffer};
use super::{CALLS, FastPath};
use crate::error::{Context as _, Error, Result};
use crate::memory::PAGE_BYTES;
use crate::procfs::{self, Vma};
use crate::sys::handler;
use crate::sys::ptrace::{self, Registers, Syscall};
use crate::tracer::syscalls::{SYSCALL_BYTES, repeat_syscall};
use crate::tracer::{Batch, GRANTS, HANDLER, OUTPUT, Process, RESERVED, Tracee};

/// Number of stops after which a site is patched. They have cost about as much as patching does.
const STOPS_MIN: u64 = 32;
/// The same for `readlink`, for which the process need not map the shared memory.
const READLINK_STOPS_MIN: u64 = 4;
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

/// Moves a thread that has stopped in a trampoline to its call site.
pub(super) fn leave_trampoline(tracee: Tracee, mut registers: Registers) -> io::Result<()> {
    let offset = registers.rip % TRAMPOLINE_BYTES as u64;
    let Some(site) = site_of(tracee, registers.rip - offset) else {
        return Ok(());
    };
    registers.rip = if offset == 0 { site - JUMP_BYTES } else { site };
    ptrace::set_registers(tracee.tid, registers)
}

/// Turns the handler off in a process whose own seccomp filter could forbid the handler's calls.
pub(in crate::tracer) fn disable(tracee: Tracee) -> Result<()> {
    tracee
        .write(HANDLER + handler::STATE, &DISABLED)
        .context(ACTION)
}

/// Sets [`handler::PID`]. It must be zero in a new process, and while processes share their memory.
pub(in crate::tracer) fn set_pid(tracee: Tracee, pid: i32) {
    if tracee
        .read(HANDLER + handler::PID)
        .is_ok_and(|it: i32| it != pid)
    {
        // This fails only for a process that has been killed.
        let _ = tracee.write(HANDLER + handler::PID, &pid);
    }
}

/// Returns a free page near `site` into which neither the heap nor the stack is likely to grow.
fn free_page(maps: &[Vma], site: u64) -> Option<u64> {
    let ends = [1 << 16]
        .into_iter()
        .chain(maps.iter().map(|it| it.range.end));
    let gaps = ends.zip(maps).filter(|(end, next)| *end < next.range.start);
    let pages = gaps.map(|(end, next)| match next.is_named("[stack]") {
        true => end,
        false => next.range.start - PAGE_BYTES,
    });
    let usable = pages.filter(|it| it.abs_diff(site) < REACH && !RESERVED.contains(it));
    usable.min_by_key(|it| it.abs_diff(site))
}

impl Process {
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
        let is_borrowed = self
            .programs
            .by_id
            .values()
            .any(|it| it.borrows_memory_since.is_some());
        let (program, site) = (
            self.programs.get(tracee.pid),
            call.instruction - SYSCALL_BYTES,
        );
        let stops = program.stops.entry(site).or_default();
        *stops += 1;
        if *stops >= STOPS_MIN && !is_borrowed && program.obstacle.is_none() {
            set_pid(tracee, tracee.pid);
        }
        let is_readlink = call.number == SYS_readlink;
        let stops_min = if is_readlink {
            READLINK_STOPS_MIN
        } else {
            STOPS_MIN
        };
        if *stops < stops_min
            || !stops.is_power_of_two()
            || program.obstacle.is_some()
            || program.borrows_memory_since.is_some()
            || self
                .tasks
                .check_loaded()
                .and(self.tasks.check(tracee.pid))
                .is_err()
        {
            return Ok(false);
        }
        let state = tracee.read(HANDLER + handler::STATE).unwrap_or(DISABLED);
        let code: [u8; 14] = tracee.read(site - JUMP_BYTES - 1).unwrap_or_default();
        let must_attach = state == DETACHED && !is_readlink;
        // A restored process is patched, but not attached.
        let has_work = replaceable(code).is_some() || (must_attach && code[1] == 0xe9);
        if !has_work || state == DISABLED || !self.stop_siblings(tracee)? {
            return Ok(false);
        }
        repeat_syscall(tracee, call.number)?;
        let attached = if must_attach {
            self.attach_handler(tracee)
        } else {
            Ok(())
        };
        match attached
            .and_then(|()| replaceable(code).map_or(Ok(()), |it| self.patch(tracee, site, it)))
        {
            // A process that has reached one of its limits keeps the slow path.
            Ok(()) | Err(Error::System { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Stops the other threads of a process until their events are handled, unless that takes long.
    fn stop_siblings(&mut self, tracee: Tracee) -> Result<bool> {
        let mut others = self.tasks.threads(tracee.pid);
        others.retain(|it| *it != tracee.tid);
        if self.tasks.iter().any(|it| it.is_paused) {
            return Ok(false);
        }
        others
            .iter()
            .try_for_each(|it| self.tasks.interrupt(&mut self.programs, *it))?;
        let start = Instant::now();
        while !self.events.has_events_of(&others)? {
            if start.elapsed() > STOP_TIMEOUT {
                return Ok(false);
            }
            std::thread::yield_now();
        }
        Ok(true)
    }

    /// Maps the shared memory into a process, and turns its handler on.
    fn attach_handler(&mut self, tracee: Tracee) -> Result<()> {
        let shared = match &mut self.events.fast_path {
            Some(shared) => shared,
            none => none.insert(FastPath {
                grants: Arc::clone(self.files.grant_table()?),
                output: OutputBuffer::new(&self.streams[1..]).context(ACTION)?,
            }),
        };
        let (access, flags) = (
            (PROT_READ | PROT_WRITE) as u64,
            (MAP_SHARED | MAP_FIXED) as u64,
        );
        for (path, address, length) in [
            (
                procfs::path_of(&shared.grants.file),
                GRANTS,
                GrantTable::BYTES,
            ),
            (
                procfs::path_of(&shared.output.file),
                OUTPUT,
                output_buffer::BYTES,
            ),
        ] {
            let (mut open, mut map) = (Batch::default(), Batch::default());
            let path = open.put(format!("{}\0", path.display()).as_bytes());
            let call = open.call(ACTION, SYS_open, &[path, O_RDWR as u64]);
            self.events.run(tracee, &mut open)?;
            let file = open.result(call).context(ACTION)?;
            map.call(ACTION, SYS_mmap, &[address, length, access, flags, file]);
            map.call(ACTION, SYS_close, &[file]);
            self.events.run(tracee, &mut map)?;
        }
        tracee
            .write(HANDLER + handler::STATE, &ATTACHED)
            .context(ACTION)
    }

    fn patch(&mut self, tracee: Tracee, site: u64, instruction: [u8; 5]) -> Result<()> {
        let maps = procfs::maps(tracee.pid)?;
        let code = || {
            maps.iter()
                .filter(|it| it.protection == PROT_READ | PROT_EXEC && !it.is_shared)
        };
        let pages = code()
            .map(|it| it.range.start)
            .filter(|it| it.abs_diff(site) < REACH);
        let unused = pages
            .filter(|it| site_of(tracee, *it).is_some())
            .flat_map(|it| (it..it + PAGE_BYTES).step_by(TRAMPOLINE_BYTES))
            .find(|it| site_of(tracee, *it).is_none());
        let is_code = code().any(|it| it.range.contains(&site));
        let Some(address) = unused.or(free_page(&maps, site)).filter(|_| is_code) else {
            return Ok(());
        };
        if unused.is_none() {
            let mut batch = Batch::default();
            batch.map(ACTION, address..address + PAGE_BYTES, PROT_EXEC);
            self.events.run(tracee, &mut batch)?;
        }
        let jump = [
            &[0xe9][..],
            &(address.wrapping_sub(site) as u32).to_le_bytes(),
        ]
        .concat();
        tracee
            .write(address, &trampoline(&instruction, site)[..])
            .context(ACTION)?;
        tracee.write(site - JUMP_BYTES, &jump[..]).context(ACTION)
    }
}
