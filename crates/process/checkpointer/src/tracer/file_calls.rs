//! The system calls that change or list files, as far as the tracer handles them itself.
//!
//! Before a call changes a file, the *undo log* (the [`Recorder`]) saves the old state, so that a
//! rollback can revert the change. Output to the job's standard streams is *relayed*: the tracer
//! passes it to the [`Host`], and skips the call. Each handler returns an [`Outcome`], which makes
//! the thread execute its call (`Proceed`), skip it with a result (`Return`), or repeat it.
//!
//! `Recorder::perform` saves the old state for one `Operation`, and returns the call's outcome. The
//! *fast path* is code in the program that makes frequent calls without a ptrace stop. Its shared
//! memory, `events.fast_path`, is `None` until the first process needs it.

use std::sync::Arc;
use std::time::Instant;

use libc::*;
use plurix_undo::{Caller as _, Recorder, Stat};

use super::io_threads::{IoThreads, Work};
use super::relayed_streams::{relay_write, splice_to_stream};
use super::syscall_policy::{DirentLayout, Logged};
use super::{Events, Host, Processes, RelayedStreams, Tasks, Tracee};
use crate::arch::syscall_table;
use crate::error::{Error, Result};
use crate::files::splice::{Readiness, Splice};
use crate::files::{
    self, FileCalls, Files, Listings, MappedDescriptions, Operation, Outcome, Thread,
};
use crate::memory::SnapshotForks;
use crate::sys::ptrace::Syscall;

/// Converts `error` to the result of a system call.
pub(super) fn negative_errno(error: std::io::Error) -> i64 {
    -i64::from(error.raw_os_error().unwrap_or(EIO))
}

/// Handles the system calls that may change a file, by having the undo log save the old state.
pub(super) struct ChangeLogger<'a> {
    pub(super) files: &'a mut Files,
    pub(super) file_calls: &'a mut FileCalls,
    pub(super) io_threads: &'a mut IoThreads,
    pub(super) tasks: &'a mut Tasks,
    pub(super) events: &'a mut Events,
    pub(super) snapshot_forks: &'a mut SnapshotForks,
    pub(super) streams: &'a RelayedStreams,
    /// Whether the job runs in a user namespace of its own.
    pub(super) is_in_user_namespace: bool,
}

impl ChangeLogger<'_> {
    /// Passes a system call that may change a file to the handler for its kind of `change`. The
    /// handler saves the old state in the undo log first, so that a rollback can revert the change.
    pub(super) fn log_change(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
        change: Logged,
    ) -> Result<Outcome> {
        match change {
            Logged::Write => self.write(host, tracee, &call),
            Logged::Splice => self.splice(host, tracee, &call),
            Logged::Change => self.change_file(tracee, call),
            Logged::Bind => {
                // The connections of a closed listener would block its port.
                self.file_calls.sockets.held.close_abandoned();
                // Through a bound Unix socket, the job could pass a mapped file to an outside
                // process, which `mapped` must know.
                self.events.mapped.on_bind(tracee, &call);
                // The socket's path is a new directory entry, which is logged like any other.
                self.change_file(tracee, call)
            }
            // `mmap` and `mprotect`, after which stores to memory can change a file.
            Logged::Map => self.map_shared(tracee, call),
            Logged::Unprotect => self.unprotect(tracee, &call),
        }
    }

    /// Runs `action` on an I/O thread, so that the tracer does not wait for a disk while the undo
    /// log saves what `call` is about to change. This normally returns `Proceed` immediately, but
    /// `tracee` stays stopped until the event loop applies the outcome of `action`.
    ///
    /// `action` gets a description of the calling thread, through which the undo log can let the
    /// thread execute its call.
    fn record_on_io_thread(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        action: impl FnOnce(&Recorder, &mut Thread<'_>) -> Result<Outcome> + Send + 'static,
    ) -> Result<Outcome> {
        let recorder = Arc::clone(&self.files.recorder);
        // The descriptor that a `write` or a variant of it writes to. For a splice, `action`
        // replaces this value, and other calls do not use it.
        let descriptor = call.arguments[0] as c_int;
        // The undo log needs to know whether output will repeat in the same order after a rollback,
        // which it assumes only for a single thread.
        let is_alone = self.tasks.by_id.len() == 1;
        let same_rights = self.file_calls.rights.cache_for(self.tasks.get(tracee.tid));
        let await_mailbox = self.events.mailbox_barrier();

        // `execute` lets the stopped thread make its call, and returns the result.
        let work: Work = Box::new(move |execute| {
            // This call may concern a file whose creation the mailbox is still recording.
            await_mailbox();
            let mut thread = Thread {
                tid: tracee.tid,
                descriptor,
                is_alone,
                same_rights,
                execute,
            };
            action(&recorder, &mut thread)
        });
        self.io_threads.run(self.events, tracee, call.number, work)
    }

    /// Handles a system call that may change a file other than by writing to it, such as `rename`,
    /// `chmod`, or `open` with `O_CREAT`. The undo log records the old state first. A `chown` that
    /// changes nothing, but would fail in the job's user namespace, is skipped instead.
    pub(super) fn change_file(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        // `None`: the arguments show that the call changes no file, as for a read-only `open`.
        let Some(request) = files::Request::decode(tracee, &call) else {
            return Ok(Outcome::Proceed);
        };
        self.before_changing_path(tracee, &call, &request);
        self.count_stop_for_mailbox(tracee, &call);
        if request.is_known_to_change_nothing(tracee) {
            return Ok(Outcome::Proceed);
        }

        let is_in_user_namespace = self.is_in_user_namespace;
        self.record_on_io_thread(tracee, &call, move |recorder, thread| {
            // Only the calls that arrive through the mailbox have these.
            let (directory_cache, copied_paths) = (None, &[]);
            let Some(operation) = request.resolve(tracee, directory_cache, copied_paths)? else {
                // The call will fail, or change nothing.
                return Ok(Outcome::Proceed);
            };
            // The job's user namespace lacks most ids, so a `chown` would fail with `EINVAL`.
            if is_in_user_namespace
                && let Some(result) = emulate_unmapped_chown(recorder, thread, &call, &operation)
            {
                return Ok(Outcome::Return(result));
            }
            Ok(recorder.perform(thread, &operation)?)
        })
    }

    /// Makes two preparations if `call`, decoded as `request`, is about to create, truncate or
    /// delete a path (its *destination*): notes the directory in which a socket is bound, and kills
    /// any snapshot fork whose executable is at that path.
    ///
    /// A *snapshot fork* is a stopped copy of a process, from which a checkpoint reads the memory.
    fn before_changing_path(&mut self, tracee: Tracee, call: &Syscall, request: &files::Request) {
        let Some(destination) = request.destination() else {
            return;
        };
        // Reads the path from the thread's memory, only when it is needed. `None` if unreadable.
        let path = || files::reachable_path(tracee, destination.directory, destination.address);

        // A checkpoint must find the socket's file, even if the working directory changes later.
        if call.number == SYS_bind
            && let Some(path) = path()
        {
            self.file_calls.sockets.on_bind(&path);
        }
        // The call must not fail with `ETXTBSY` because of a process that the job does not know.
        self.snapshot_forks.release_executable(self.events, path);
    }

    /// Reports the ptrace stop for `call` to the mailbox, the shared memory through which frequent
    /// changes to directories are recorded without stops. Enough such reports open the mailbox.
    fn count_stop_for_mailbox(&mut self, tracee: Tracee, call: &Syscall) {
        let Some(fast_path) = &mut self.events.fast_path else {
            return;
        };
        if !syscall_table::policy(call.number).has_fast_path {
            return;
        }
        // Any process can write to the mailbox, so none may have given up access to files.
        if self.file_calls.rights.have_changed() {
            return;
        }
        // After a restore, paths or process ids may need corrections, which require a stop.
        let needs_corrections = self.files.checks_paths()
            || self.files.checks_reads()
            || super::translation::translates_ids();
        if needs_corrections {
            return;
        }
        fast_path.mailbox.note_stopped_call(tracee.tid);
    }

    /// Handles a call of `write` or one of its variants. A write to a regular file is recorded in
    /// the undo log. Output on the job's standard streams is passed to `host` instead of being
    /// written. The kernel executes any other write unchanged.
    fn write(&mut self, host: &mut dyn Host, tracee: Tracee, call: &Syscall) -> Result<Outcome> {
        let write = match files::decode_write(tracee, call) {
            Ok(Some(write)) => write,
            // The tracer cannot examine the write, so a rollback will not revert it.
            Err(Error::Unsupported(reason)) => {
                self.file_calls.warn_unlogged(host, &reason);
                return Ok(Outcome::Proceed);
            }
            // The kernel will reject the arguments, so there is nothing to record.
            Ok(None) => return Ok(Outcome::Proceed),
            Err(error) => return Err(error),
        };
        let Ok(stat) = Stat::identify(&write.file) else {
            return Ok(Outcome::Proceed);
        };
        if stat.is_file() {
            return self.record_on_io_thread(tracee, call, |recorder, thread| {
                Ok(recorder.perform(thread, &Operation::Write(write))?)
            });
        }
        match self.streams.output_index(stat.id) {
            // A write at an offset is left to the kernel, which rejects it for a pipe or a
            // terminal.
            Some(stream) if write.offset.is_none() => {
                relay_write(host, self.events, write, stream, self.tasks.writers())
            }
            _ => Ok(Outcome::Proceed),
        }
    }

    /// Handles `mmap` with `MAP_SHARED`. Stores to such a mapping change the file without any
    /// system call, so the undo log saves the file before it becomes writable in memory.
    fn map_shared(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        let [_, length, protection, flags, descriptor, _] = call.arguments;
        if flags as c_int & MAP_ANONYMOUS != 0 {
            return Ok(Outcome::Proceed);
        }
        // A mapping through a read-only descriptor can never become writable.
        let (file, stat) = match files::open_if_writable(tracee, descriptor as c_int) {
            Some((file, stat)) if stat.is_file() => (file, stat),
            _ => return Ok(Outcome::Proceed),
        };
        // Remember that stores can reach this file, now or after an `mprotect`.
        self.files.on_mapped_for_writing(stat.id.inode);

        // For a large mapping, make the thread stop again when the call returns. The tracer then
        // keeps the file open, so that checkpoints can prove that no other process stores to it.
        if length > MappedDescriptions::BYTES_MIN {
            self.tasks.get(tracee.tid).await_result(call);
        }

        // A read-only mapping needs no backup yet. Note that one exists, so that `unprotect` looks
        // for it at each `mprotect`, and makes the backup then.
        if protection as c_int & PROT_WRITE == 0 {
            self.files.on_protected_mapping(stat.id);
            return Ok(Outcome::Proceed);
        }
        self.record_on_io_thread(tracee, &call, |recorder, thread| {
            Ok(recorder.perform(thread, &Operation::Map(file))?)
        })
    }

    /// Handles an `mprotect` call that may make shared mappings of files writable. The undo log
    /// saves those files first, because later stores change them without any system call.
    fn unprotect(&mut self, tracee: Tracee, call: &Syscall) -> Result<Outcome> {
        let [start, length, ..] = call.arguments;
        // The file mappings in the range that are not writable yet, but can become so.
        let mappings =
            files::protected_mappings(self.files, tracee.pid, start..start.saturating_add(length))?;
        if mappings.is_empty() {
            return Ok(Outcome::Proceed);
        }
        self.record_on_io_thread(tracee, call, move |recorder, thread| {
            // A file that has neither a name nor a backup cannot be opened, and is skipped.
            let mapped_files = mappings
                .iter()
                .filter_map(|mapping| files::open_mapped(recorder, tracee, mapping));
            for file in mapped_files {
                // The call may proceed only once all files are saved.
                if recorder.perform(thread, &Operation::Map(file))? == Outcome::Retry {
                    return Ok(Outcome::Retry);
                }
            }
            Ok(Outcome::Proceed)
        })
    }

    /// Handles `sendfile`, `splice` or `copy_file_range`, which copy between two descriptors. A
    /// copy to a regular file is recorded in the undo log, and one to the job's standard output or
    /// error is passed to `host`. The kernel executes any other copy unchanged.
    fn splice(&mut self, host: &mut dyn Host, tracee: Tracee, call: &Syscall) -> Result<Outcome> {
        let target_descriptor = match call.number {
            SYS_sendfile => call.arguments[0] as c_int,
            _ => call.arguments[2] as c_int,
        };
        // The kernel rejects a descriptor that is not open for writing.
        let Some((_, target)) = files::open_if_writable(tracee, target_descriptor) else {
            return Ok(Outcome::Proceed);
        };

        if let Some(stream) = self.streams.output_index(target.id) {
            return self.relay_splice(host, tracee, call, stream);
        }
        if !target.is_file() {
            return Ok(Outcome::Proceed);
        }

        // Decoding duplicates both descriptors into the tracer, which makes the copy itself.
        let Some(splice) = Splice::decode(tracee, call) else {
            return Ok(outcome_of_undecodable_splice());
        };
        self.record_on_io_thread(tracee, call, move |recorder, thread| {
            // The default is the call's first argument, which is the target only for `sendfile`.
            thread.descriptor = target_descriptor;
            splice_to_file(recorder, thread, splice)
        })
    }

    /// Handles a `call` such as `sendfile` whose target is standard output (`stream` 0) or standard
    /// error (1), by passing the bytes to `host` if the tracer can safely read them.
    fn relay_splice(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: &Syscall,
        stream: usize,
    ) -> Result<Outcome> {
        // Relaying reads the source on the tracer's main thread, which deadlocks if the job itself
        // serves that file through FUSE. Such a job has changed its mounts, which sets `obstacle`
        // (a note of any state that cannot be restored).
        let may_deadlock = self.tasks.get(tracee.tid).obstacle.is_some();
        if may_deadlock {
            // This error makes the program fall back to `read` and `write`.
            return Ok(Outcome::Return(-i64::from(EINVAL)));
        }
        let Some(splice) = Splice::decode(tracee, call) else {
            return Ok(outcome_of_undecodable_splice());
        };
        splice_to_stream(host, splice, stream, self.tasks.writers())
    }
}

/// Returns the work with which an I/O thread emulates a `getdents` call, or `None` if the kernel
/// must execute the call. The entries come from a *listing*: a copy of the directory's entries that
/// checkpoints contain, because the kernel's position in a directory would be meaningless after a
/// restore.
pub(super) fn listing_work(
    listings: &Arc<Listings>,
    recorder: &Arc<Recorder>,
    processes: &Processes,
    tracee: Tracee,
    call: Syscall,
    layout: DirentLayout,
) -> Option<Work> {
    // Leave the call to the kernel if the descriptor is invalid, or is out of the tracer's
    // reach. The latter prevents checkpoints anyway.
    let directory = tracee.descriptor(call.arguments[0] as i32).ok()?;
    let listings = Arc::clone(listings);
    let recorder = Arc::clone(recorder);

    // Now and then, discard the listings that none of the job's processes still uses. Newer
    // processes may exist by then, so `prune` keeps what is read after `processes_listed_at`.
    let processes_listed_at = Instant::now();
    let processes_if_pruning = listings.is_due_for_pruning().then(|| processes.ids());
    let work: Work = Box::new(move |_execute| {
        if let Some(processes) = processes_if_pruning {
            listings.prune(&processes, processes_listed_at);
        }
        // Fill the program's buffer with entries in the `layout` of `getdents` or `getdents64`.
        let bytes = listings.read(tracee, &call, layout, directory, recorder);
        Ok(Outcome::Return(syscall_result(bytes)))
    });
    Some(work)
}

/// Emulates a `chown` to an id that the job's user namespace does not map, which the kernel would
/// fail with `EINVAL`. The result is zero if the file has that owner already, and otherwise
/// `EPERM`.
///
/// Returns `None` if the kernel must execute `call`: if its `operation` is another one, or if
/// `thread` lacks the tracer's rights, and may therefore see other ids.
fn emulate_unmapped_chown(
    recorder: &Recorder,
    thread: &mut Thread<'_>,
    call: &Syscall,
    operation: &Operation,
) -> Option<i64> {
    let Operation::SetAttributes(file) = operation else {
        return None;
    };
    let owner = files::chown::new_owner(call)?;
    if owner.is_mapped() || !thread.has_same_rights() {
        None
    } else if files::chown::is_redundant_or_warn(recorder, file, owner) {
        Some(0)
    } else {
        Some(-i64::from(EPERM))
    }
}

/// Returns the outcome for a call such as `sendfile` whose descriptors or other arguments the
/// tracer could not obtain.
fn outcome_of_undecodable_splice() -> Outcome {
    if *super::HAS_PIDFD_GETFD {
        // `pidfd_getfd` reaches every valid descriptor, so the arguments are invalid, and the
        // kernel will fail the call.
        Outcome::Proceed
    } else {
        // The descriptors may be valid but out of reach. The copy must not go unrecorded, so make
        // the program fall back to `read` and `write`.
        Outcome::Return(-i64::from(ENOSYS))
    }
}

/// Records in the undo log the bytes of a regular file that a call such as `sendfile` overwrites,
/// and performs that copy in the place of `thread`. The thread retries while the source is an empty
/// pipe.
fn splice_to_file(recorder: &Recorder, thread: &Thread<'_>, mut splice: Splice) -> Result<Outcome> {
    // Shorten the copy to the bytes that the source can deliver without blocking.
    match splice.prepare_for_file() {
        // The source is at its end.
        Ok(Readiness::Ready) if splice.is_empty() => return Ok(Outcome::Return(0)),
        Ok(Readiness::Ready) => {}
        Ok(Readiness::WouldBlock) => return Ok(Outcome::Retry),
        // The call is empty or invalid, so the kernel can answer it.
        Ok(Readiness::HasNoEffect) => return Ok(Outcome::Proceed),
        Err(error) => return Ok(Outcome::Return(negative_errno(error))),
    }
    // The undo log treats the copy like a write of the same bytes to the target.
    let write = match splice.prepare_write() {
        Ok(write) => write,
        Err(error) => return Ok(Outcome::Return(negative_errno(error))),
    };

    // The undo log calls `execute` after saving the old bytes. The thread's own call could copy
    // more than was saved, so substitute an `execute` that makes the shortened copy in the tracer.
    let mut caller = Thread {
        tid: thread.tid,
        descriptor: thread.descriptor,
        is_alone: thread.is_alone,
        same_rights: Arc::clone(&thread.same_rights),
        execute: &mut || Some(syscall_result(splice.execute())),
    };
    Ok(recorder.perform(&mut caller, &Operation::Write(write))?)
}

/// Converts a number of bytes, or an error, to the result of a system call.
fn syscall_result(count: std::io::Result<usize>) -> i64 {
    count.map_or_else(negative_errno, |bytes| bytes as i64)
}
