//! The system calls that change or list files, as far as the tracer handles them itself.

use std::sync::{Arc, OnceLock};

use libc::*;
use plurix_undo::{Caller as _, Recorder, Stat};

use super::{Host, ProcessTree, Tracee};
use crate::error::{Error, Result};
use crate::files::splice::Splice;
use crate::files::{self, FileId, MappedDescriptions, Operation, Outcome, Thread};
use crate::sys::ptrace::Syscall;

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
        let (tid, recorder) = (tracee.tid, Arc::clone(&self.files.recorder));
        let (descriptor, is_alone) = (call.arguments[0] as i32, self.tasks.by_id.len() == 1);
        let same_rights = match self.file_calls.has_sandboxes {
            true => Arc::new(OnceLock::from(false)),
            false => Arc::clone(&self.tasks.get(tid).same_rights),
        };
        self.serve(
            tracee,
            call.number,
            Box::new(move |execute| {
                record(
                    &recorder,
                    &mut Thread {
                        tid,
                        descriptor,
                        is_alone,
                        same_rights,
                        execute,
                    },
                )
            }),
        )
    }

    /// Handles a call that may change a file other than by writing to it.
    pub(super) fn change_file(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        let Some(request) = files::Request::decode(tracee, &call) else {
            return Ok(Outcome::Proceed);
        };
        if let Some(argument) = request.destination() {
            let path = || files::translate(tracee, argument.directory as u64, argument.address);
            if call.number == SYS_bind {
                path().inspect(|it| self.file_calls.sockets.on_bind(it));
            }
            self.snapshot_forks
                .release_executable(&mut self.events, path);
        }
        // The mailbox's server neither checks nor translates paths.
        if let Some(shared) = &mut self.events.fast_path
            && super::fast_path::CALLS.contains(&call.number)
            && !self.file_calls.has_changed_rights
            && !self.files.checks_paths()
            && !super::translation::is_active()
        {
            shared.mailbox.on_stop(tracee.tid);
        }
        let has_unmapped_groups = self.namespaces.is_unprivileged;
        self.record(tracee, &call, move |recorder, thread| {
            let Some(operation) = request.resolve(tracee, None)? else {
                return Ok(Outcome::Proceed);
            };
            if let (Operation::SetAttributes(file), Some(owner)) =
                (&operation, files::groups::new_owner(&call))
                && has_unmapped_groups
                && thread.has_same_rights()
                && files::groups::is_redundant(recorder, file, owner)
            {
                return Ok(Outcome::Return(0));
            }
            Ok(recorder.perform(thread, &operation)?)
        })
    }

    /// Handles a call of the `write` family.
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
            result => return result.map(|_| Outcome::Proceed),
        };
        let Ok(stat) = Stat::identify(&write.file) else {
            return Ok(Outcome::Proceed);
        };
        if stat.is_file() {
            return self.record(tracee, call, |recorder, thread| {
                Ok(recorder.perform(thread, &Operation::Write(write))?)
            });
        }
        // The kernel rejects a write at an offset, because the stream is a pipe or a terminal.
        let Some(stream) = self.stream_of(stat.id).filter(|_| write.offset.is_none()) else {
            return Ok(Outcome::Proceed);
        };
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

    /// Returns 0 for standard output, and 1 for standard error.
    fn stream_of(&self, id: FileId) -> Option<usize> {
        self.streams[1..].iter().position(|it| *it == Some(id))
    }

    /// Handles `mmap` with `MAP_SHARED`.
    pub(super) fn map_shared(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        let [_, length, protection, flags, descriptor, _] = call.arguments;
        let file = (flags as c_int & MAP_ANONYMOUS == 0)
            .then(|| files::open_if_writable(tracee, descriptor as c_int));
        let Some((file, stat)) = file.flatten().filter(|it| it.1.is_file()) else {
            return Ok(Outcome::Proceed);
        };
        self.files.on_mapped_for_writing(stat.id.key()[0]);
        self.tasks.get(tracee.tid).pending =
            (length > MappedDescriptions::BYTES_MIN).then_some(call);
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

    /// Handles `getdents` and `getdents64`.
    pub(super) fn list_directory(&mut self, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        // The call fails, or the descriptor is out of reach, which prevents checkpoints.
        let Ok(directory) = tracee.descriptor(call.arguments[0] as i32) else {
            return Ok(Outcome::Proceed);
        };
        let listings = Arc::clone(&self.file_calls.listings);
        let recorder = Arc::clone(&self.files.recorder);
        let processes = listings
            .is_due_for_pruning()
            .then(|| (self.processes.ids(), std::time::Instant::now()));
        self.serve(
            tracee,
            call.number,
            Box::new(move |_| {
                processes.inspect(|(ids, listed_at)| drop(listings.prune(ids, *listed_at)));
                Ok(Outcome::Return(
                    listings
                        .read(tracee, &call, directory, recorder)
                        .map_or_else(error_code, |it| it as i64),
                ))
            }),
        )
    }

    /// Handles a call that copies between two descriptors.
    pub(super) fn splice(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<Outcome> {
        let descriptor = call.arguments[if call.number == SYS_sendfile { 0 } else { 2 }] as c_int;
        let Some((_, target)) = files::open_if_writable(tracee, descriptor) else {
            return Ok(Outcome::Proceed);
        };
        let stream = self.stream_of(target.id);
        if stream.is_none() && !target.is_file() {
            return Ok(Outcome::Proceed);
        } else if stream.is_some() && self.tasks.get(tracee.tid).obstacle.is_some() {
            // The source could be on a FUSE server of the job. The program will read it itself.
            return Ok(Outcome::Return(-i64::from(EINVAL)));
        }
        let Some(mut splice) = Splice::decode(tracee, call) else {
            // If the descriptors may be out of reach, the program must use `read` and `write`.
            return Ok(match *super::HAS_PIDFD_GETFD {
                true => Outcome::Proceed,
                false => Outcome::Return(-i64::from(ENOSYS)),
            });
        };
        if let Some(stream) = stream {
            return self.splice_to_stream(host, splice, stream);
        }
        self.record(tracee, call, move |recorder, thread| {
            let write = match splice.limit(false) {
                Ok(Some(outcome)) => return Ok(outcome),
                Ok(None) if splice.is_empty() => return Ok(Outcome::Return(0)),
                Ok(None) => splice.as_write(),
                Err(error) => Err(error),
            };
            let execute = &mut || Some(splice.execute().map_or_else(error_code, |it| it as i64));
            let same_rights = Arc::clone(&thread.same_rights);
            let thread = &mut Thread {
                tid: thread.tid,
                descriptor,
                is_alone: thread.is_alone,
                same_rights,
                execute,
            };
            match write {
                Ok(write) => Ok(recorder.perform(thread, &Operation::Write(write))?),
                Err(error) => Ok(Outcome::Return(error_code(error))),
            }
        })
    }

    fn splice_to_stream(
        &mut self,
        host: &mut dyn Host,
        mut splice: Splice,
        stream: usize,
    ) -> Result<Outcome> {
        if let Some(outcome) = splice.limit(true).transpose() {
            return Ok(outcome.unwrap_or_else(|error| Outcome::Return(error_code(error))));
        }
        if host.is_congested() {
            return Ok(Outcome::Retry);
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
