//! The system calls that the seccomp filter selects, apart from changes to [files].

use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use libc::*;

use super::inject::{DATA, HANDLER};
use super::stop_signals::{SEND_CALLS, after_sigpending, after_sigtimedwait, before_sigtimedwait};
use super::{
    Allocations, Host, Library, Process, Tracee, fast_path, observed, seccomp, translation,
};
use crate::error::{Context as _, Error, Result};
use crate::files::splice::{self, Splice};
use crate::files::{self, FileId, MappedDescriptions, Operation, Outcome, Request, stat};
use crate::sys::ptrace::{self, Syscall};
use crate::sys::stop_signals::add_sender;
use crate::{image, procfs, xsave};

/// Pause before a call is retried while the output is congested or a disk is full.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Length of the `syscall` instruction.
pub(super) const SYSCALL_BYTES: u64 = 2;
const ACTION: &str = "handle a system call of the program";

impl Process {
    /// Handles a system call before it takes effect.
    pub(super) fn on_selected_syscall(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
    ) -> Result<()> {
        let call = ptrace::syscall(tracee.tid).context(ACTION)?;
        if (HANDLER..DATA).contains(&call.instruction) {
            self.events.leave_handler(tracee.tid, ptrace::Stop::Seccomp);
            return Ok(());
        }
        if self.patch_if_hot(tracee, &call)?
            || self.events.check_writers(&mut self.tasks, tracee, &call)?
        {
            return Ok(());
        }
        let call = match self.translate(tracee, call)? {
            Ok(call) => call,
            Err(result) => return ptrace::skip_syscall(tracee.tid, result).context(ACTION),
        };
        if (translation::is_active() || translation::shifts_clocks())
            && ptrace::rule_data(tracee.tid).context(ACTION)? == seccomp::ONLY_TRANSLATED
        {
            return Ok(());
        }
        files::check_paths(&self.files, host, tracee, &call)?;
        self.start_times
            .before_open(self.tasks.get(tracee.tid), &call);
        self.events.completed = None;
        let outcome = self.decide(host, tracee, call)?;
        if let Some(result) = self.events.completed
            && let Some(translated) = self.tasks.get(tracee.tid).translated.take()
        {
            translated.restore_arguments()?;
            translated.finish(result)?;
        }
        match outcome {
            Outcome::Proceed => Ok(()),
            Outcome::Return(result) => ptrace::skip_syscall(tracee.tid, result).context(ACTION),
            // Retry instead of blocking, so that checkpoints and other threads can continue.
            Outcome::Retry => {
                std::thread::sleep(RETRY_PAUSE);
                repeat_syscall(tracee, call.number)
            }
        }
    }

    fn decide(&mut self, host: &mut dyn Host, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        let program = self.programs.get(tracee.pid);
        let has_stub = program.obstacle.is_none();
        program.observed.memory.has_flags |=
            call.number == SYS_mmap && call.arguments[3] as i32 & observed::MAP_FLAGS != 0;
        Ok(match call.number {
            _ if !call.is_64_bit() => {
                self.file_calls.warn_unlogged(host, "runs 32-bit code");
                Outcome::Proceed
            }
            SYS_open | SYS_openat | SYS_stat | SYS_newfstatat
                if has_stub && program.executable.loader.contains(&call.instruction) =>
            {
                self.find_library(host, tracee, call)?
            }
            SYS_readlink | SYS_readlinkat if has_stub => self.programs.read_link(tracee, &call),
            SYS_chown..=SYS_lchown | SYS_fchownat if self.namespaces.is_unprivileged => {
                self.file_calls.on_chown(host, tracee, &call)
            }
            SYS_rt_sigreturn => {
                xsave::return_from_handler(&mut self.events, tracee, &program.executable.xsave)?;
                Outcome::Proceed
            }
            // The kernel takes the word of such a futex for the real id of its owner.
            SYS_futex if translation::visible(tracee.tid) != tracee.tid => {
                let text = "the restored program uses a priority-inheritance mutex, which requires \
                            user namespaces; resume the job on a host that permits them";
                return Err(Error::Incompatible(text.to_owned()));
            }
            SYS_futex => {
                program.observed.memory.inherits_priority = true;
                Outcome::Proceed
            }
            SYS_exit if has_stub => program.exit_thread(&mut self.events, tracee)?,
            number if SEND_CALLS.contains(&number) => {
                add_sender(tracee.pid);
                // `sigqueue` reports the id that the sender knows.
                add_sender(translation::visible(tracee.pid));
                self.programs.before_send(tracee, &call);
                self.stop_signals.before_send(&self.tasks, &call);
                Outcome::Proceed
            }
            SYS_rt_sigtimedwait | SYS_rt_sigpending | SYS_signalfd | SYS_signalfd4 => {
                // These calls reveal a signal without delivering it.
                self.tasks.get(tracee.tid).pending = Some(call);
                before_sigtimedwait(tracee, &call, has_stub)?;
                Outcome::Proceed
            }
            SYS_getrusage | SYS_wait4 | SYS_times | SYS_clock_gettime => {
                self.tasks.get(tracee.tid).pending = Some(call);
                Outcome::Proceed
            }
            number if observed::is_observed(number) => {
                let option = (number, call.arguments[0] as i32);
                if has_stub && matches!(option, (SYS_seccomp, _) | (SYS_prctl, PR_SET_SECCOMP)) {
                    fast_path::disable(tracee)?;
                }
                image::system_v::warn_if_hidden(host, &call);
                let needs_result = program.observed.on_entry(&call);
                self.tasks.get(tracee.tid).pending = needs_result.then_some(call);
                Outcome::Proceed
            }
            number if stat::CALLS.contains(&number) => {
                self.tasks.get(tracee.tid).pending =
                    (!self.files.numbers.is_empty()).then_some(call);
                Outcome::Proceed
            }
            SYS_getsockopt => self.file_calls.on_peer_credentials(host, tracee, &call),
            SYS_inotify_add_watch => self.file_calls.on_add_watch(tracee, &call),
            SYS_getdents | SYS_getdents64 => {
                let processes = self.tasks.iter().map(|it| it.id.pid);
                let listings = &mut self.file_calls.listings;
                listings.on_syscall(tracee, &call, processes)
            }
            SYS_mprotect | SYS_pkey_mprotect => {
                let [start, length, ..] = call.arguments;
                let range = start..start.saturating_add(length);
                files::before_unprotect(&mut self.files, host, tracee.pid, range)?
            }
            number if MappedDescriptions::CALLS.contains(&number) => {
                let needs_result = self.events.mapped.on_entry(tracee, &call);
                self.tasks.get(tracee.tid).pending = needs_result.then_some(call);
                self.change_file(host, tracee, call)?
            }
            SYS_mmap if call.arguments[3] as i32 & MAP_SHARED != 0 => {
                self.change_file(host, tracee, call)?
            }
            number if Allocations::CALLS.contains(&number) => {
                self.tasks.get(tracee.tid).pending = (tracee.pid == self.pid).then_some(call);
                Outcome::Proceed
            }
            number if splice::CALLS.contains(&number) => self.splice(host, tracee, &call)?,
            _ => self.change_file(host, tracee, call)?,
        })
    }

    fn change_file(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
    ) -> Result<Outcome> {
        let operation = match files::decode(tracee, &call) {
            Ok(Some(operation)) => operation,
            Err(Error::Unsupported(reason)) => {
                self.file_calls.warn_unlogged(host, &reason);
                return Ok(Outcome::Proceed);
            }
            result => return result.map(|_| Outcome::Proceed),
        };
        let (thread, is_alone) = (tracee.tid, self.tasks.by_id.len() == 1);
        if let Operation::Write(write) = &operation
            && let Some(stream) = self.stream_of(&write.metadata)
        {
            // The kernel rejects a write at an offset, because the stream is a pipe or a terminal.
            if write.offset.is_some() {
                return Ok(Outcome::Proceed);
            }
            if host.is_congested() {
                return Ok(Outcome::Retry);
            }
            if let Some(shared) = &mut self.events.fast_path {
                shared.output.open();
            }
            return Ok(write.emulate(|bytes| {
                host.write_output(stream, bytes, is_alone)?;
                Ok(Ok(bytes.len()))
            })?);
        }
        if let Operation::Create(path, S_IFSOCK) = &operation {
            self.file_calls.sockets.on_bind(path);
        }
        if let Operation::Open(path, _) | Operation::Truncate(path, _) | Operation::Unlink(path) =
            &operation
        {
            self.snapshot_forks
                .release_executable(&mut self.events, path);
        }
        let mut request = Request {
            thread,
            is_alone,
            host,
            execute: &mut || Ok(self.events.complete_syscall(thread)?),
            result: None,
        };
        let outcome = self.files.on_request(&mut request, &operation)?;
        if let (Operation::Map { file, length, .. }, Some(0..)) = (&operation, request.result) {
            self.events.mapped.on_mapped(tracee.pid, file, *length);
        }
        if let Operation::Write(write) = &operation {
            let (descriptor, id) = (call.arguments[0] as u32, FileId::of(&write.metadata));
            self.events.name_writer(&self.tasks, tracee, descriptor, id);
        }
        Ok(outcome)
    }

    /// Returns 0 for standard output, and 1 for standard error.
    fn stream_of(&self, file: &std::fs::Metadata) -> Option<usize> {
        let id = Some(FileId::of(file));
        self.streams[1..].iter().position(|it| *it == id)
    }

    fn splice(&mut self, host: &mut dyn Host, tracee: Tracee, call: &Syscall) -> Result<Outcome> {
        let Some(mut splice) = Splice::decode(tracee, call) else {
            // If the descriptors may be out of reach, the program must use `read` and `write`.
            return Ok(match *super::HAS_PIDFD_GETFD {
                true => Outcome::Proceed,
                false => Outcome::Return(-i64::from(ENOSYS)),
            });
        };
        let (thread, is_alone) = (tracee.tid, self.tasks.by_id.len() == 1);
        let code = |error: std::io::Error| -i64::from(error.raw_os_error().unwrap_or(EIO));
        let target = splice.target.metadata().context(ACTION)?;
        let stream = self.stream_of(&target);
        if stream.is_none() && !target.is_file() {
            return Ok(Outcome::Proceed);
        }
        if let Some(outcome) = splice.limit(stream.is_some()).transpose() {
            return Ok(outcome.unwrap_or_else(|error| Outcome::Return(code(error))));
        }
        if let Some(stream) = stream {
            if host.is_congested() {
                return Ok(Outcome::Retry);
            }
            let mut done = 0;
            loop {
                match splice.read(done) {
                    Ok(bytes) if !bytes.is_empty() => {
                        host.write_output(stream, &bytes, is_alone)?;
                        done += bytes.len();
                    }
                    Err(error) if done == 0 => return Ok(Outcome::Return(code(error))),
                    _ => return Ok(Outcome::Return(done as i64)),
                }
            }
        }
        let operation = match splice.as_write() {
            Ok(write) => Operation::Write(write),
            Err(error) => return Ok(Outcome::Return(code(error))),
        };
        let run = || splice.execute().map_or_else(code, |it| it as i64);
        let mut request = Request {
            thread,
            is_alone,
            host,
            execute: &mut || Ok(run()),
            result: None,
        };
        Ok(match self.files.on_request(&mut request, &operation)? {
            Outcome::Proceed => Outcome::Return(request.result.unwrap_or_else(run)),
            outcome => outcome,
        })
    }

    /// Lets the [`Host`] decide what the dynamic loader finds at a path.
    fn find_library(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
    ) -> Result<Outcome> {
        let is_relative = matches!(call.number, SYS_openat | SYS_newfstatat);
        let path = tracee.read_path(call.arguments[usize::from(is_relative)]);
        let library = host.library(&path.unwrap_or_default())?;
        let target = match &library {
            // With some C libraries, the loader is also the library through which files are opened.
            Library::OnHost => return self.change_file(host, tracee, call),
            Library::Absent => return Ok(Outcome::Return(-i64::from(ENOENT))),
            Library::Directory => "/".into(),
            Library::Stored(file) => procfs::path_of(file),
        };
        let target = [target.as_os_str().as_bytes(), &[0]].concat();
        tracee.write(DATA, &target[..]).context(ACTION)?;
        let mut original = ptrace::registers(tracee.tid).context(ACTION)?;
        let mut redirected = original;
        *[&mut redirected.rdi, &mut redirected.rsi][usize::from(is_relative)] = DATA;
        ptrace::set_registers(tracee.tid, redirected).context(ACTION)?;
        original.rax = self.events.complete_syscall(tracee.tid)?;
        ptrace::set_registers(tracee.tid, original).context(ACTION)?;
        Ok(Outcome::Proceed)
    }

    /// Adjusts the outcome of a system call that has returned `result`.
    pub(super) fn on_syscall_return(&mut self, tracee: Tracee, result: i64) -> Result<()> {
        let Some(call) = self.tasks.get(tracee.tid).pending.take() else {
            return Ok(());
        };
        match call.number {
            SYS_rt_sigtimedwait => after_sigtimedwait(tracee, &call, result)?,
            _ if result < 0 => {}
            number if stat::CALLS.contains(&number) => {
                stat::adjust(&self.files.numbers, tracee, &call).context(ACTION)?;
            }
            SYS_connect => self.events.mapped.may_be_shared = true,
            SYS_rt_sigpending => after_sigpending(tracee, &call)?,
            SYS_signalfd | SYS_signalfd4 => {
                self.stop_signals
                    .after_signalfd(tracee, &call, result as i32)?;
            }
            number if observed::is_observed(number) => {
                let observed = &mut self.programs.get(tracee.pid).observed;
                observed.on_return(&mut self.tasks, tracee, &call, result as u64);
            }
            number if Allocations::CALLS.contains(&number) => {
                self.allocations.record(tracee, &call, result as u64);
            }
            _ => {
                let process = self.target(tracee.pid);
                image::add_cpu_time(&process, tracee, &call, result).context(ACTION)?;
            }
        }
        Ok(())
    }
}

/// Makes a thread execute its current system call instruction again.
pub(super) fn repeat_syscall(tracee: Tracee, number: i64) -> Result<()> {
    let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
    (registers.orig_rax, registers.rax) = (-1, number);
    registers.rip -= SYSCALL_BYTES;
    ptrace::set_registers(tracee.tid, registers).context(ACTION)
}
