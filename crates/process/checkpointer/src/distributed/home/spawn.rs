//! Starts a child process with `vfork`, as `posix_spawn` and `system` do, while the pages stay on
//! the nodes.
//!
//! Such a child uses its parent's memory for a few thousand instructions, and then executes another
//! program. The home pauses the threads, and [single-steps](super::single_step) the child until
//! then. If the child does anything unusual, the threads are gathered, and it runs freely.
//!
//! The *home* is the host of the original process, and the *nodes* run its threads. A *pin* brings
//! pages from the nodes, and keeps them at home. A *gather* moves all threads and pages there. The
//! *stub* is code that the tracer has injected into the process, at `RESERVED.start`.
//!
//! **Invariants**
//! 1. Until all pages are at home, the child runs the program's code only in single steps.
//! 2. The parent stops before it returns from `vfork`.

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use libc::*;

use super::signals::{Handling, mask_of};
use super::single_step::{ACTION, Step};
use super::syscall_plan::{self, BufferContents};
use super::{Home, NO_SIGNAL};
use crate::PAGE_BYTES;
use crate::arch::{SYSCALL_BYTES, stub, to_portable};
use crate::distributed::now;
use crate::distributed::syscall_buffers::{Buffer, PATH, reads};
use crate::error::{Context as _, Error, Result};
use crate::sys::ptrace::{self, Stop, Syscall};
use crate::sys::{self, Pid};
use crate::tracer::{Host, ProcessTree, RESERVED, Tracee, ignore_gone};

/// Maximum number of instructions of a child. `posix_spawn` needs about a tenth of that.
const STEPS_MAX: usize = 100_000;
const POINTER_BYTES: u64 = size_of::<u64>() as u64;

/// The child of a `vfork`, while it uses its parent's memory.
struct Child {
    tracee: Tracee,
    /// The signals that it has been sent. Their handlers would need the pages.
    withheld_signals: Vec<i32>,
    /// Whether it blocks SIGTRAP, which is unblocked only for the steps.
    blocks_trap: bool,
}

impl Home {
    /// Executes the `vfork` call that the paused thread `tid` is about to repeat, for which the
    /// kernel accesses `buffers`, and runs the child until it has left the address space.
    pub(super) fn spawn(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        mut buffers: Vec<Buffer>,
    ) -> Result<Handling> {
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        registers.repeat_syscall(registers.syscall_number());
        ptrace::set_registers(tid, registers).context(ACTION)?;
        buffers.push(reads(registers.instruction_pointer(), SYSCALL_BYTES));
        match self.with_pinned(tree, host, &buffers, |tree| run_call(tree, tid))? {
            Stop::Spawned => {}
            // The signal precedes the call, which the thread repeats afterwards.
            Stop::Signal(_) => {
                let thread = self.deputies.thread(tid).ok_or(Error::Gone)?;
                thread
                    .signals
                    .push(ptrace::signal_info(tid).context(ACTION)?);
                return self.deliver_to_thread(tree, host, tid, self.conditions(now()));
            }
            // The call has failed.
            _ => return stop_after_call(tree, tid).map(|()| Handling::Done),
        }

        // The tracer registers the child, and resumes the parent, which waits in the kernel.
        let pid = ptrace::child(tid).context(ACTION)?;
        ptrace::interrupt(tid).context(ACTION)?;
        tree.handle(host, tid, Stop::Spawned)?;
        tree.tasks.get(tid).is_paused = false;

        let mut child = Child {
            tracee: Tracee::main(pid),
            withheld_signals: Vec::new(),
            blocks_trap: false,
        };
        let handling = match self.run_child(tree, host, &mut child) {
            // The child has executed a program or has ended, and the event loop handles that event.
            Err(Error::Gone) => self.wait_for_parent(tree, tid).map(|()| Handling::Done),
            Err(error) => Err(error),
            Ok(()) => self
                .release_child(tree, host, &child, tid)
                .map(|()| Handling::NeedsGather),
        };
        for signal in child.withheld_signals {
            // This fails if the child has ended.
            let _ = sys::kill(pid, signal);
        }
        handling
    }

    /// Single-steps `child`. Fails with `Error::Gone` once it no longer uses its parent's memory,
    /// and returns if it can continue only with all pages.
    fn run_child(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        child: &mut Child,
    ) -> Result<()> {
        tree.events.wait_for(child.tracee.tid)?;
        child.unblock_trap()?;
        for _ in 0..STEPS_MAX {
            match self.step(tree, host, child.tracee)? {
                Step::Done => {}
                Step::Signaled(info) => child.withheld_signals.push(info.signal),
                Step::NeedsAllPages => break,
                Step::SystemCall => {
                    let Some(buffers) = self.find_buffers(tree, host, child.tracee)? else {
                        break;
                    };
                    self.execute_child_call(tree, host, child, &buffers)?;
                }
            }
        }
        child.restore_signal_mask()
    }

    /// Returns the memory that the next system call of `child` accesses, or `None` if that call is
    /// not one with which a child prepares a program, or may block.
    fn find_buffers(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        child: Tracee,
    ) -> Result<Option<Vec<Buffer>>> {
        let registers = ptrace::registers(child.tid).context(ACTION)?;
        let original = Syscall::new(registers.next_syscall_number(), registers.arguments());
        let call = to_portable(&original);
        let [a, b, c, ..] = call.arguments;
        Ok(match call.number {
            SYS_execve => {
                let mut buffers = vec![reads(a, PATH)];
                for array in [b, c] {
                    self.add_strings(tree, host, child, array, &mut buffers)?;
                }
                Some(buffers)
            }
            SYS_exit | SYS_exit_group | SYS_setsid | SYS_setpgid | SYS_setresuid
            | SYS_setresgid => Some(Vec::new()),
            SYS_openat => {
                let path = reads(b, PATH);
                let check = |_: &mut ProcessTree| Ok(may_be_fifo(child, a as c_int, b));
                let may_block = self.with_pinned(tree, host, std::slice::from_ref(&path), check)?;
                (!may_block).then(|| vec![path])
            }
            SYS_fcntl if !matches!(b as c_int, F_DUPFD..=F_SETFL | F_DUPFD_CLOEXEC) => None,
            // A child writes only to report a failure, to an empty pipe.
            SYS_rt_sigaction | SYS_rt_sigprocmask | SYS_close | SYS_close_range | SYS_dup
            | SYS_dup3 | SYS_fcntl | SYS_chdir | SYS_fchdir | SYS_umask | SYS_getdents64
            | SYS_lseek | SYS_prlimit64 | SYS_getpid | SYS_getuid | SYS_getgid | SYS_write => {
                let (number, contents) = (original.number, BufferContents::NotFetched);
                syscall_plan::plan(number, original.arguments, contents, &self.memory.shared)
                    .map(|plan| plan.buffers)
            }
            _ => None,
        })
    }

    /// Adds the `array` of pointers that ends with a null pointer to `buffers`, with the strings
    /// that it points to. An invalid address ends the search, because the kernel reports it.
    fn add_strings(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        child: Tracee,
        array: u64,
        buffers: &mut Vec<Buffer>,
    ) -> Result<()> {
        for entry in (array..).step_by(POINTER_BYTES as usize) {
            let pointer = reads(entry, POINTER_BYTES);
            let read = |_: &mut ProcessTree| Ok(child.read::<u64>(entry).unwrap_or(0));
            let mut address = self.with_pinned(tree, host, std::slice::from_ref(&pointer), read)?;
            buffers.push(pointer);
            if address == 0 {
                break;
            }
            loop {
                let mut bytes = vec![0; (PAGE_BYTES - address % PAGE_BYTES) as usize];
                let rest_of_page = reads(address, bytes.len() as u64);
                let read = |_: &mut ProcessTree| Ok(child.read_bytes(address, &mut bytes).is_ok());
                let is_valid =
                    self.with_pinned(tree, host, std::slice::from_ref(&rest_of_page), read)?;
                buffers.push(rest_of_page);
                if !is_valid || bytes.contains(&0) {
                    break;
                }
                address += bytes.len() as u64;
            }
        }
        Ok(())
    }

    /// Makes the next system call of `child` from the stub, so that the tracer can treat and resume
    /// it like any other. The call accesses `buffers`.
    fn execute_child_call(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        child: &mut Child,
        buffers: &[Buffer],
    ) -> Result<()> {
        let tid = child.tracee.tid;
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        let mut in_stub = registers;
        in_stub.jump_to_syscall(RESERVED.start + stub::CALL, registers.next_syscall_number());
        ptrace::set_registers(tid, in_stub).context(ACTION)?;
        child.restore_signal_mask()?;

        let pin = self.pin_and_wait(tree, host, buffers)?;
        let result = child.run_stub(tree, host);
        self.cache.unpin(pin);

        registers.finish_syscall(result?);
        registers.set_instruction_pointer(registers.instruction_pointer() + SYSCALL_BYTES);
        ptrace::set_registers(tid, registers).context(ACTION)?;
        // A step from the stub's last call would end with that call, before the next instruction.
        stop_after_call(tree, tid)?;
        child.unblock_trap()
    }

    /// Waits until the thread `parent` has stopped at its return from `vfork`.
    fn wait_for_parent(&mut self, tree: &mut ProcessTree, parent: Pid) -> Result<()> {
        // The event loop has seen that stop if the child was killed during a wait for pages.
        let task = tree.tasks.by_id.get_mut(&parent).ok_or(Error::Gone)?;
        if !std::mem::replace(&mut task.is_paused, true) {
            tree.events.wait_for(parent)?;
        }
        Ok(())
    }

    /// Fetches all pages, and leaves `child` and its `parent` to the ordinary tracer.
    fn release_child(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        child: &Child,
        parent: Pid,
    ) -> Result<()> {
        self.check_fit(Some(syscall_plan::STARTS_CHILD))?;
        self.fetch_all_pages(tree, host)?;
        self.deputies.forget(parent);
        let resumed = tree.tasks.resume(child.tracee.tid, NO_SIGNAL);
        ignore_gone(resumed)
    }
}

impl Child {
    /// Unblocks SIGTRAP. Otherwise, the kernel would do so at the first step, and reset its action.
    fn unblock_trap(&mut self) -> Result<()> {
        let mask = ptrace::signal_mask(self.tracee.tid).context(ACTION)?;
        self.blocks_trap = mask & mask_of(SIGTRAP) != 0;
        ptrace::set_signal_mask(self.tracee.tid, mask & !mask_of(SIGTRAP)).context(ACTION)
    }

    /// Reverts [`unblock_trap`](Self::unblock_trap).
    fn restore_signal_mask(&self) -> Result<()> {
        let mask = ptrace::signal_mask(self.tracee.tid).context(ACTION)?;
        let trap = if self.blocks_trap {
            mask_of(SIGTRAP)
        } else {
            0
        };
        ptrace::set_signal_mask(self.tracee.tid, mask | trap).context(ACTION)
    }

    /// Resumes the child at the stub's system call, and returns the result. The child is then at
    /// the start of the further call with which the stub reports that.
    fn run_stub(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<i64> {
        let tid = self.tracee.tid;
        tree.tasks.resume(tid, NO_SIGNAL)?;
        loop {
            let stop = tree.events.wait_for(tid)?;
            let registers = ptrace::registers(tid).context(ACTION)?;
            let has_returned = registers.instruction_pointer() == RESERVED.start + stub::CALL_END;
            match stop {
                Stop::Seccomp if has_returned => return Ok(stub::call_result(&registers)),
                Stop::Signal(signal) => {
                    self.withheld_signals.push(signal);
                    tree.tasks.resume(tid, NO_SIGNAL)?;
                }
                _ => tree.handle(host, tid, stop)?,
            }
        }
    }
}

/// Lets thread `tid` execute the `syscall` instruction at which it has stopped. Returns the stop
/// for a new process, for a signal that precedes the call, or for the call's return.
fn run_call(tree: &mut ProcessTree, tid: Pid) -> Result<Stop> {
    loop {
        ptrace::resume_to_syscall(tid, NO_SIGNAL).context(ACTION)?;
        match tree.events.wait_for(tid)? {
            stop @ (Stop::Spawned | Stop::Signal(_)) => return Ok(stop),
            Stop::Syscall if ptrace::syscall(tid).context(ACTION)?.has_returned() => {
                return Ok(Stop::Syscall);
            }
            _ => {}
        }
    }
}

/// Moves thread `tid` from a stop inside a system call to one just before its next instruction.
fn stop_after_call(tree: &mut ProcessTree, tid: Pid) -> Result<()> {
    super::signals::resume_and_stop_in_kernel(tree, tid, NO_SIGNAL)
}

/// Returns whether opening the path at `address`, relative to `directory`, may wait for another
/// process. The path must be pinned.
fn may_be_fifo(child: Tracee, directory: c_int, address: u64) -> bool {
    let path = child.read_path(address).unwrap_or_default();
    let path = Path::new(&format!("/proc/{}/cwd", child.pid)).join(path);
    directory != AT_FDCWD || path.metadata().is_ok_and(|it| it.file_type().is_fifo())
}
