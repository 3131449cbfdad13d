//! Runs system calls in a stopped thread, for state that only the process itself can access.
//!
//! The calls of a [`Batch`] run in the [`stub`] without stopping in between. The stub lives in the
//! [reserved](super::reserved) part of the address space.
//!
//! That part (`RESERVED`) starts with the stub and the fast path's `HANDLER`. The batch is copied
//! to `DATA`, which follows them. `OVERFLOW` extends `DATA`, and is mapped only for a large batch.

use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use libc::c_long;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::reserved::{DATA, HANDLER, OVERFLOW, RESERVED};
use super::{Events, Tracee};
use crate::arch::{Registers, handler, stub};
use crate::error::{Context as _, Error, Result, unsupported};
use crate::memory::PAGE_BYTES;
use crate::sys::ptrace::{self, Stop};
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
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let flags = (flags | libc::MAP_FIXED_NOREPLACE) as u64;
        let length = range.end - range.start;
        let access = (access | libc::PROT_READ) as u64;
        let arguments = [range.start, length, access, flags, !0];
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
        match self.calls[index][RESULT] as i64 {
            error @ -4095..0 => Err(io::Error::from_raw_os_error(-error as i32)),
            value => Ok(value as u64),
        }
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
    /// Installs the tracer's code in a process that has just executed a program: the *stub*, which
    /// executes batches of system calls for the tracer, and the handler of the fast path.
    ///
    /// Only the process itself can map the memory for that code. A temporary copy of the stub
    /// therefore runs first, in the page of the program's entry point.
    pub(crate) fn install_stub(&mut self, tracee: Tracee) -> Result<()> {
        // The calls that the temporary stub will make: map the code, and the memory for batches.
        let mut batch = Batch::default();
        batch.map(INSTALL, RESERVED.start..DATA, libc::PROT_EXEC);
        batch.map(INSTALL, DATA..OVERFLOW.start, libc::PROT_WRITE);

        let registers = store_execve_result(tracee)?;
        let entry_page = registers.instruction_pointer() & !(PAGE_BYTES - 1);
        let unused_stack = registers.stack_pointer() - PAGE_BYTES;
        let program_code: [u8; stub::BYTES] = tracee.read(entry_page).context(INSTALL)?;
        let memory = tracee.open_memory().context(INSTALL)?;
        let write = |address, bytes: &[u8]| memory.write_all_at(bytes, address).context(INSTALL);
        write(entry_page, &stub::CODE)?;
        let mapped = self.run_at(tracee, &mut batch, entry_page, unused_stack);
        // Restore the program's code even if the mapping has failed.
        let restored = write(entry_page, &program_code);
        mapped.and(restored)?;

        // Fill the new mapping. Writes through `/proc/PID/mem` ignore its lack of write permission.
        write(HANDLER, &handler::CODE)?;
        write(RESERVED.start, &stub::CODE)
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
            Ok(())
        } else if end <= OVERFLOW.start {
            self.run_at(tracee, batch, RESERVED.start, DATA)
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

        let mut run = |batch: &mut Batch| self.run_at(tracee, batch, RESERVED.start, DATA);
        run(&mut extend)?;
        let result = run(batch);
        // Unmap the extension even if the batch has failed.
        let unmapped = run(&mut shrink);
        result.and(unmapped)
    }

    /// Makes a stopped thread execute the system calls of `batch`, with the injected stub whose
    /// code is at the address `code`. Fails if a call has failed that must succeed.
    ///
    /// The batch is copied to the address `data` in the process, and back afterwards with the
    /// results and with whatever the calls have written.
    fn run_at(&mut self, tracee: Tracee, batch: &mut Batch, code: u64, data: u64) -> Result<()> {
        // The memory that the arguments point to comes first, and the table of calls follows it.
        let mut memory = [&batch.data[..], batch.calls.as_bytes()].concat();
        let table = data + batch.data.len() as u64;
        tracee
            .write(data, &memory[..])
            .context("write to the program's memory")?;
        self.run_stub(tracee, code, table, batch.calls.len() as u64)?;
        tracee
            .read_bytes(data, &mut memory)
            .context("read the program's memory")?;
        let results = memory.split_off(batch.data.len());
        batch.data = memory;
        batch.calls.as_mut_bytes().copy_from_slice(&results);
        batch.check_required_calls()
    }

    /// Makes a stopped thread run the injected stub at the address `code`, which executes the
    /// `count` system calls that are listed at the address `table`. Signals are blocked meanwhile,
    /// and the thread's registers and signal mask are restored afterwards.
    fn run_stub(&mut self, tracee: Tracee, code: u64, table: u64, count: u64) -> Result<()> {
        let tid = tracee.tid;
        let saved = ptrace::registers(tid).context(RUN)?;
        let mask = ptrace::signal_mask(tid).context(RUN)?;

        // Point the thread at the stub, and pass `table` and `count` in registers.
        let mut registers = saved;
        stub::enter(&mut registers, code, table, count);
        ptrace::set_signal_mask(tid, u64::MAX).context(RUN)?;
        ptrace::set_registers(tid, registers).context(RUN)?;

        // The stub announces its end by sending itself a SIGSTOP, at the offset `stub::END`.
        let has_discarded_sigstop = self.run_until_stub_ends(tid, code + stub::END)?;

        // The saved registers may be those of an interrupted blocking call. The kernel restarts
        // such a call when a thread leaves a signal-delivery stop, which that SIGSTOP has caused.
        ptrace::set_registers(tid, saved).context(RUN)?;
        ptrace::set_signal_mask(tid, mask).context(RUN)?;
        // A real SIGSTOP cannot be blocked. If one was discarded while the stub ran, send it again.
        if has_discarded_sigstop {
            sys::kill(tracee.pid, libc::SIGSTOP).context(RUN)?;
        }
        Ok(())
    }

    /// Resumes thread `tid` until the injected stub has finished, which it announces by sending
    /// itself a SIGSTOP that arrives at the address `end`.
    ///
    /// Returns whether another SIGSTOP has arrived meanwhile. That signal cannot be blocked, so it
    /// is discarded here, and the caller must send it again.
    fn run_until_stub_ends(&mut self, tid: Pid, end: u64) -> Result<bool> {
        let is_at_end = || -> Result<bool> {
            Ok(ptrace::registers(tid).context(RUN)?.instruction_pointer() == end)
        };
        let mut has_discarded_sigstop = false;
        loop {
            ptrace::resume(tid, 0).context(RUN)?;
            match self.wait_for(tid)? {
                Stop::Signal(libc::SIGSTOP) if is_at_end()? => return Ok(has_discarded_sigstop),
                Stop::Signal(libc::SIGSTOP) => has_discarded_sigstop = true,
                // A SIGCONT causes this stop, and discards pending SIGSTOPs. If the stub's own is
                // gone, waiting for it would never end.
                Stop::Interrupted if is_at_end()? && !has_pending_sigstop(tid)? => {
                    return Ok(has_discarded_sigstop);
                }
                // All other signals are blocked, so the stub has faulted.
                Stop::Signal(signal) => {
                    return Err(io::Error::other(format!("signal {signal}"))).context(RUN);
                }
                _ => {}
            }
        }
    }
}

/// Stores the result of a successful `execve` in the registers of a thread that is still inside
/// that call, and returns them. The thread will return from the call straight into the stub, so the
/// registers that it gets back afterwards must contain the result already.
///
/// Fails for a 32-bit program, which cannot run the stub.
fn store_execve_result(tracee: Tracee) -> Result<Registers> {
    let mut registers = ptrace::registers(tracee.tid).context(INSTALL)?;
    if !registers.is_64_bit() {
        return unsupported("runs 32-bit code");
    }
    registers.set_result(0);
    ptrace::set_registers(tracee.tid, registers).context(INSTALL)?;
    Ok(registers)
}

/// Returns whether a SIGSTOP is in the signal queue of thread `tid` itself.
fn has_pending_sigstop(tid: Pid) -> Result<bool> {
    let pending = ptrace::pending_signals(tid, ptrace::Queue::Thread).context(RUN)?;
    Ok(pending.iter().any(|info| info.signal == libc::SIGSTOP))
}
