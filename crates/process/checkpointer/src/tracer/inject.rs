//! Runs system calls in a stopped thread, for state that only the process itself can access.
//!
//! The calls of a [`Batch`] run in the [`stub`] without stopping in between. The
//! stub lives in a reserved part of the address space, which is not part of a checkpoint.
//!
//! ```text
//!   RESERVED.start   DATA                    OUTPUT          VDSO                 RESERVED.end
//!   │ stub, handler  │ arguments, call table │ shared memory │ the vDSO after a restore │
//! ```

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::time::Instant;

use libc::c_long;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::fast_path::{self, FastPath};
use super::{SPIN, Tracee};
use crate::arch::{handler, stub};
use crate::error::{Context as _, Error, Result, unsupported};
use crate::files::MappedDescriptions;
use crate::memory::PAGE_BYTES;
use crate::procfs;
use crate::sys::abi::CloneArguments;
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid, namespaces};

/// Below the lowest address of a position-independent executable. No randomized layout has mappings
/// there, and the sanitizers leave the range to the application.
pub(crate) const RESERVED: Range<u64> = 0x5540_0000_0000..0x5540_0100_0000;
pub(crate) const DATA: u64 = RESERVED.start + PAGE_BYTES;
pub(crate) const VDSO: u64 = RESERVED.end - (1 << 20);
/// The code and the shared memory of the [`fast_path`].
pub(crate) const HANDLER: u64 = DATA - handler::BYTES as u64;
pub(crate) const OUTPUT: u64 = GRANTS - fast_path::output_buffer::BYTES;
pub(crate) const GRANTS: u64 = VDSO - plurix_undo::GrantTable::BYTES;
/// The part of the data area that is mapped only while a large batch runs, because it would count
/// against the program's limits on virtual and locked memory.
pub(crate) const OVERFLOW: Range<u64> = DATA + (128 << 10)..OUTPUT;

/// Buffers for the [translated](super::translation) arguments of running threads, and the size of
/// each. The end of the mapped data holds a `siginfo_t` for each thread.
pub(super) const ARGUMENTS: Range<u64> = DATA + (32 << 10)..DATA + (96 << 10);
pub(super) const ARGUMENT_BYTES: u64 = 256;
/// A word with which the companion finds out whether two processes share their memory.
pub(super) const MARKER: u64 = ARGUMENTS.start - 8;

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
    /// Adds a call that must succeed, and returns its index. `action` is phrased to follow
    /// "cannot".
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
        call[1..=arguments.len()].copy_from_slice(arguments);
        self.calls.push(call);
        self.actions.push(None);
        self.calls.len() - 1
    }

    /// Adds a call that maps readable memory with the additional `access`.
    pub(crate) fn map(&mut self, action: &'static str, range: Range<u64>, access: i32) {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let flags = (flags | libc::MAP_FIXED_NOREPLACE) as u64;
        let (length, access) = (range.end - range.start, (access | libc::PROT_READ) as u64);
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

    /// Adds a call whose argument `position` points to a `T` that the call fills in. Returns the
    /// address of the value, for [`get`](Self::get).
    pub(crate) fn query<T>(&mut self, number: c_long, arguments: &[u64], position: usize) -> u64 {
        let address = self.put(&vec![0_u8; size_of::<T>()][..]);
        let index = self.call("read the program's state", number, arguments);
        self.calls[index][1 + position] = address;
        address
    }

    /// Returns the value at `address` after the batch has run.
    pub(crate) fn get<T: FromBytes>(&self, address: u64) -> T {
        let value = T::read_from_prefix(&self.data[(address - DATA) as usize..]);
        value.map_or_else(|_| T::new_zeroed(), |(value, _)| value)
    }

    /// Returns the result of a call after the batch has run.
    pub(crate) fn result(&self, index: usize) -> io::Result<u64> {
        match self.calls[index][7] as i64 {
            error @ -4095..0 => Err(io::Error::from_raw_os_error(-error as i32)),
            value => Ok(value as u64),
        }
    }
}

/// The source of all events of traced threads.
#[derive(Debug, Default)]
pub(crate) struct Events {
    /// Events that arrived while the companion waited for another thread.
    deferred: VecDeque<(Pid, Stop)>,
    pub(super) fast_path: Option<FastPath>,
    pub(crate) mapped: MappedDescriptions,
    /// Whether events are frequent, and a core is free to poll for them.
    pub(super) is_polling: bool,
    /// The threads whose system calls are emulated. The emulator must call
    /// [`leave_handler`](Self::leave_handler) unless it knows that the handler has not made a call.
    pub(crate) emulated: BTreeSet<Pid>,
    /// The result of the latest [`complete_syscall`](Self::complete_syscall).
    pub(super) completed: Option<i64>,
    /// Set if only the stops of this thread are received.
    only: Option<Pid>,
}

impl Events {
    /// Creates a source that leaves the events of other threads, and the end of `tid`, to another.
    pub(super) fn of_thread(tid: Pid) -> Self {
        Self {
            only: Some(tid),
            ..Self::default()
        }
    }

    /// Waits for a stop of thread `tid`. A blocking wait could deadlock if it is a main thread that
    /// has been killed.
    fn poll_thread(tid: Pid) -> io::Result<Option<(Pid, Stop)>> {
        let start = Instant::now();
        while !ptrace::has_stopped(tid)? {
            if start.elapsed() < 4 * SPIN {
                std::thread::yield_now();
            } else if procfs::stat(tid).is_ok_and(|it| it.state != 'Z') {
                std::thread::sleep(SPIN);
            } else {
                return Err(io::Error::from_raw_os_error(libc::ESRCH));
            }
        }
        ptrace::wait_for(tid, false)
    }

    fn receive(&mut self, should_block: bool) -> Result<Option<(Pid, Stop)>> {
        if let Some(tid) = self.only {
            return Self::poll_thread(tid).context("wait for the program");
        }
        let event = match self.mapped.is_empty() {
            true => ptrace::wait(should_block),
            false => ptrace::wait_with(should_block, |pid| self.mapped.release_all(pid)),
        };
        let event = event.context("wait for the program")?;
        if let Some((pid, Stop::Executed | Stop::Exited(_) | Stop::Killed(_))) = event {
            self.mapped.release_all(pid);
        }
        Ok(event.map(|(tid, stop)| match stop {
            // This is left to the code that reads the call, which saves reading the registers.
            Stop::Seccomp => (tid, stop),
            Stop::Syscall if self.emulated.contains(&tid) => (tid, stop),
            _ => (tid, self.leave_handler(tid, stop)),
        }))
    }

    /// Moves a stopped thread out of the [`fast_path`] handler, and returns the stop to handle.
    pub(crate) fn leave_handler(&self, tid: Pid, stop: Stop) -> Stop {
        fast_path::on_event(self.fast_path.as_ref(), tid, stop)
    }

    /// Returns whether each of `threads` has stopped or exited. Their events remain queued.
    pub(super) fn has_events_of(&mut self, threads: &[Pid]) -> Result<bool> {
        while let Some(event) = self.receive(false)? {
            self.deferred.push_back(event);
        }
        let has_event = |tid: &Pid| self.deferred.iter().any(|it| it.0 == *tid);
        Ok(threads.iter().all(has_event))
    }

    /// Returns the next event of any thread.
    pub(crate) fn next(&mut self, should_block: bool) -> Result<Option<(Pid, Stop)>> {
        match self.deferred.pop_front() {
            Some(event) => Ok(Some(event)),
            None => self.receive(should_block),
        }
    }

    /// Returns whether [`next_deferred`](Self::next_deferred) has an event.
    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Returns an event that has already been received, without a system call.
    pub(crate) fn next_deferred(&mut self) -> Option<(Pid, Stop)> {
        self.deferred.pop_front()
    }

    /// Waits until thread `tid` stops. Events of other threads, and its exit, remain queued.
    pub(crate) fn wait_for(&mut self, tid: Pid) -> Result<Stop> {
        let mut checked = 0;
        loop {
            match self.deferred.get(checked) {
                Some((id, Stop::Exited(_) | Stop::Killed(_) | Stop::Executed)) if *id == tid => {
                    return Err(Error::Gone);
                }
                Some(&(id, stop)) if id == tid => {
                    self.deferred.remove(checked);
                    return Ok(stop);
                }
                Some(_) => checked += 1,
                // Waiting only for `tid` could deadlock, because the exit of a main thread is
                // reported after all other threads have been reaped.
                None => {
                    let event = self.receive(true)?;
                    self.deferred.extend(event);
                }
            }
        }
    }

    /// Waits until thread `tid`, which is about to exit, has done so, and discards that event.
    pub(crate) fn wait_for_exit(&mut self, tid: Pid) -> Result<()> {
        while self.wait_for(tid).is_ok() {
            ptrace::resume(tid, 0, false).context("end a process")?;
        }
        self.deferred.retain(|it| it.0 != tid);
        Ok(())
    }

    /// Lets a thread execute the system call at which it has stopped, and returns the result. The
    /// call must not wait for another thread.
    pub(crate) fn complete_syscall(&mut self, tid: Pid) -> Result<i64> {
        ptrace::resume(tid, 0, true).context("resume the program")?;
        let start = Instant::now();
        while self.is_polling && !self.has_events_of(&[tid])? && start.elapsed() < 2 * SPIN {
            std::thread::yield_now();
        }
        self.wait_for(tid)?;
        let result = ptrace::syscall(tid).context("read a system call")?.number;
        Ok(*self.completed.insert(result))
    }

    /// Makes the stopped process `creator` call `clone(2)` with `flags`, and returns the id of the
    /// stopped child. That is `wanted` if this host permits it.
    pub(crate) fn create(&mut self, creator: Pid, flags: i32, wanted: Pid) -> Result<Pid> {
        const ACTION: &str = "create a process or thread within 'ulimit -u' and kernel.pid_max";
        let (creator, mut batch) = (Tracee::main(creator), Batch::default());
        let options = CloneArguments {
            flags: (flags & !libc::CSIGNAL) as u64,
            exit_signal: (flags & libc::CSIGNAL) as u64,
            ids: batch.put(&wanted),
            id_count: 1,
            ..CloneArguments::default()
        };
        let arguments = [batch.put(&options), size_of_val(&options) as u64];
        batch.call(ACTION, libc::SYS_clone3, &arguments);
        if !namespaces::is_isolated() || self.run(creator, &mut batch).is_err() {
            batch = Batch::default();
            batch.call(ACTION, libc::SYS_clone, &[flags as u64]);
            namespaces::set_last_pid(wanted - 1).context(ACTION)?;
            self.run(creator, &mut batch)?;
            // The companion's own threads must not take the ids that are still needed.
            namespaces::set_last_pid(1).context(ACTION)?;
        }
        let child = batch.result(0).context(ACTION)? as Pid;
        self.wait_for(child).map(|_| child)
    }

    /// Maps the stub into a process that has just executed a program.
    pub(crate) fn install_stub(&mut self, tracee: Tracee) -> Result<()> {
        const ACTION: &str = "map the stub into the program";
        let mut batch = Batch::default();
        batch.map(ACTION, RESERVED.start..DATA, libc::PROT_EXEC);
        batch.map(ACTION, DATA..OVERFLOW.start, libc::PROT_WRITE);
        // Borrow the page of the entry point for the code, and unused stack for the table.
        let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
        if !registers.is_64_bit() {
            return unsupported("runs 32-bit code");
        }
        // `execve` returns into the stub, which saves a stop. The program gets its result
        // afterwards.
        registers.set_result(0);
        ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        let code = registers.instruction_pointer() & !(PAGE_BYTES - 1);
        let table = registers.stack_pointer() - PAGE_BYTES;
        let original: [u8; stub::BYTES] = tracee.read(code).context(ACTION)?;
        let memory = tracee.open_memory().context(ACTION)?;
        let write = |address, bytes: &[u8]| memory.write_all_at(bytes, address).context(ACTION);
        write(code, &stub::CODE)?;
        let mapped = self.run_at(tracee, &mut batch, code, table);
        mapped.and(write(code, &original))?;
        write(HANDLER, &handler::CODE)?;
        write(RESERVED.start, &stub::CODE)
    }

    /// Runs `batch` in a stopped thread, whose registers and signal mask are preserved.
    pub(crate) fn run(&mut self, tracee: Tracee, batch: &mut Batch) -> Result<()> {
        const ACTION: &str = "map memory for system calls in the program";
        let end = DATA + (batch.data.len() + batch.calls.as_bytes().len()) as u64;
        let mut run = |batch: &mut Batch| self.run_at(tracee, batch, RESERVED.start, DATA);
        if end == DATA {
            return Ok(());
        } else if end <= OVERFLOW.start {
            return run(batch);
        } else if end > OVERFLOW.end {
            return unsupported("has too many kernel objects");
        }
        let (mut before, mut after) = (Batch::default(), Batch::default());
        before.map(ACTION, OVERFLOW.start..end, libc::PROT_WRITE);
        let span = [OVERFLOW.start, end - OVERFLOW.start];
        after.call(ACTION, libc::SYS_munmap, &span);
        run(&mut before)?;
        run(batch).and(run(&mut after))
    }

    fn run_at(&mut self, tracee: Tracee, batch: &mut Batch, code: u64, data: u64) -> Result<()> {
        let mut memory = [&batch.data[..], batch.calls.as_bytes()].concat();
        let (table, count) = (data + batch.data.len() as u64, batch.calls.len() as u64);
        (tracee.write(data, &memory[..])).context("write to the program's memory")?;
        self.run_stub(tracee, code, table, count)?;
        (tracee.read_bytes(data, &mut memory)).context("read the program's memory")?;
        let table = memory.split_off(batch.data.len());
        batch.data = memory;
        batch.calls.as_mut_bytes().copy_from_slice(&table);
        for (index, action) in batch.actions.iter().enumerate() {
            if let (Some(action), Err(source)) = (action, batch.result(index)) {
                let action = (*action).to_owned();
                return Err(Error::System { action, source });
            }
        }
        Ok(())
    }

    fn run_stub(&mut self, tracee: Tracee, code: u64, table: u64, count: u64) -> Result<()> {
        const ACTION: &str = "run system calls in the program";
        let tid = tracee.tid;
        let saved = ptrace::registers(tid).context(ACTION)?;
        let mask = ptrace::signal_mask(tid).context(ACTION)?;
        let mut registers = saved;
        stub::enter(&mut registers, code, table, count);
        ptrace::set_signal_mask(tid, !0).context(ACTION)?;
        ptrace::set_registers(tid, registers).context(ACTION)?;
        let mut was_suspended = false;
        loop {
            ptrace::resume(tid, 0, false).context(ACTION)?;
            match self.wait_for(tid)? {
                Stop::Signal(libc::SIGSTOP) => {
                    if ptrace::registers(tid)
                        .context(ACTION)?
                        .instruction_pointer()
                        == code + stub::END
                    {
                        break;
                    }
                    was_suspended = true;
                }
                // A SIGCONT causes this stop, and may have discarded the stub's SIGSTOP.
                Stop::Interrupted
                    if ptrace::registers(tid)
                        .context(ACTION)?
                        .instruction_pointer()
                        == code + stub::END =>
                {
                    let pending = ptrace::pending_signals(tid, false).context(ACTION)?;
                    if pending.iter().all(|it| it.signal != libc::SIGSTOP) {
                        break;
                    }
                }
                Stop::Signal(signal) => {
                    return Err(io::Error::other(format!("signal {signal}"))).context(ACTION);
                }
                _ => {}
            }
        }
        // The thread is in signal delivery, after which the kernel restarts an interrupted call.
        ptrace::set_registers(tid, saved).context(ACTION)?;
        ptrace::set_signal_mask(tid, mask).context(ACTION)?;
        if was_suspended {
            sys::kill(tracee.pid, libc::SIGSTOP).context(ACTION)?;
        }
        Ok(())
    }
}
