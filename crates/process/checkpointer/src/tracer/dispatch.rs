//! Handles the system calls that the seccomp filter has selected.
//!
//! [`classify`] looks up a call's [`Treatment`] without any side effect. The tracer applies it when
//! the call starts and, if it has asked for that, again when the call returns.

use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use libc::*;

use super::reserved::{DATA, HANDLER};
use super::stop_signals::{after_sigpending, after_sigtimedwait, before_sigtimedwait};
use super::syscall_policy::{Logged, Observed, Translated, Treatment};
use super::translation::Translation;
use super::{Host, Library, ProcessTree, Tracee, fast_path, kernel_state, seccomp, translation};
use crate::arch::{self, syscall_table};
use crate::error::{Context as _, Error, Result};
use crate::files::{self, Outcome, inode_numbers};
use crate::sys::ptrace::{self, Syscall};
use crate::sys::stop_signals::add_sender;
use crate::{image, procfs};

/// Pause before a call is retried while the output is congested or a disk is full.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(1);
const ACTION: &str = "handle a system call of the program";

/// The code that has made a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Caller {
    /// The dynamic loader, whose files come from the [`Host`].
    Loader,
    /// Any other code in a process that has the stub.
    Program,
    /// A process without the stub. It cannot be checkpointed, but its changes are still logged.
    Unprepared,
}

/// Returns the treatment of `call`. That is the table's, unless it depends on the arguments or on
/// the caller.
fn classify(call: &Syscall, caller: Caller) -> Treatment {
    if !call.is_64_bit() {
        return Treatment::Observed(Observed::ForeignAbi);
    }
    let policy = syscall_table::policy(call.number);
    if caller == Caller::Loader && policy.is_library_lookup() {
        return Treatment::Translated(Translated::Library);
    }
    match policy.treatment {
        Treatment::Logged(Logged::Map) if call.arguments[3] as c_int & MAP_SHARED == 0 => {
            Treatment::Observed(Observed::Allocation)
        }
        Treatment::Translated(Translated::ExecutableLink)
        | Treatment::Observed(Observed::ThreadExit)
            if caller == Caller::Unprepared =>
        {
            Treatment::Passes
        }
        treatment => treatment,
    }
}

impl ProcessTree {
    /// Handles a system call before it takes effect.
    pub(super) fn on_selected_syscall(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
    ) -> Result<()> {
        let call = ptrace::syscall(tracee.tid).context(ACTION)?;
        if (HANDLER..DATA).contains(&call.instruction) {
            // The fast path needs help. The thread repeats the call at its original site.
            self.events.leave_handler(tracee.tid, ptrace::Stop::Seccomp);
            return Ok(());
        }
        if self.patch_if_hot(tracee, &call)? {
            return Ok(());
        }
        let call = match self.translate(tracee, call)? {
            Translation::Execute(call) => call,
            Translation::Return(result) => return apply(tracee, &call, Outcome::Return(result)),
        };
        if needs_only_translation(tracee)? {
            return Ok(());
        }

        let checked = files::check_paths(&self.files, tracee, &call)?;
        self.start_times
            .before_open(self.tasks.get(tracee.tid), &call);
        self.events.completed = None;
        let outcome = match checked {
            Outcome::Proceed => self.treat(host, tracee, call)?,
            refusal => refusal,
        };

        // If the treatment has executed the call, no further stop reports its return.
        if let Some(result) = self.events.completed
            && let Some(translated) = self.tasks.get(tracee.tid).translated.take()
        {
            translated.restore_arguments()?;
            translated.finish(result)?;
        }
        apply(tracee, &call, outcome)
    }

    fn caller_of(&mut self, tracee: Tracee, call: &Syscall) -> Caller {
        let process = self.processes.get(tracee.pid);
        if process.obstacle.is_some() {
            Caller::Unprepared
        } else if process.executable.loader.contains(&call.instruction) {
            Caller::Loader
        } else {
            Caller::Program
        }
    }

    /// Applies the treatment of a call that is about to start.
    fn treat(&mut self, host: &mut dyn Host, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        self.processes
            .get(tracee.pid)
            .observed
            .note_map_flags(&call);
        match classify(&call, self.caller_of(tracee, &call)) {
            Treatment::Passes | Treatment::Refused => Ok(Outcome::Proceed),
            Treatment::Observed(reason) => {
                self.observe(host, tracee, call, reason)?;
                Ok(Outcome::Proceed)
            }
            Treatment::Logged(change) => self.log(host, tracee, call, change),
            Treatment::Translated(part) => self.hide_restore(host, tracee, call, part),
        }
    }

    /// Makes the thread stop again when `call` returns.
    pub(super) fn await_result(&mut self, tracee: Tracee, call: Syscall) {
        self.tasks.get(tracee.tid).pending = Some(call);
    }

    /// Takes note of a call that is about to start.
    fn observe(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
        reason: Observed,
    ) -> Result<()> {
        let process = self.processes.get(tracee.pid);
        match reason {
            Observed::KernelState => self.observe_kernel_state(host, tracee, call)?,
            Observed::Credentials => {
                process.observed.note_changed_credentials();
                self.note_changed_rights(tracee);
            }
            Observed::Confinement => {
                self.note_changed_rights(tracee);
                self.await_result(tracee, call);
            }
            Observed::SendSignal { argument } => {
                add_sender(tracee.pid);
                // `sigqueue` reports the id that the sender knows.
                add_sender(translation::visible(tracee.pid));
                let signal = call.arguments[argument] as c_int;
                if signal == SIGKILL {
                    self.processes.before_kill(tracee, &call);
                }
                let recipient = call.arguments[0] as i32;
                self.stop_signals
                    .before_send(&self.tasks, recipient, signal);
            }
            Observed::InspectSignals => {
                if call.number == SYS_rt_sigtimedwait {
                    before_sigtimedwait(tracee, &call, process)?;
                }
                self.await_result(tracee, call);
            }
            Observed::ThreadExit => process.exit_thread(&mut self.events, tracee)?,
            // The kernel takes the word of such a futex for the real id of its owner.
            Observed::PriorityFutex if translation::visible(tracee.tid) != tracee.tid => {
                let text = "the restored program uses a priority-inheritance mutex, which requires \
                            user namespaces; resume the job on a host that permits them";
                return Err(Error::Incompatible(text.to_owned()));
            }
            Observed::PriorityFutex => process.observed.memory.inherits_priority = true,
            Observed::FileLock => self.await_result(tracee, call),
            Observed::Watch => self.file_calls.on_add_watch(tracee, &call),
            Observed::SharedDescription => {
                if self.events.mapped.on_entry(tracee, &call) {
                    self.await_result(tracee, call);
                }
            }
            Observed::Allocation if tracee.pid == self.pid => self.await_result(tracee, call),
            Observed::Allocation => {}
            Observed::PeerCredentials => self.file_calls.on_peer_credentials(host, tracee, &call),
            Observed::ForeignAbi => self.file_calls.warn_unlogged(host, "runs 32-bit code"),
        }
        Ok(())
    }

    /// Takes note of a call that may create [kernel state](kernel_state).
    fn observe_kernel_state(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
    ) -> Result<()> {
        let adds_filter = kernel_state::adds_seccomp_filter(&call);
        if adds_filter || call.number == SYS_landlock_restrict_self {
            self.file_calls.has_sandboxes = true;
            self.note_changed_rights(tracee);
        }
        let process = self.processes.get(tracee.pid);
        if adds_filter && process.obstacle.is_none() {
            fast_path::disable(tracee)?;
        }
        image::system_v::warn_if_hidden(host, &call);
        if process.observed.on_entry(&call) {
            self.await_result(tracee, call);
        }
        Ok(())
    }

    /// Notes that a thread may no longer have the companion's rights to files.
    fn note_changed_rights(&mut self, tracee: Tracee) {
        self.file_calls.has_changed_rights = true;
        if let Some(fast_path) = &self.events.fast_path {
            fast_path.mailbox.disable();
        }
        self.tasks.get(tracee.tid).same_rights = Default::default();
    }

    /// Passes a call that may change a file to the undo log.
    fn log(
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
                self.events.mapped.on_entry(tracee, &call);
                self.change_file(tracee, call)
            }
            Logged::Map => self.map_shared(tracee, call),
            Logged::Unprotect => self.unprotect(tracee, &call),
        }
    }

    /// Handles a call whose result could differ after a restore.
    fn hide_restore(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
        part: Translated,
    ) -> Result<Outcome> {
        match part {
            Translated::Library => return self.find_library(host, tracee, call),
            Translated::ExecutableLink => return Ok(self.processes.read_link(tracee, &call)),
            Translated::Listing(layout) => return self.list_directory(tracee, call, layout),
            // This has been translated already.
            Translated::Identity => {}
            Translated::InodeNumber if self.files.numbers.is_empty() => {}
            Translated::InodeNumber | Translated::CpuTime => self.await_result(tracee, call),
            Translated::SignalFrame => {
                let layouts = &self.processes.get(tracee.pid).executable.register_layouts;
                arch::return_from_handler(&mut self.events, tracee, layouts)?;
            }
        }
        Ok(Outcome::Proceed)
    }

    /// Lets the [`Host`] decide what the dynamic loader finds at a path.
    fn find_library(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
    ) -> Result<Outcome> {
        let path_index = syscall_table::policy(call.number).paths[0].path;
        let path = tracee.read_path(call.arguments[path_index]);
        let library = host.library(&path.unwrap_or_default())?;
        let target = match &library {
            // With some C libraries, the loader is also the library through which files are opened.
            Library::OnHost => return self.change_file(tracee, call),
            Library::Absent => return Ok(Outcome::Return(-i64::from(ENOENT))),
            Library::Directory => "/".into(),
            Library::Stored(file) => procfs::path_of(file),
        };

        // Execute the call with the other path, and then give the thread its own registers back.
        let target = [target.as_os_str().as_bytes(), &[0]].concat();
        tracee.write(DATA, &target[..]).context(ACTION)?;
        let mut original = ptrace::registers(tracee.tid).context(ACTION)?;
        let mut redirected = original;
        redirected.set_argument(path_index, DATA);
        ptrace::set_registers(tracee.tid, redirected).context(ACTION)?;
        original.set_result(self.events.complete_syscall(tracee.tid)?);
        ptrace::set_registers(tracee.tid, original).context(ACTION)?;
        Ok(Outcome::Proceed)
    }

    /// Completes the treatment of a call whose `result` was [awaited](Self::await_result).
    pub(super) fn on_syscall_return(&mut self, tracee: Tracee, result: i64) -> Result<()> {
        let Some(call) = self.tasks.get(tracee.tid).pending.take() else {
            return Ok(());
        };
        if call.number == SYS_rt_sigtimedwait {
            // The thread needs its own arguments back even if the call has failed.
            return after_sigtimedwait(tracee, &call, result);
        }
        if result < 0 {
            return Ok(());
        }
        match classify(&call, Caller::Program) {
            Treatment::Observed(reason) => self.observe_result(tracee, &call, reason, result)?,
            Treatment::Logged(Logged::Map) => {
                let [_, length, _, _, descriptor, _] = call.arguments;
                if let Ok(file) = tracee.descriptor(descriptor as i32) {
                    self.events.mapped.on_mapped(tracee.pid, &file, length);
                }
            }
            Treatment::Translated(Translated::InodeNumber) => {
                inode_numbers::adjust(&self.files.numbers, tracee, &call).context(ACTION)?;
            }
            Treatment::Translated(Translated::CpuTime) => {
                let process = self.target(tracee.pid);
                image::add_cpu_time(&process, tracee, &call, result).context(ACTION)?;
            }
            treatment => unreachable!("{treatment:?} does not await a result"),
        }
        Ok(())
    }

    /// Takes note of an observed call that has succeeded.
    fn observe_result(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        reason: Observed,
        result: i64,
    ) -> Result<()> {
        match reason {
            Observed::KernelState | Observed::Confinement => {
                let observed = &mut self.processes.get(tracee.pid).observed;
                observed.on_return(&mut self.tasks, tracee, call, result as u64);
            }
            Observed::InspectSignals if call.number == SYS_rt_sigpending => {
                after_sigpending(tracee, call)?;
            }
            Observed::InspectSignals => {
                self.stop_signals
                    .after_signalfd(tracee, call, result as i32)?
            }
            Observed::FileLock => {
                let descriptor = call.arguments[0] as i32;
                self.file_calls.lock_files.on_locked(tracee, descriptor);
            }
            Observed::SharedDescription => self.events.mapped.may_be_shared = true,
            Observed::Allocation => self.allocations.record(tracee, call, result as u64),
            _ => unreachable!("{reason:?} does not await a result"),
        }
        Ok(())
    }
}

/// Returns whether the filter has selected the current call of `tracee` only for its translation.
fn needs_only_translation(tracee: Tracee) -> Result<bool> {
    // This check saves a system call in most jobs.
    if !translation::translates_ids() && !translation::shifts_clocks() {
        return Ok(false);
    }
    Ok(ptrace::rule_data(tracee.tid).context(ACTION)? == seccomp::ONLY_TRANSLATED)
}

/// Prepares a thread that is about to start `call` for `outcome`.
fn apply(tracee: Tracee, call: &Syscall, outcome: Outcome) -> Result<()> {
    match outcome {
        Outcome::Proceed => Ok(()),
        Outcome::Return(result) => ptrace::skip_syscall(tracee.tid, result).context(ACTION),
        // Retry instead of blocking, so that checkpoints and other threads can continue.
        Outcome::Retry => {
            std::thread::sleep(RETRY_PAUSE);
            tracee.repeat_syscall(call.number)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_treatment_depends_on_the_arguments_and_on_the_caller() {
        use Caller::{Loader, Program, Unprepared};
        let library = Treatment::Translated(Translated::Library);
        let cases = [
            (SYS_openat, 0, Program, Treatment::Logged(Logged::Change)),
            (SYS_openat, 0, Loader, library),
            (SYS_newfstatat, 0, Loader, library),
            (SYS_write, 0, Loader, Treatment::Logged(Logged::Write)),
            (SYS_write, 0, Unprepared, Treatment::Logged(Logged::Write)),
            (
                SYS_mmap,
                MAP_SHARED,
                Program,
                Treatment::Logged(Logged::Map),
            ),
            (
                SYS_mmap,
                MAP_PRIVATE,
                Program,
                Treatment::Observed(Observed::Allocation),
            ),
            (
                SYS_exit,
                0,
                Program,
                Treatment::Observed(Observed::ThreadExit),
            ),
            (SYS_exit, 0, Unprepared, Treatment::Passes),
            (SYS_readlinkat, 0, Unprepared, Treatment::Passes),
        ];
        for (number, flags, caller, expected) in cases {
            let call = Syscall::new(number, [0, 0, 0, flags as u64, 0, 0]);
            assert_eq!(classify(&call, caller), expected, "{number}, {caller:?}");
        }
    }
}
