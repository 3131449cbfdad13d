//! The system calls that the seccomp filter selects, apart from changes to [files].

use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use libc::*;

use super::inject::{DATA, HANDLER};
use super::stop_signals::{SEND_CALLS, after_sigpending, after_sigtimedwait, before_sigtimedwait};
use super::{
    Allocations, Host, Library, ProcessTree, Tracee, fast_path, observed, seccomp, translation,
};
use crate::arch::xsave;
use crate::error::{Context as _, Error, Result};
use crate::files::splice;
use crate::files::{self, MappedDescriptions, Outcome, stat};
use crate::sys::ptrace::{self, Syscall};
use crate::sys::stop_signals::add_sender;
use crate::{image, procfs};

/// Pause before a call is retried while the output is congested or a disk is full.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(1);
const ACTION: &str = "handle a system call of the program";

impl ProcessTree {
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
        if self.patch_if_hot(tracee, &call)? {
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
        let checked = files::check_paths(&self.files, tracee, &call)?;
        self.start_times
            .before_open(self.tasks.get(tracee.tid), &call);
        self.events.completed = None;
        let outcome = match checked {
            Outcome::Proceed => self.decide(host, tracee, call)?,
            refusal => refusal,
        };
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
        let process = self.processes.get(tracee.pid);
        let has_stub = process.obstacle.is_none();
        process.observed.memory.has_flags |=
            call.number == SYS_mmap && call.arguments[3] as i32 & observed::MAP_FLAGS != 0;
        Ok(match call.number {
            _ if !call.is_64_bit() => {
                self.file_calls.warn_unlogged(host, "runs 32-bit code");
                Outcome::Proceed
            }
            SYS_open | SYS_openat | SYS_stat | SYS_newfstatat
                if has_stub && process.executable.loader.contains(&call.instruction) =>
            {
                self.find_library(host, tracee, call)?
            }
            SYS_readlink | SYS_readlinkat if has_stub => self.processes.read_link(tracee, &call),
            SYS_write | SYS_pwrite64 | SYS_writev | SYS_pwritev | SYS_pwritev2 => {
                self.write(host, tracee, &call)?
            }
            SYS_rt_sigreturn => {
                xsave::return_from_handler(&mut self.events, tracee, &process.executable.xsave)?;
                Outcome::Proceed
            }
            // The kernel takes the word of such a futex for the real id of its owner.
            SYS_futex if translation::visible(tracee.tid) != tracee.tid => {
                let text = "the restored program uses a priority-inheritance mutex, which requires \
                            user namespaces; resume the job on a host that permits them";
                return Err(Error::Incompatible(text.to_owned()));
            }
            SYS_futex => {
                process.observed.memory.inherits_priority = true;
                Outcome::Proceed
            }
            SYS_exit if has_stub => process.exit_thread(&mut self.events, tracee)?,
            number if SEND_CALLS.contains(&number) => {
                add_sender(tracee.pid);
                // `sigqueue` reports the id that the sender knows.
                add_sender(translation::visible(tracee.pid));
                self.processes.before_send(tracee, &call);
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
                let adds_filter = matches!(option, (SYS_seccomp, _) | (SYS_prctl, PR_SET_SECCOMP));
                self.file_calls.has_sandboxes |=
                    adds_filter || number == SYS_landlock_restrict_self;
                if self.file_calls.has_sandboxes || observed::changes_rights(number) {
                    self.file_calls.has_changed_rights = true;
                    self.events
                        .fast_path
                        .iter()
                        .for_each(|it| it.mailbox.disable());
                    self.tasks.get(tracee.tid).same_rights = Default::default();
                }
                if has_stub && adds_filter {
                    fast_path::disable(tracee)?;
                }
                image::system_v::warn_if_hidden(host, &call);
                let needs_result = process.observed.on_entry(&call);
                self.tasks.get(tracee.tid).pending = needs_result.then_some(call);
                Outcome::Proceed
            }
            number if stat::CALLS.contains(&number) => {
                self.tasks.get(tracee.tid).pending =
                    (!self.files.numbers.is_empty()).then_some(call);
                Outcome::Proceed
            }
            SYS_flock => {
                self.tasks.get(tracee.tid).pending = Some(call);
                Outcome::Proceed
            }
            SYS_getsockopt => self.file_calls.on_peer_credentials(host, tracee, &call),
            SYS_inotify_add_watch => self.file_calls.on_add_watch(tracee, &call),
            SYS_getdents | SYS_getdents64 => self.list_directory(tracee, call)?,
            SYS_mprotect | SYS_pkey_mprotect => self.unprotect(tracee, &call)?,
            number if MappedDescriptions::CALLS.contains(&number) => {
                let needs_result = self.events.mapped.on_entry(tracee, &call);
                self.tasks.get(tracee.tid).pending = needs_result.then_some(call);
                self.change_file(tracee, call)?
            }
            SYS_mmap if call.arguments[3] as i32 & MAP_SHARED != 0 => {
                self.map_shared(tracee, call)?
            }
            number if Allocations::CALLS.contains(&number) => {
                self.tasks.get(tracee.tid).pending = (tracee.pid == self.pid).then_some(call);
                Outcome::Proceed
            }
            number if splice::CALLS.contains(&number) => self.splice(host, tracee, &call)?,
            _ => self.change_file(tracee, call)?,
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
            Library::OnHost => return self.change_file(tracee, call),
            Library::Absent => return Ok(Outcome::Return(-i64::from(ENOENT))),
            Library::Directory => "/".into(),
            Library::Stored(file) => procfs::path_of(file),
        };
        let target = [target.as_os_str().as_bytes(), &[0]].concat();
        tracee.write(DATA, &target[..]).context(ACTION)?;
        let mut original = ptrace::registers(tracee.tid).context(ACTION)?;
        let mut redirected = original;
        redirected.set_argument(usize::from(is_relative), DATA);
        ptrace::set_registers(tracee.tid, redirected).context(ACTION)?;
        original.set_result(self.events.complete_syscall(tracee.tid)?);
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
            SYS_mmap if call.arguments[3] as i32 & MAP_SHARED != 0 => {
                if let Ok(file) = tracee.descriptor(call.arguments[4] as i32) {
                    self.events
                        .mapped
                        .on_mapped(tracee.pid, &file, call.arguments[1]);
                }
            }
            SYS_flock => (self.file_calls.lock_files).on_locked(tracee, call.arguments[0] as i32),
            SYS_connect => self.events.mapped.may_be_shared = true,
            SYS_rt_sigpending => after_sigpending(tracee, &call)?,
            SYS_signalfd | SYS_signalfd4 => {
                self.stop_signals
                    .after_signalfd(tracee, &call, result as i32)?;
            }
            number if observed::is_observed(number) => {
                let observed = &mut self.processes.get(tracee.pid).observed;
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
    registers.repeat_syscall(number);
    ptrace::set_registers(tracee.tid, registers).context(ACTION)
}
