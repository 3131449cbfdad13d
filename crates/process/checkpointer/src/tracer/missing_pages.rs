//! Keeps the kernel from accessing pages that a restore has not loaded yet.
//!
//! Without privileges, userfaultfd intercepts only the program's own accesses. A system call that
//! touches a missing page would fail with `EFAULT`, and a signal would kill its thread. Until all
//! pages are loaded, the tracer therefore stops the job at every call and signal, and first loads
//! the pages that the kernel needs. If those are unknown or too many, the thread is *held* until
//! loading is complete.
//!
//! A fork lacks the same pages as its parent, but the kernel intercepts its faults only for a
//! privileged userfaultfd. The tracer therefore registers the child's memory before the child runs.

use std::ops::Range;

use zerocopy::IntoBytes as _;

use super::tasks::NO_SIGNAL;
use super::{Events, Processes, Tasks, Tracee, translation};
use crate::arch::syscall_memory;
use crate::error::{Context as _, Error, Result, unsupported};
use crate::memory::{LazyProcess, PAGE_BYTES, PendingFork, create_userfault};
use crate::procfs;
use crate::sys::abi::{self, Buffer};
use crate::sys::ptrace::{self, Stop, Syscall};
use crate::sys::{self, Pid};

/// An upper bound of the size of a signal frame, together with the red zone.
const SIGNAL_FRAME_BYTES: u64 = 32 << 10;
/// The kernel's `MAX_ARG_STRLEN`.
const STRING_BYTES_MAX: u64 = 32 * PAGE_BYTES;
/// A call with more arguments or environment variables waits for all pages.
const STRINGS_MAX: usize = 4096;

/// Memory that a system call accesses. The fields that name arguments are their indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Array {
        address: usize,
        count: usize,
        element_bytes: u64,
    },
    /// The `iovec` array in the second and third argument, and its buffers.
    Buffers,
    /// A null-terminated array of strings.
    Strings { address: usize },
    /// The signal mask to which the structure in the last argument of `pselect6(2)` points.
    SignalMask,
    /// The stack that `sigaltstack(2)` registers, to which any later signal may be delivered.
    SignalStack,
    /// The signal frame above the stack pointer.
    SignalFrame,
    /// The call changes or removes the mappings in the range of its first two arguments.
    Remap,
    /// The call may remove the end of the heap.
    ProgramBreak,
    /// The call copies all memory, unless the flags in its first argument share it.
    CloneFlags,
    /// The same for the structure of `clone3(2)`, which also contains pointers.
    CloneArguments,
    /// The lists of robust mutexes, which the kernel walks when it ends the threads.
    RobustLists,
    /// Unknown memory of the calling process.
    OwnProcess,
    /// Unknown memory of any process.
    AnyProcess,
}

/// The pages that the kernel needs are unknown or too many to wait for.
#[derive(Debug)]
pub(crate) struct NeedsAllPages;

type Loaded = Result<(), NeedsAllPages>;

/// Loads the missing pages that the kernel is about to access for a stopped thread.
#[derive(Debug)]
pub(super) struct MissingPages<'a> {
    tasks: &'a mut Tasks,
    processes: &'a mut Processes,
}

impl<'a> MissingPages<'a> {
    pub(super) fn new(tasks: &'a mut Tasks, processes: &'a mut Processes) -> Self {
        Self { tasks, processes }
    }

    /// Resumes `tracee`, which has stopped at the entry of `call`, as soon as the pages that the
    /// call needs are loaded. Holds the thread if those are unknown or too many.
    pub(super) fn enter_call(
        &mut self,
        events: &mut Events,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<()> {
        if let Err(NeedsAllPages) = self.load_for_call(tracee, call) {
            self.tasks.hold(tracee.tid, NO_SIGNAL);
            return Ok(());
        }
        if syscall_memory::is_fork(call)
            && let Some(loading) = self.tasks.loading.clone()
            && let Some(restored) = self.processes.get(tracee.pid).restored_memory
            && let Some(memory) = loading.process(restored)
        {
            return self.fork_or_hold(events, tracee, &memory);
        }
        self.tasks.resume(tracee.tid, NO_SIGNAL)
    }

    /// Blocks until the pages are loaded that the system `call` of `tracee` may access.
    fn load_for_call(&mut self, tracee: Tracee, call: &Syscall) -> Loaded {
        let accesses = syscall_memory::accesses(call);
        if accesses.contains(&Access::AnyProcess) {
            return Err(NeedsAllPages);
        }
        let threads = match accesses.contains(&Access::RobustLists) {
            true => self.tasks.threads(tracee.pid),
            false => Vec::new(),
        };
        let Some(memory) = self.lazy_memory_of(tracee) else {
            return Ok(());
        };
        // For an argument that is no pointer, this at worst loads a page early.
        memory.load(call.arguments.map(|address| span(address, PAGE_BYTES)))?;
        let mut accesses = accesses.iter();
        accesses.try_for_each(|access| load(*access, &memory, tracee, &threads, call))
    }

    /// Lets `parent`, which has stopped at the entry of `fork`, copy its incomplete `memory`. If
    /// the tracer would be unable to supply the child's missing pages, holds the thread until
    /// loading has ended instead.
    fn fork_or_hold(
        &mut self,
        events: &mut Events,
        parent: Tracee,
        memory: &LazyProcess<'_>,
    ) -> Result<()> {
        let fork = match self.can_register_child(parent) {
            true => memory.begin_fork(),
            false => Err(NeedsAllPages),
        };
        let Ok(fork) = fork else {
            self.tasks.hold(parent.tid, NO_SIGNAL);
            return Ok(());
        };
        self.tasks.resume(parent.tid, NO_SIGNAL)?;
        // After any error, even the death of `parent`, a child may exist that would read its
        // missing pages as zeros. The caller would ignore `Error::Gone`, so turn each error into
        // `Error::System`, which makes the job roll back.
        let completed = self.complete_fork(events, parent, fork);
        completed.map_err(|error| Error::System {
            action: "load the memory of a new process".to_owned(),
            source: std::io::Error::other(error.to_string()),
        })
    }

    /// Returns whether the tracer can create a userfaultfd in a child of `parent`.
    fn can_register_child(&mut self, parent: Tracee) -> bool {
        let limit = sys::prlimit(parent.pid, libc::RLIMIT_NOFILE as _, None);
        let open_files = procfs::descriptors(parent.pid).count() as u64;
        // An obstacle may be a seccomp filter that forbids the call. With translated ids, `fork`
        // would stop once more.
        self.tasks.get(parent.tid).obstacle.is_none()
            && !translation::translates_ids()
            && limit.is_ok_and(|limit| open_files < limit.soft)
    }

    /// Waits until the `fork` call of `parent` has created a child, and registers the child's
    /// missing pages. The stops of both remain queued for the event loop.
    fn complete_fork(
        &mut self,
        events: &mut Events,
        parent: Tracee,
        fork: PendingFork<'_>,
    ) -> Result<()> {
        match events.peek(parent.tid)? {
            Stop::Spawned => {}
            // The call has failed.
            Stop::Syscall => return Ok(()),
            _ => return Err(Error::Gone),
        }
        let child = ptrace::child(parent.tid).context("find it")?;
        let first_stop = events.wait_for(child)?;
        let no_features = 0;
        let Some(userfault) = create_userfault(events, child, no_features)? else {
            return unsupported("cannot create a userfaultfd");
        };
        fork.register(child, userfault).context("register it")?;

        self.processes.on_forked(parent.pid, child);
        self.processes.get(child).restored_memory = self.processes.get(parent.pid).restored_memory;
        events.defer(child, first_stop);
        Ok(())
    }

    /// Blocks until the kernel can write a signal frame to the stack of the stopped `tracee`. Its
    /// alternate stack has been loaded earlier. After an error, the caller must hold the thread.
    pub(super) fn load_for_signal(&mut self, tracee: Tracee) -> Loaded {
        let Some(memory) = self.lazy_memory_of(tracee) else {
            return Ok(());
        };
        let registers = ptrace::registers(tracee.tid).or(Err(NeedsAllPages))?;
        let end = registers.stack_pointer();
        memory.load(std::iter::once(end.saturating_sub(SIGNAL_FRAME_BYTES)..end))
    }

    /// Returns the address space of `tracee` if it is still being loaded.
    fn lazy_memory_of(&mut self, tracee: Tracee) -> Option<LazyProcess<'_>> {
        let loading = self.tasks.loading.as_ref()?;
        loading.process(self.processes.get(tracee.pid).restored_memory?)
    }
}

/// Loads the pages for one `access` of the `call` that `tracee` makes in `memory`. One page at each
/// argument is loaded already. `threads` are those whose robust lists the call may walk.
///
/// The kernel rejects a call whose pointers the tracer cannot follow. That is rare, so such a call
/// simply waits for all pages.
fn load(
    access: Access,
    memory: &LazyProcess<'_>,
    tracee: Tracee,
    threads: &[Pid],
    call: &Syscall,
) -> Loaded {
    let arguments = call.arguments;
    let load_span = |address, bytes| memory.load([span(address, bytes)]);
    match access {
        Access::Array {
            address,
            count,
            element_bytes,
        } => load_span(
            arguments[address],
            arguments[count].saturating_mul(element_bytes),
        ),
        Access::Buffers => {
            let count = arguments[2].min(libc::UIO_MAXIOV as u64);
            load_span(arguments[1], count * size_of::<Buffer>() as u64)?;
            let buffers = tracee.read_buffers(arguments[1], count);
            memory.load(buffers.map(|it| span(it.address, it.length)))
        }
        Access::Strings { address } => load_strings(memory, tracee, arguments[address]),
        Access::SignalMask if arguments[5] == 0 => Ok(()),
        Access::SignalMask => {
            let mask = tracee.read(arguments[5]).or(Err(NeedsAllPages))?;
            load_span(mask, PAGE_BYTES)
        }
        Access::SignalStack if arguments[0] == 0 => Ok(()),
        Access::SignalStack => {
            let stack: abi::SignalStack = tracee.read(arguments[0]).or(Err(NeedsAllPages))?;
            load_span(stack.address, stack.size)
        }
        Access::SignalFrame => load_span(call.stack.saturating_sub(8), SIGNAL_FRAME_BYTES),
        Access::Remap => memory.release(span(arguments[0], arguments[1])),
        // Zero only asks for the current end of the heap.
        Access::ProgramBreak if arguments[0] == 0 => Ok(()),
        Access::ProgramBreak => memory.release(arguments[0]..memory.program_break()),
        Access::CloneFlags => check_shares_memory(arguments[0]),
        Access::CloneArguments => {
            // The flags are followed by the three addresses to which the kernel writes ids.
            let [flags, addresses @ ..]: [u64; 4] =
                tracee.read(arguments[0]).or(Err(NeedsAllPages))?;
            check_shares_memory(flags)?;
            memory.load(addresses.map(|address| span(address, PAGE_BYTES)))
        }
        Access::RobustLists => {
            let mut threads = threads.iter();
            threads.try_for_each(|tid| check_robust_list_is_empty(memory, tracee, *tid))
        }
        Access::OwnProcess | Access::AnyProcess => Err(NeedsAllPages),
    }
}

/// Loads the null-terminated array of pointers at `address`, and the strings that they point to.
fn load_strings(memory: &LazyProcess<'_>, tracee: Tracee, address: u64) -> Loaded {
    let mut strings = Vec::new();
    let mut pointer = 0_u64;
    for entry in (address..u64::MAX).step_by(8).take(STRINGS_MAX) {
        memory.load([span(entry, 8)])?;
        let read = tracee.read_bytes(entry, pointer.as_mut_bytes());
        read.or(Err(NeedsAllPages))?;
        if pointer == 0 {
            return memory.load(strings);
        }
        strings.push(span(pointer, STRING_BYTES_MAX));
    }
    Err(NeedsAllPages)
}

/// Loads the head of the robust list of thread `tid`, which belongs to the process of `tracee`.
/// Succeeds if the list is empty, because its entries could be anywhere.
fn check_robust_list_is_empty(memory: &LazyProcess<'_>, tracee: Tracee, tid: Pid) -> Loaded {
    let head = match sys::robust_list_head(tid) {
        Ok(0) => return Ok(()),
        Ok(head) => head,
        Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(()),
        Err(_) => return Err(NeedsAllPages),
    };
    memory.load([span(head, size_of::<[u64; 3]>() as u64)])?;
    let [first, _futex_offset, pending]: [u64; 3] = tracee.read(head).or(Err(NeedsAllPages))?;
    if first == head && pending == 0 {
        Ok(())
    } else {
        Err(NeedsAllPages)
    }
}

/// Succeeds if `clone(2)` with these `flags` creates a child of the caller in the same address
/// space. Only for an ordinary fork does the tracer register the missing pages of a copy.
fn check_shares_memory(flags: u64) -> Loaded {
    let relevant = flags as i32 & (libc::CLONE_VM | libc::CLONE_PARENT);
    if relevant == libc::CLONE_VM {
        Ok(())
    } else {
        Err(NeedsAllPages)
    }
}

fn span(address: u64, bytes: u64) -> Range<u64> {
    address..address.saturating_add(bytes)
}
