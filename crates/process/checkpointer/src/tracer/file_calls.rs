//! The system calls that change or list files, as far as the tracer handles them itself.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use libc::*;
use plurix_undo::{Caller as _, Recorder, Stat, Write};

use super::io_threads::Work;
use super::syscall_policy::DirentLayout;
use super::{Host, ProcessTree, Tracee};
use crate::arch::syscall_table;
use crate::error::{Error, Result};
use crate::files::splice::{Readiness, Splice};
use crate::files::{self, FileId, MappedDescriptions, Operation, Outcome, Thread};
use crate::sys::ptrace::Syscall;

/// Converts `error` to the result of a system call.
fn error_code(error: std::io::Error) -> i64 {
    -i64::from(error.raw_os_error().unwrap_or(EIO))
}

impl ProcessTree {
    /// Passes a thread that has stopped at `call` to `record`, on an I/O thread.
    fn record(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        record: impl FnOnce(&Recorder, &mut Thread<'_>) -> Result<Outcome> + Send + 'static,
    ) -> Result<Outcome> {
        let recorder = Arc::clone(&self.files.recorder);
        let descriptor = call.arguments[0] as c_int;
        let is_alone = self.tasks.by_id.len() == 1;
        // `/proc` does not show which thread is in a sandbox.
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
            record(&recorder, &mut thread)
        });
        self.serve(tracee, call.number, work)
    }

    /// Handles a call that may change a file other than by writing to it.
    pub(super) fn change_file(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        let Some(request) = files::Request::decode(tracee, &call) else {
            return Ok(Outcome::Proceed);
        };
        if let Some(argument) = request.destination() {
            let path = || files::translate(tracee, argument.directory, argument.address);
            if call.number == SYS_bind
                && let Some(path) = path()
            {
                self.file_calls.sockets.on_bind(&path);
            }
            self.snapshot_forks
                .release_executable(&mut self.events, path);
        }
        // The mailbox's server neither checks nor translates paths.
        if let Some(shared) = &mut self.events.fast_path
            && syscall_table::policy(call.number).has_fast_path
            && !self.file_calls.has_changed_rights
            && !self.files.checks_paths()
            && !super::translation::translates_ids()
        {
            shared.mailbox.on_stop(tracee.tid);
        }
        let has_unmapped_groups = self.namespaces.is_unprivileged;
        self.record(tracee, &call, move |recorder, thread| {
            let Some(operation) = request.resolve(tracee, None)? else {
                return Ok(Outcome::Proceed);
            };
            if let (Operation::SetAttributes(file), Some(owner)) =
                (&operation, files::chown::new_owner(&call))
                && has_unmapped_groups
                && thread.has_same_rights()
                && files::chown::is_redundant(recorder, file, owner)
            {
                return Ok(Outcome::Return(0));
            }
            Ok(recorder.perform(thread, &operation)?)
        })
    }

    /// Handles a call of the `write` family. A change to a regular file is logged, and output on a
    /// standard stream is relayed.
    pub(super) fn write(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<Outcome> {
        let write = match files::decode_write(tracee, call) {
            Ok(Some(write)) => write,
            Err(Error::Unsupported(reason)) => {
                self.file_calls.warn_unlogged(host, &reason);
                return Ok(Outcome::Proceed);
            }
            Ok(None) => return Ok(Outcome::Proceed),
            Err(error) => return Err(error),
        };
        let Ok(stat) = Stat::identify(&write.file) else {
            return Ok(Outcome::Proceed);
        };
        if stat.is_file() {
            return self.record(tracee, call, |recorder, thread| {
                Ok(recorder.perform(thread, &Operation::Write(write))?)
            });
        }
        match self.stream_of(stat.id) {
            // The kernel rejects a write at an offset, because the stream is a pipe or a terminal.
            Some(stream) if write.offset.is_none() => self.relay(host, write, stream),
            _ => Ok(Outcome::Proceed),
        }
    }

    /// Passes the bytes of `write` to the companion, as output on `stream`.
    fn relay(&mut self, host: &mut dyn Host, write: Write, stream: usize) -> Result<Outcome> {
        if host.is_congested() {
            return Ok(Outcome::Retry);
        }
        if let Some(shared) = &mut self.events.fast_path {
            shared.output.open();
        }
        let is_alone = self.tasks.by_id.len() == 1;
        Ok(Outcome::Return(write.emulate(|bytes| {
            host.write_output(stream, bytes, is_alone)?;
            Ok(Ok(bytes.len()))
        })?))
    }

    /// Returns 0 if file `id` is the relayed standard output, and 1 if it is standard error.
    fn stream_of(&self, id: FileId) -> Option<usize> {
        self.streams[1..].iter().position(|it| *it == Some(id))
    }

    /// Handles `mmap` with `MAP_SHARED`. A file is saved before the program can store to it.
    pub(super) fn map_shared(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        let [_, length, protection, flags, descriptor, _] = call.arguments;
        if flags as c_int & MAP_ANONYMOUS != 0 {
            return Ok(Outcome::Proceed);
        }
        let (file, stat) = match files::open_if_writable(tracee, descriptor as c_int) {
            Some((file, stat)) if stat.is_file() => (file, stat),
            _ => return Ok(Outcome::Proceed),
        };
        self.files.on_mapped_for_writing(stat.id.inode);
        if length > MappedDescriptions::BYTES_MIN {
            self.await_result(tracee, call);
        }
        if protection as c_int & PROT_WRITE == 0 {
            self.files.on_protected_mapping(stat.id);
            return Ok(Outcome::Proceed);
        }
        self.record(tracee, &call, |recorder, thread| {
            Ok(recorder.perform(thread, &Operation::Map(file))?)
        })
    }

    /// Saves the files whose mappings an `mprotect` call makes writable.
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
        self.record(tracee, call, move |recorder, thread| {
            for file in mappings
                .iter()
                .filter_map(|it| files::open_mapped(recorder, tracee, it))
            {
                if recorder.perform(thread, &Operation::Map(file))? == Outcome::Retry {
                    return Ok(Outcome::Retry);
                }
            }
            Ok(Outcome::Proceed)
        })
    }

    /// Answers a call of the `getdents` family from a listing that survives a restore.
    pub(super) fn list_directory(
        &mut self,
        tracee: Tracee,
        call: Syscall,
        layout: DirentLayout,
    ) -> Result<Outcome> {
        // The call fails, or the descriptor is out of reach, which prevents checkpoints.
        let Ok(directory) = tracee.descriptor(call.arguments[0] as i32) else {
            return Ok(Outcome::Proceed);
        };
        let listings = Arc::clone(&self.file_calls.listings);
        let recorder = Arc::clone(&self.files.recorder);
        let listed_at = Instant::now();
        let processes = listings.is_due_for_pruning().then(|| self.processes.ids());
        let work: Work = Box::new(move |_| {
            if let Some(processes) = processes {
                listings.prune(&processes, listed_at);
            }
            let read = listings.read(tracee, &call, layout, directory, recorder);
            Ok(Outcome::Return(to_result(read)))
        });
        self.serve(tracee, call.number, work)
    }

    /// Handles a call that copies between two descriptors, if its target is a regular file or a
    /// relayed stream.
    pub(super) fn splice(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<Outcome> {
        let descriptor = match call.number {
            SYS_sendfile => call.arguments[0] as c_int,
            _ => call.arguments[2] as c_int,
        };
        let Some((_, target)) = files::open_if_writable(tracee, descriptor) else {
            return Ok(Outcome::Proceed);
        };
        let stream = self.stream_of(target.id);
        if stream.is_none() && !target.is_file() {
            return Ok(Outcome::Proceed);
        }
        if stream.is_some() && self.tasks.get(tracee.tid).obstacle.is_some() {
            // The source could be on a FUSE server of the job. The program will read it itself.
            return Ok(Outcome::Return(-i64::from(EINVAL)));
        }
        match (Splice::decode(tracee, call), stream) {
            (Some(splice), Some(stream)) => self.splice_to_stream(host, splice, stream),
            (Some(splice), None) => self.record(tracee, call, move |recorder, thread| {
                thread.descriptor = descriptor;
                splice_to_file(recorder, thread, splice)
            }),
            (None, _) if *super::HAS_PIDFD_GETFD => Ok(Outcome::Proceed),
            // The descriptors may be out of reach, so the program must use `read` and `write`.
            (None, _) => Ok(Outcome::Return(-i64::from(ENOSYS))),
        }
    }

    /// Reads the source of `splice`, and passes its bytes to the companion as output on `stream`.
    fn splice_to_stream(
        &mut self,
        host: &mut dyn Host,
        mut splice: Splice,
        stream: usize,
    ) -> Result<Outcome> {
        match splice.prepare_for_stream() {
            Ok(Readiness::Ready) if host.is_congested() => return Ok(Outcome::Retry),
            Ok(Readiness::Ready) => {}
            Ok(Readiness::WouldBlock) => return Ok(Outcome::Retry),
            Ok(Readiness::HasNoEffect) => return Ok(Outcome::Proceed),
            Err(error) => return Ok(Outcome::Return(error_code(error))),
        }
        let mut done = 0;
        loop {
            match splice.read(done) {
                Ok(bytes) if !bytes.is_empty() => {
                    host.write_output(stream, &bytes, self.tasks.by_id.len() == 1)?;
                    done += bytes.len();
                }
                Err(error) if done == 0 => return Ok(Outcome::Return(error_code(error))),
                _ => return Ok(Outcome::Return(done as i64)),
            }
        }
    }
}

/// Logs the change that `splice` makes to a regular file, and makes the call for `thread`.
fn splice_to_file(recorder: &Recorder, thread: &Thread<'_>, mut splice: Splice) -> Result<Outcome> {
    let write = match splice.prepare_for_file() {
        Ok(Readiness::Ready) if splice.is_empty() => return Ok(Outcome::Return(0)),
        Ok(Readiness::Ready) => splice.as_write(),
        Ok(Readiness::WouldBlock) => return Ok(Outcome::Retry),
        Ok(Readiness::HasNoEffect) => return Ok(Outcome::Proceed),
        Err(error) => Err(error),
    };
    let write = match write {
        Ok(write) => write,
        Err(error) => return Ok(Outcome::Return(error_code(error))),
    };
    let mut caller = Thread {
        tid: thread.tid,
        descriptor: thread.descriptor,
        is_alone: thread.is_alone,
        same_rights: Arc::clone(&thread.same_rights),
        execute: &mut || Some(to_result(splice.execute())),
    };
    Ok(recorder.perform(&mut caller, &Operation::Write(write))?)
}

/// Converts a number of bytes, or an error, to the result of a system call.
fn to_result(count: std::io::Result<usize>) -> i64 {
    count.map_or_else(error_code, |bytes| bytes as i64)
}
