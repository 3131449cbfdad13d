//! The system calls that change or list files, as far as the tracer handles them itself.
//!
//! Before a call changes a file, the *undo log* (the [`Recorder`]) saves the old state, so that a
//! rollback can revert the change. Output to the job's standard streams is *relayed*: the tracer
//! passes it to the [`Host`], and skips the call. Each handler returns an [`Outcome`], which makes
//! the thread execute its call (`Proceed`), skip it with a result (`Return`), or repeat it.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use libc::*;
use plurix_undo::{Caller as _, Recorder, Stat, Write};

use super::io_threads::Work;
use super::syscall_policy::DirentLayout;
use super::{Host, ProcessTree, Tracee, Writers};
use crate::arch::syscall_table;
use crate::error::{Error, Result};
use crate::files::splice::{Readiness, Splice};
use crate::files::{self, FileId, MappedDescriptions, Operation, Outcome, Thread};
use crate::sys::ptrace::Syscall;

/// Converts `error` to the result of a system call.
fn negative_errno(error: std::io::Error) -> i64 {
    -i64::from(error.raw_os_error().unwrap_or(EIO))
}

impl ProcessTree {
    /// Runs `action` on an I/O thread, so that the tracer does not wait for a disk while the undo
    /// log saves what `call` is about to change. `tracee` stays stopped until then.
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
        // Calls that write have their descriptor first. For other calls, this value is unused or
        // replaced.
        let descriptor = call.arguments[0] as c_int;
        let is_alone = self.tasks.by_id.len() == 1;
        // The undo log acts in a thread's place only if both have the same rights. `/proc` does not
        // show which threads are in a sandbox, so assume that all are once any is.
        let same_rights = if self.file_calls.has_sandboxes {
            Arc::new(OnceLock::from(false))
        } else {
            Arc::clone(&self.tasks.get(tracee.tid).same_rights)
        };
        let work: Work = Box::new(move |execute| {
            let mut thread = Thread {
                tid: tracee.tid,
                descriptor,
                is_alone,
                same_rights,
                execute,
            };
            action(&recorder, &mut thread)
        });
        self.run_on_io_thread(tracee, call.number, work)
    }

    /// Handles a system call that may change a file other than by writing to it, such as `rename`,
    /// `chmod`, or `open` with `O_CREAT`. The undo log records the old state first.
    pub(super) fn change_file(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        let Some(request) = files::Request::decode(tracee, &call) else {
            return Ok(Outcome::Proceed);
        };
        self.before_changing_path(tracee, &call, &request);
        self.count_stop_for_mailbox(tracee, &call);

        let is_in_user_namespace = self.namespaces.is_unprivileged;
        self.record_on_io_thread(tracee, &call, move |recorder, thread| {
            let Some(operation) = request.resolve(tracee, None)? else {
                return Ok(Outcome::Proceed);
            };
            // In the job's user namespace, a `chown` to a supplementary group fails. If the file
            // has that owner already, skip the call and report success, as it would natively.
            if let Operation::SetAttributes(file) = &operation
                && let Some(owner) = files::chown::new_owner(&call)
                && is_in_user_namespace
                && thread.has_same_rights()
                && files::chown::is_redundant(recorder, file, owner)
            {
                return Ok(Outcome::Return(0));
            }
            Ok(recorder.perform(thread, &operation)?)
        })
    }

    /// If `call` is about to create, truncate or delete a path (its *destination*), records that
    /// path for a socket, and ends any fork of the tracer that executes the file there. `request`
    /// is the decoded call.
    fn before_changing_path(&mut self, tracee: Tracee, call: &Syscall, request: &files::Request) {
        let Some(destination) = request.destination() else {
            return;
        };
        let path = || files::reachable_path(tracee, destination.directory, destination.address);

        // Note where a socket is bound now, because the working directory may change later.
        if call.number == SYS_bind
            && let Some(path) = path()
        {
            self.file_calls.sockets.on_bind(&path);
        }
        // A checkpoint may still be reading memory from a fork of the program. If the destination
        // is that fork's executable, end the fork, or the call could fail with `ETXTBSY`.
        self.snapshot_forks
            .release_executable(&mut self.events, path);
    }

    /// Reports the ptrace stop for `call` to the mailbox, the shared memory through which frequent
    /// changes to directories are recorded without stops. Enough such reports open the mailbox.
    fn count_stop_for_mailbox(&mut self, tracee: Tracee, call: &Syscall) {
        let Some(fast_path) = &mut self.events.fast_path else {
            return;
        };
        // The mailbox trusts every process of the job, so none may have given up access to files.
        // It also does not correct the paths and process ids that a restore has changed.
        let may_use_mailbox = syscall_table::policy(call.number).has_fast_path
            && !self.file_calls.has_changed_rights
            && !self.files.checks_paths()
            && !super::translation::translates_ids();
        if may_use_mailbox {
            fast_path.mailbox.on_stop(tracee.tid);
        }
    }

    /// Handles a call of `write` or one of its variants. A write to a regular file is recorded in
    /// the undo log. Output on the job's standard streams is passed to `host` instead of being
    /// written. The kernel executes any other write unchanged.
    pub(super) fn write(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<Outcome> {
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
        match self.stream_of(stat.id) {
            // A write at an offset is left to the kernel, which rejects it for a pipe or a
            // terminal.
            Some(stream) if write.offset.is_none() => self.relay(host, write, stream),
            _ => Ok(Outcome::Proceed),
        }
    }

    /// Emulates a `write` to standard output (`stream` 0) or standard error (1) by passing its
    /// bytes to `host`. The thread skips its call and gets the number of bytes, or retries while
    /// the host is congested.
    fn relay(&mut self, host: &mut dyn Host, write: Write, stream: usize) -> Result<Outcome> {
        if host.is_congested() {
            return Ok(Outcome::Retry);
        }
        // More output is likely to follow, so let the program buffer it without further stops.
        if let Some(shared) = &mut self.events.fast_path {
            shared.output.open();
        }
        let writers = self.tasks.writers();
        let result = write.emulate(|bytes| {
            host.write_output(stream, bytes, writers)?;
            // The outer result is the tracer's, and the inner one is the program's.
            Ok(Ok(bytes.len()))
        })?;
        Ok(Outcome::Return(result))
    }

    /// Returns 0 if file `id` is the relayed standard output, and 1 if it is standard error.
    fn stream_of(&self, id: FileId) -> Option<usize> {
        self.streams[1..].iter().position(|it| *it == Some(id))
    }

    /// Handles `mmap` with `MAP_SHARED`. Stores to such a mapping change the file without any
    /// system call, so the undo log saves the file before it becomes writable in memory.
    pub(super) fn map_shared(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        let [_, length, protection, flags, descriptor, _] = call.arguments;
        if flags as c_int & MAP_ANONYMOUS != 0 {
            return Ok(Outcome::Proceed);
        }
        // A mapping through a read-only descriptor can never become writable.
        let (file, stat) = match files::open_if_writable(tracee, descriptor as c_int) {
            Some((file, stat)) if stat.is_file() => (file, stat),
            _ => return Ok(Outcome::Proceed),
        };
        self.files.on_mapped_for_writing(stat.id.inode);
        // After a large mapping has succeeded, the tracer retains its open file, with which
        // checkpoints prove that no other process can store to the file.
        if length > MappedDescriptions::BYTES_MIN {
            self.await_result(tracee, call);
        }
        // A read-only mapping needs no backup yet. `unprotect` makes one if that changes.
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
    pub(super) fn unprotect(&mut self, tracee: Tracee, call: &Syscall) -> Result<Outcome> {
        let [start, length, ..] = call.arguments;
        let mappings = files::protected_mappings(
            &self.files,
            tracee.pid,
            start..start.saturating_add(length),
        )?;
        if mappings.is_empty() {
            return Ok(Outcome::Proceed);
        }
        self.record_on_io_thread(tracee, call, move |recorder, thread| {
            let mapped_files = mappings
                .iter()
                .filter_map(|mapping| files::open_mapped(recorder, tracee, mapping));
            for file in mapped_files {
                if recorder.perform(thread, &Operation::Map(file))? == Outcome::Retry {
                    return Ok(Outcome::Retry);
                }
            }
            Ok(Outcome::Proceed)
        })
    }

    /// Emulates a `getdents` call, on an I/O thread. The entries come from a *listing*: a copy of
    /// the directory's entries that checkpoints contain, because the kernel's position in a
    /// directory would be meaningless after a restore.
    pub(super) fn list_directory(
        &mut self,
        tracee: Tracee,
        call: Syscall,
        layout: DirentLayout,
    ) -> Result<Outcome> {
        // Leave the call to the kernel if the descriptor is invalid, or is out of the tracer's
        // reach. The latter prevents checkpoints anyway.
        let Ok(directory) = tracee.descriptor(call.arguments[0] as i32) else {
            return Ok(Outcome::Proceed);
        };
        let listings = Arc::clone(&self.file_calls.listings);
        let recorder = Arc::clone(&self.files.recorder);
        // Now and then, discard the listings that none of the job's processes still uses.
        let snapshot_at = Instant::now();
        let processes_if_pruning = listings.is_due_for_pruning().then(|| self.processes.ids());
        let work: Work = Box::new(move |_execute| {
            if let Some(processes) = processes_if_pruning {
                listings.prune(&processes, snapshot_at);
            }
            let read = listings.read(tracee, &call, layout, directory, recorder);
            Ok(Outcome::Return(syscall_result(read)))
        });
        self.run_on_io_thread(tracee, call.number, work)
    }

    /// Handles `sendfile`, `splice` or `copy_file_range`, which copy between two descriptors. A
    /// copy to a regular file is recorded in the undo log, and one to the job's standard output or
    /// error is passed to `host`. The kernel executes any other copy unchanged.
    pub(super) fn splice(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<Outcome> {
        let target_descriptor = match call.number {
            SYS_sendfile => call.arguments[0] as c_int,
            _ => call.arguments[2] as c_int,
        };
        let Some((_, target)) = files::open_if_writable(tracee, target_descriptor) else {
            return Ok(Outcome::Proceed);
        };
        let stream = self.stream_of(target.id);
        if stream.is_none() && !target.is_file() {
            return Ok(Outcome::Proceed);
        }
        // Relaying reads the source on the tracer's main thread, which deadlocks if the job itself
        // serves that file through FUSE. A thread with its own mounts has an obstacle to
        // checkpoints, so make such threads fall back to `read` and `write`.
        if stream.is_some() && self.tasks.get(tracee.tid).obstacle.is_some() {
            return Ok(Outcome::Return(-i64::from(EINVAL)));
        }

        let Some(splice) = Splice::decode(tracee, call) else {
            if *super::HAS_PIDFD_GETFD {
                // The tracer can reach every valid descriptor, so the kernel will fail the call.
                return Ok(Outcome::Proceed);
            }
            // The descriptors may be valid but out of reach. The copy must not go unrecorded, so
            // make the program fall back to `read` and `write`.
            return Ok(Outcome::Return(-i64::from(ENOSYS)));
        };
        match stream {
            Some(stream) => splice_to_stream(host, splice, stream, self.tasks.writers()),
            None => self.record_on_io_thread(tracee, call, move |recorder, thread| {
                thread.descriptor = target_descriptor;
                splice_to_file(recorder, thread, splice)
            }),
        }
    }
}

/// Emulates a call such as `sendfile` whose target is the job's standard output (`stream` 0) or
/// standard error (1): reads the source, and passes the bytes to `host`. Instead of blocking the
/// tracer, the thread retries while the source is empty or the host is congested.
fn splice_to_stream(
    host: &mut dyn Host,
    mut splice: Splice,
    stream: usize,
    writers: Writers,
) -> Result<Outcome> {
    match splice.prepare_for_stream() {
        Ok(Readiness::Ready) if host.is_congested() => return Ok(Outcome::Retry),
        Ok(Readiness::Ready) => {}
        Ok(Readiness::WouldBlock) => return Ok(Outcome::Retry),
        // The call is empty or invalid, so the kernel can answer it.
        Ok(Readiness::HasNoEffect) => return Ok(Outcome::Proceed),
        Err(error) => return Ok(Outcome::Return(negative_errno(error))),
    }
    let mut done = 0;
    loop {
        match splice.read(done) {
            Ok(bytes) if !bytes.is_empty() => {
                host.write_output(stream, &bytes, writers)?;
                done += bytes.len();
            }
            // Like the kernel, report an error only if nothing has been copied.
            Err(error) if done == 0 => return Ok(Outcome::Return(negative_errno(error))),
            _ => return Ok(Outcome::Return(done as i64)),
        }
    }
}

/// Records in the undo log the bytes of a regular file that a call such as `sendfile` overwrites,
/// and performs that copy in the place of `thread`. The thread retries while the source is an empty
/// pipe.
fn splice_to_file(recorder: &Recorder, thread: &Thread<'_>, mut splice: Splice) -> Result<Outcome> {
    let write = match splice.prepare_for_file() {
        Ok(Readiness::Ready) if splice.is_empty() => return Ok(Outcome::Return(0)),
        Ok(Readiness::Ready) => splice.as_write(),
        Ok(Readiness::WouldBlock) => return Ok(Outcome::Retry),
        // The call is empty or invalid, so the kernel can answer it.
        Ok(Readiness::HasNoEffect) => return Ok(Outcome::Proceed),
        Err(error) => Err(error),
    };
    let write = match write {
        Ok(write) => write,
        Err(error) => return Ok(Outcome::Return(negative_errno(error))),
    };

    // Describe the same thread, but with an `execute` that makes the copy in the companion.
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
