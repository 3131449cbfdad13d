//! Runs system calls in a stopped thread, for state that only the process itself can access.
//!
//! The calls of a [`Batch`] run in the [`stub`] without stopping in between. The stub lives in the
//! [reserved](super::reserved) part of the address space.
//!
//! That part (`RESERVED`) starts with the stub and the fast path's `HANDLER`. The batch is copied
//! to `DATA`, which follows them. `OVERFLOW` extends `DATA`, and is mapped only for a large batch.
//!
//! A process gets all this with its first batch, and its forks inherit it. Most processes of a
//! script end before they see a checkpoint, and so never pay for it.

use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use libc::c_long;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::reserved::{DATA, HANDLER, OVERFLOW, RESERVED};
use super::{Events, Tracee};
use crate::arch::{Registers, SYSCALL_BYTES, SYSCALL_CODE, handler, stub};
use crate::error::{Context as _, Error, Result, unsupported};
use crate::procfs::{self, Vma};
use crate::sys::ptrace::{self, Stop, Syscall};
use crate::sys::{self, Pid};

/// The indexes of the first argument and of the result in an entry of the stub's table.
const ARGUMENTS: usize = 1;
const RESULT: usize = 7;
const RUN: &str = "run system calls in the program";
const INSTALL: &str = "map the stub into the program";

/// A list of system calls, with the memory that their arguments point to.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// The stub's table. After [`Events::run`], the last word of each entry is its result.
    calls: Vec<[u64; 8]>,
    /// For each call, what it does, or `None` if it may fail.
    actions: Vec<Option<&'static str>>,
    data: Vec<u8>,
}

impl Batch {
    /// Adds a call that must succeed, and returns its index. If the call fails, running the batch
    /// fails with the message "cannot {action}".
    pub(crate) fn call(
        &mut self,
        action: &'static str,
        number: c_long,
        arguments: &[u64],
    ) -> usize {
        let index = self.try_call(number, arguments);
        self.actions[index] = Some(action);
        index
    }

    /// Adds a call that may fail, and returns its index.
    pub(crate) fn try_call(&mut self, number: c_long, arguments: &[u64]) -> usize {
        let mut call = [number as u64, 0, 0, 0, 0, 0, 0, 0];
        call[ARGUMENTS..][..arguments.len()].copy_from_slice(arguments);
        self.calls.push(call);
        self.actions.push(None);
        self.calls.len() - 1
    }

    /// Adds a call that maps readable memory with the additional `access`.
    pub(crate) fn map(&mut self, action: &'static str, range: Range<u64>, access: i32) {
        let arguments = mmap_arguments(range, access, libc::MAP_FIXED_NOREPLACE);
        self.call(action, libc::SYS_mmap, &arguments);
    }

    /// Returns the address at which the calls find `value`.
    pub(crate) fn put<T: IntoBytes + Immutable + ?Sized>(&mut self, value: &T) -> u64 {
        let address = DATA + self.data.len() as u64;
        self.data.extend_from_slice(value.as_bytes());
        self.data.resize(self.data.len().next_multiple_of(8), 0);
        address
    }

    /// Returns the address at which the calls find `text` as a NUL-terminated string.
    pub(crate) fn put_string(&mut self, text: impl AsRef<OsStr>) -> u64 {
        self.put(&[text.as_ref().as_encoded_bytes(), &[0]].concat()[..])
    }

    /// Adds a call whose argument `position` points to a `T` that the call fills in. Returns the
    /// address of the value, for [`get`](Self::get).
    pub(crate) fn query<T>(&mut self, number: c_long, arguments: &[u64], position: usize) -> u64 {
        let address = self.put(&vec![0_u8; size_of::<T>()][..]);
        let index = self.call("read the program's state", number, arguments);
        self.calls[index][ARGUMENTS + position] = address;
        address
    }

    /// Returns the value at `address` after the batch has run.
    pub(crate) fn get<T: FromBytes>(&self, address: u64) -> T {
        let value = T::read_from_prefix(&self.data[(address - DATA) as usize..]);
        value.map_or_else(|_| T::new_zeroed(), |(value, _)| value)
    }

    /// Returns the `count` bytes at `address` after the batch has run.
    pub(crate) fn bytes(&self, address: u64, count: usize) -> &[u8] {
        &self.data[(address - DATA) as usize..][..count]
    }

    /// Returns the result of a call after the batch has run.
    pub(crate) fn result(&self, index: usize) -> io::Result<u64> {
        decode_result(self.calls[index][RESULT] as i64)
    }

    /// Returns the error of the first call that has failed although it must succeed.
    fn check_required_calls(&self) -> Result<()> {
        for (index, action) in self.actions.iter().enumerate() {
            if let (Some(action), Err(source)) = (action, self.result(index)) {
                let action = (*action).to_owned();
                return Err(Error::System { action, source });
            }
        }
        Ok(())
    }
}

impl Events {
    /// Installs the tracer's code in the process of a stopped thread, unless it is there already:
    /// the *stub*, which executes batches of system calls for the tracer, and the handler of the
    /// fast path. The thread's registers and signal mask are preserved, and the other threads of
    /// the process may be running.
    pub(crate) fn ensure_stub(&mut self, tracee: Tracee) -> Result<()> {
        if has_stub(tracee) {
            return Ok(());
        }
        // Only the process itself can map the memory, so borrow one of its instructions.
        let site = find_syscall_instruction(tracee)?;
        self.borrow_thread(tracee, |thread| {
            let whole = RESERVED.start..OVERFLOW.start;
            thread.map(site, whole, libc::PROT_EXEC, libc::MAP_FIXED_NOREPLACE)?;
            let data = DATA..OVERFLOW.start;
            thread.map(site, data, libc::PROT_WRITE, libc::MAP_FIXED)?;

            // Writes through `/proc/PID/mem` ignore the lack of write permission.
            let memory = tracee.open_memory().context(INSTALL)?;
            let write = |address, code: &[u8]| memory.write_all_at(code, address).context(INSTALL);
            write(HANDLER, &handler::CODE)?;
            write(RESERVED.start, &stub::CODE)
        })
    }

    /// Makes a stopped thread execute the system calls of `batch`, and stores their results there.
    /// The thread's registers and signal mask are preserved.
    ///
    /// The batch is copied to the address `DATA` in the process. Only a small area is always mapped
    /// there, so a large batch temporarily extends it into `OVERFLOW`.
    pub(crate) fn run(&mut self, tracee: Tracee, batch: &mut Batch) -> Result<()> {
        let end = DATA + (batch.data.len() + batch.calls.as_bytes().len()) as u64;
        let is_empty = end == DATA;
        if is_empty {
            return Ok(());
        }
        self.ensure_stub(tracee)?;
        if end <= OVERFLOW.start {
            self.run_in_stub(tracee, batch)
        } else if end <= OVERFLOW.end {
            self.run_with_overflow(tracee, batch, end)
        } else {
            unsupported("has too many kernel objects")
        }
    }

    /// Runs a large `batch`, and keeps `OVERFLOW` mapped up to the address `end` meanwhile.
    fn run_with_overflow(&mut self, tracee: Tracee, batch: &mut Batch, end: u64) -> Result<()> {
        const ACTION: &str = "map memory for system calls in the program";
        let mut extend = Batch::default();
        extend.map(ACTION, OVERFLOW.start..end, libc::PROT_WRITE);
        let mut shrink = Batch::default();
        let length = end - OVERFLOW.start;
        shrink.call(ACTION, libc::SYS_munmap, &[OVERFLOW.start, length]);

        let mut run = |batch: &mut Batch| self.run_in_stub(tracee, batch);
        run(&mut extend)?;
        let result = run(batch);
        // Unmap the extension even if the batch has failed.
        let unmapped = run(&mut shrink);
        result.and(unmapped)
    }

    /// Makes a stopped thread execute the system calls of `batch` in the stub. Fails if a call has
    /// failed that must succeed.
    ///
    /// The batch is copied to the address `DATA` in the process, and back afterwards with the
    /// results and with whatever the calls have written.
    fn run_in_stub(&mut self, tracee: Tracee, batch: &mut Batch) -> Result<()> {
        // The memory that the arguments point to comes first, and the table of calls follows it.
        let mut memory = [&batch.data[..], batch.calls.as_bytes()].concat();
        let table = DATA + batch.data.len() as u64;
        tracee
            .write(DATA, &memory[..])
            .context("write to the program's memory")?;
        let count = batch.calls.len() as u64;
        self.borrow_thread(tracee, |thread| thread.run_stub(table, count))?;
        tracee
            .read_bytes(DATA, &mut memory)
            .context("read the program's memory")?;
        let results = memory.split_off(batch.data.len());
        batch.data = memory;
        batch.calls.as_mut_bytes().copy_from_slice(&results);
        batch.check_required_calls()
    }

    /// Lets `action` run the tracer's code in a stopped thread. Signals are blocked meanwhile, and
    /// the thread's registers and signal mask are restored afterwards.
    fn borrow_thread(
        &mut self,
        tracee: Tracee,
        action: impl FnOnce(&mut BorrowedThread<'_>) -> Result<()>,
    ) -> Result<()> {
        let tid = tracee.tid;
        let mask = ptrace::signal_mask(tid).context(RUN)?;
        let mut thread = BorrowedThread {
            events: self,
            tid,
            saved: ptrace::registers(tid).context(RUN)?,
            has_discarded_sigstop: false,
        };
        ptrace::set_signal_mask(tid, u64::MAX).context(RUN)?;
        let result = action(&mut thread);

        // If the thread has executed another program, that has registers of its own.
        if !matches!(result, Err(Error::Gone)) {
            ptrace::set_registers(tid, thread.saved).context(RUN)?;
        }
        ptrace::set_signal_mask(tid, mask).context(RUN)?;
        if thread.has_discarded_sigstop {
            sys::kill(tracee.pid, libc::SIGSTOP).context(RUN)?;
        }
        result
    }
}

/// A thread that runs the tracer's code.
///
/// Each method leaves the thread at a stop in the kernel's code for delivering signals. If its own
/// registers are those of an interrupted blocking call, the kernel restarts the call from there.
struct BorrowedThread<'a> {
    events: &'a mut Events,
    tid: Pid,
    /// The thread's own registers.
    saved: Registers,
    /// SIGSTOP cannot be blocked. One that arrives is discarded, and must be sent again afterwards.
    has_discarded_sigstop: bool,
}

impl BorrowedThread<'_> {
    /// Runs the stub, which executes the `count` system calls that are listed at the address
    /// `table`. The stub announces its end by sending itself a SIGSTOP.
    fn run_stub(&mut self, table: u64, count: u64) -> Result<()> {
        let tid = self.tid;
        let mut registers = self.saved;
        stub::enter(&mut registers, RESERVED.start, table, count);
        ptrace::set_registers(tid, registers).context(RUN)?;

        let is_at_end = || -> Result<bool> {
            let registers = ptrace::registers(tid).context(RUN)?;
            Ok(registers.instruction_pointer() == RESERVED.start + stub::END)
        };
        loop {
            ptrace::resume(tid, 0).context(RUN)?;
            self.events.poll_briefly_for(tid)?;
            match self.events.wait_for(tid)? {
                Stop::Signal(libc::SIGSTOP) if is_at_end()? => return Ok(()),
                // A SIGCONT causes this stop, and discards pending SIGSTOPs. If the stub's own is
                // gone, waiting for it would never end.
                Stop::Interrupted if is_at_end()? && !has_pending_sigstop(tid)? => return Ok(()),
                stop => self.ignore(stop)?,
            }
        }
    }

    /// Maps readable memory with the additional `access`, without the stub. `site` is the address
    /// of any `syscall` instruction, and `placement` is a flag such as `MAP_FIXED`.
    fn map(&mut self, site: u64, range: Range<u64>, access: i32, placement: i32) -> Result<()> {
        let tid = self.tid;
        let mut registers = self.saved;
        registers.jump_to(site);
        ptrace::set_registers(tid, registers).context(INSTALL)?;

        // The thread may have to leave a call of its own first, which overwrites the register for
        // the number. So choose the call only once the instruction has entered the kernel.
        self.run_to_syscall_stop(|it| {
            !it.has_returned() && it.instruction == site + SYSCALL_BYTES
        })?;
        let mut registers = ptrace::registers(tid).context(INSTALL)?;
        registers.set_syscall_number(libc::SYS_mmap);
        registers.set_arguments(mmap_arguments(range.clone(), access, placement));
        ptrace::set_registers(tid, registers).context(INSTALL)?;
        let exit = self.run_to_syscall_stop(Syscall::has_returned)?;

        // This stop precedes the next instruction.
        ptrace::interrupt(tid).context(INSTALL)?;
        ptrace::resume(tid, 0).context(INSTALL)?;
        let stop = self.events.wait_for(tid)?;
        self.ignore(stop)?;

        // Before Linux 4.17, `MAP_FIXED_NOREPLACE` only makes the address a hint.
        if decode_result(exit.result()).context(INSTALL)? != range.start {
            return Err(io::Error::from_raw_os_error(libc::EEXIST)).context(INSTALL);
        }
        Ok(())
    }

    /// Runs the thread to the next entry or exit of a system call that `is_wanted`.
    fn run_to_syscall_stop(&mut self, is_wanted: impl Fn(&Syscall) -> bool) -> Result<Syscall> {
        loop {
            ptrace::resume_to_syscall(self.tid, 0).context(RUN)?;
            let stop = self.events.wait_for(self.tid)?;
            if stop == Stop::Syscall {
                let call = ptrace::syscall(self.tid).context(RUN)?;
                if is_wanted(&call) {
                    return Ok(call);
                }
            }
            self.ignore(stop)?;
        }
    }

    /// Passes over a `stop` that the caller is not waiting for.
    fn ignore(&mut self, stop: Stop) -> Result<()> {
        match stop {
            Stop::Signal(libc::SIGSTOP) => self.has_discarded_sigstop = true,
            // All other signals are blocked, so the thread has faulted.
            Stop::Signal(signal) => {
                return Err(io::Error::other(format!("signal {signal}"))).context(RUN);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns whether the process of `tracee` has the stub.
pub(super) fn has_stub(tracee: Tracee) -> bool {
    let code = tracee.read::<[u8; stub::BYTES]>(RESERVED.start);
    code.is_ok_and(|it| it == stub::CODE)
}

/// Returns the address of a `syscall` instruction in the process of `tracee`. The vDSO is searched
/// first, because it is small, and the program's other threads do not change it.
fn find_syscall_instruction(tracee: Tracee) -> Result<u64> {
    let mut mappings = procfs::maps(tracee.pid)?;
    mappings.retain(|it| it.protection & libc::PROT_EXEC != 0);
    mappings.sort_by_key(|it| !it.is_named("[vdso]"));
    for Vma { range, .. } in mappings {
        let mut code = vec![0; (range.end - range.start) as usize];
        if tracee.read_bytes(range.start, &mut code).is_ok()
            && let Some(offset) = memchr::memmem::find(&code, &SYSCALL_CODE)
        {
            return Ok(range.start + offset as u64);
        }
    }
    // Nothing is readable in a process that has been killed.
    ptrace::registers(tracee.tid).context(INSTALL)?;
    unsupported("has no readable code that makes a system call")
}

/// Returns the arguments of an `mmap` for readable, anonymous memory with the additional `access`.
fn mmap_arguments(range: Range<u64>, access: i32, placement: i32) -> [u64; 6] {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | placement;
    let access = access | libc::PROT_READ;
    let length = range.end - range.start;
    [range.start, length, access as u64, flags as u64, !0, 0]
}

/// Converts the value that a system call has returned.
fn decode_result(value: i64) -> io::Result<u64> {
    match value {
        -4095..0 => Err(io::Error::from_raw_os_error(-value as i32)),
        _ => Ok(value as u64),
    }
}

/// Returns whether a SIGSTOP is in the signal queue of thread `tid` itself.
fn has_pending_sigstop(tid: Pid) -> Result<bool> {
    let pending = ptrace::pending_signals(tid, ptrace::Queue::Thread).context(RUN)?;
    Ok(pending.iter().any(|info| info.signal == libc::SIGSTOP))
}
