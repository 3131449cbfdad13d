//! Handles the system calls that the seccomp filter has selected.
//!
//! [`classify`] looks up a call's [`Treatment`] without any side effect. The tracer applies it when
//! the call starts and, if it has asked for that, again when the call returns.
//!
//! A call is *observed* if checkpoints must know its effect, *logged* if it changes a file that a
//! rollback must revert, and *translated* if its arguments or results would reveal a restore. The
//! resulting [`Outcome`] makes the thread execute the call, skip it, or repeat it. Observed calls
//! continue in [`observed_calls`](super::observed_calls), and logged calls in
//! [`file_calls`](super::file_calls).
//!
//! The *tracer* runs in the *companion* process. After each `execve`, it maps *injected code* into
//! the process: the *stub*, which makes system calls for the tracer, and the *fast path* (from the
//! address `HANDLER` up to `DATA`), which makes the program's frequent calls without a ptrace stop.
//! A *termination signal* is SIGTERM, SIGINT or SIGHUP. The tracer hides those that come from
//! outside the job, so that it can take a final checkpoint first.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use libc::*;

use super::accept::{Accepted, before_accept};
use super::file_calls::listing_work;
use super::observed_calls::{
    before_sending_signal, observe_kernel_state, warn_if_enlarging_restored_memory,
};
use super::reserved::{DATA, HANDLER};
use super::syscall_policy::{Logged, Observed, Translated, Treatment};
use super::termination_signals::{after_sigpending, after_sigtimedwait, before_sigtimedwait};
use super::translation::Translation;
use super::{Events, Host, Library, Process, ProcessTree, Tracee, fast_path, seccomp, translation};
use crate::arch::{self, syscall_table};
use crate::container::opens_fuse_context;
use crate::error::{Context as _, Error, Result};
use crate::files::{self, FollowUp, Outcome, inode_numbers};
use crate::sys::ptrace::{self, Syscall};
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

impl Caller {
    /// Returns which kind of code in `process` has made `call`.
    fn of(call: &Syscall, process: &Process) -> Self {
        if !process.is_prepared() {
            Self::Unprepared
        } else if process.executable.loader.contains(&call.instruction) {
            Self::Loader
        } else {
            Self::Program
        }
    }
}

/// Decides how the tracer treats `call`: it lets the call pass, observes it, logs its change to a
/// file, or translates it to hide a restore. The table of system calls has the default, which the
/// arguments or the `caller` can override.
fn classify(call: &Syscall, caller: Caller) -> Treatment {
    // The table has only the 64-bit numbers of the calls.
    if !call.is_64_bit() {
        return Treatment::Observed(Observed::ForeignAbi);
    }
    let policy = syscall_table::policy(call.number);
    // When the loader opens or examines a path, it may have to find a library that the job stores.
    if caller == Caller::Loader && policy.is_library_lookup() {
        return Treatment::Translated(Translated::Library);
    }

    if call.number == SYS_clone && call.arguments[0] as c_int & CLONE_UNTRACED != 0 {
        return Treatment::Observed(Observed::UntracedClone);
    }

    let mmap_flags = call.arguments[3] as c_int;
    match policy.treatment {
        // A private mapping cannot change its file, so it matters only as an allocation.
        Treatment::Logged(Logged::Map) if mmap_flags & MAP_SHARED == 0 => {
            Treatment::Observed(Observed::Allocation)
        }
        // Emulating `/proc/PID/exe` needs the executable's path, and handling a thread's exit needs
        // the stub. The tracer has neither for a process that it could not set up after `execve`.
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
    /// Handles a system call at which the seccomp filter has stopped `tracee`, before the call
    /// takes effect. Afterwards the thread's registers make it execute, skip or repeat the call.
    /// The caller resumes the thread.
    pub(super) fn dispatch_syscall(&mut self, host: &mut dyn Host, tracee: Tracee) -> Result<()> {
        let call = ptrace::syscall(tracee.tid).context(ACTION)?;

        // The fast path is injected code that makes frequent calls without a stop. If the thread
        // has stopped there, move it back, so that it repeats the call from the program's own code.
        let is_in_fast_path = (HANDLER..DATA).contains(&call.instruction);
        if is_in_fast_path {
            self.events.leave_handler(tracee.tid, ptrace::Stop::Seccomp);
            if let Some(descriptor) = arch::handler::pin_request(&call) {
                self.patcher().try_pin(tracee, descriptor)?;
            }
            return Ok(());
        }
        // A call site that stops often is patched to use the fast path, starting with this call.
        let will_repeat_on_fast_path = self.patcher().patch_if_hot(tracee, &call)?;
        if will_repeat_on_fast_path {
            return Ok(());
        }

        // A restored job may use other process ids and clocks than the kernel, so convert them.
        // That yields the call as the kernel must execute it, or a result without execution.
        let translation =
            translation::translate(&mut self.tasks, &mut self.processes, tracee, call)?;
        let translated_call = match translation {
            Translation::Execute(translated_call) => translated_call,
            Translation::Return(result) => {
                return apply_outcome(tracee, &call, Outcome::Return(result));
            }
        };
        // The filter selects some calls for nothing but that conversion.
        if needs_only_translation(tracee)? {
            return Ok(());
        }

        let outcome = self.check_and_treat(host, tracee, translated_call)?;
        apply_outcome(tracee, &translated_call, outcome)
    }

    /// Passes a system call that is about to start to `treat`, with the steps that a restored job
    /// needs around that: checking the call's paths beforehand, and converting its results if
    /// `treat` has already run it. Returns whether the thread executes, skips or retries the call.
    fn check_and_treat(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
    ) -> Result<Outcome> {
        // A rollback may have left a directory on disk that did not exist at the checkpoint. For a
        // path in it, the verdict is `ENOENT`. Other stale paths are repaired, or cause an error.
        let path_verdict = files::check_paths(&self.files, tracee, &call)?;
        // The start time in `/proc/PID/stat` would reveal a restore. If the call opens such a file,
        // mark the thread, so that the tracer learns the descriptor and can correct later reads.
        self.start_times
            .before_open(self.tasks.get(tracee.tid), &call);

        // If `treat` lets the thread run the call to its end, `Events::complete_syscall` sets
        // `completed_result`. Clear any value that an earlier call has left there.
        self.events.completed_result = None;
        let outcome = match path_verdict {
            Outcome::Proceed => self.treat(host, tracee, call)?,
            refusal => refusal,
        };
        if let Some(result) = self.events.completed_result {
            self.translate_completed_call(tracee, result)?;
        }
        Ok(outcome)
    }

    /// Converts the ids and times back for a call that a handler has run to its end with `result`.
    /// That normally happens at the stop for the call's return, which the event loop will not see.
    fn translate_completed_call(&mut self, tracee: Tracee, result: i64) -> Result<()> {
        if let Some(translated) = self.tasks.get(tracee.tid).translated.take() {
            translated.restore_arguments()?;
            translated.convert_results(result)?;
        }
        Ok(())
    }

    /// Classifies a system call that is about to start, and passes it to the handler for its class.
    /// Returns whether the thread executes the call, skips it with a result, or retries it.
    fn treat(&mut self, host: &mut dyn Host, tracee: Tracee, call: Syscall) -> Result<Outcome> {
        // Flags such as `MAP_LOCKED` matter to checkpoints whatever the class of the `mmap` is.
        let process = self.processes.get(tracee.pid);
        process.observed.note_map_flags(&call);
        let caller = Caller::of(&call, process);
        // Files such as `/etc/hostname` and `/proc/cpuinfo` describe what the job is meant to see.
        // Redirecting the call needs the scratch memory of the injected code.
        if caller != Caller::Unprepared
            && let Some(file) = self.identity.substitute_file(tracee, &call)
        {
            execute_with_path(&mut self.events, tracee, &call, &procfs::path_of(&file))?;
            // The thread is now at the call's exit, so `Proceed` does not execute the call again.
            return Ok(Outcome::Proceed);
        }
        match classify(&call, caller) {
            // Refusing a call is the task of the seccomp filter, so nothing is left to do here.
            Treatment::Passes | Treatment::Refused => Ok(Outcome::Proceed),
            Treatment::Observed(reason) => self.observe_entry(host, tracee, call, reason),
            Treatment::Logged(change) => {
                self.change_logger().log_change(host, tracee, call, change)
            }
            Treatment::Translated(part) => self.hide_restore(host, tracee, call, part),
        }
    }

    /// Updates the tracer's records for a system call that is about to start, and that it watches
    /// for `reason`. If the effect depends on the result, `await_result` makes the thread stop
    /// again when the call returns, and `observe_result` continues.
    fn observe_entry(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
        reason: Observed,
    ) -> Result<Outcome> {
        let process = self.processes.get(tracee.pid);
        let task = self.tasks.get(tracee.tid);
        let rights = &mut self.file_calls.rights;
        match reason {
            Observed::KernelState => {
                observe_kernel_state(host, &self.events, rights, process, task, call)?
            }
            // A call such as `setuid` or `capset`.
            Observed::Credentials => {
                process.observed.note_changed_credentials();
                rights.note_change(&self.events, task);
            }
            // A call such as `unshare` or `chroot`, with which the job sets up a container.
            Observed::Confinement => {
                rights.note_change(&self.events, task);
                self.containers.pid_namespaces.may_be_unshared = true;
                self.confinement().before_call(tracee, call)?;
            }
            Observed::SendSignal { argument } => {
                let signal = call.arguments[argument] as c_int;
                let (processes, stops) = (&mut self.processes, &mut self.stop_signals);
                let outcome =
                    before_sending_signal(&self.tasks, processes, stops, tracee, &call, signal);
                return Ok(outcome);
            }
            // The result could reveal a termination signal from outside the job.
            Observed::InspectSignals => {
                if call.number == SYS_rt_sigtimedwait {
                    // Ensure that the call gets a `siginfo_t` buffer, which will name the sender.
                    before_sigtimedwait(tracee, &call)?;
                }
                task.await_result(call);
            }
            // Checkpoints need the main thread, so it sleeps instead of exiting before the others.
            Observed::ThreadExit => {
                process.exit_thread(&mut self.events, &mut self.tasks, tracee)?
            }
            // The kernel reads the owner's thread id from such a futex. A restored thread that
            // knows itself by its former (`visible`) id would store the wrong one there.
            Observed::PriorityFutex if translation::visible(tracee.tid) != tracee.tid => {
                let text = "the restored program uses a priority-inheritance mutex, which requires \
                            user namespaces; resume the job on a host that permits them";
                return Err(Error::Unsuitable(text.to_owned()));
            }
            Observed::PriorityFutex => process.observed.memory.inherits_priority = true,
            Observed::FaultAction => process.note_fault_action(tracee, &call),
            Observed::FileLock | Observed::RestartableSequences => task.await_result(call),
            // Remember the path of an inotify watch, because `/proc` shows only its inode.
            Observed::Watch => self.file_calls.on_add_watch(tracee, &call),
            // The tracer keeps mapped files open. The call may unmap one, or create a socket
            // through which the job could pass one to an outside process.
            Observed::SharedDescription => {
                if self.events.mapped.on_entry(tracee, &call) == FollowUp::AwaitConnect {
                    task.await_result(call);
                }
            }
            Observed::Allocation => {
                warn_if_enlarging_restored_memory(process, &self.files.recorder, &call);
                // Only the allocations of the job's first process are profiled.
                if self.is_profiling && tracee.pid == self.first_pid {
                    task.await_result(call);
                }
            }
            Observed::Accept => before_accept(&self.file_calls.sockets.held, task, call)?,
            // As on an older kernel, the server then uses `mount`, which the tracer examines.
            Observed::FileSystemContext if opens_fuse_context(tracee, &call) => {
                let refused = ptrace::skip_syscall(tracee.tid, -i64::from(ENOSYS));
                refused.context("refuse a mount of the program")?;
            }
            Observed::FileSystemContext => {}
            Observed::UntracedClone => {
                let text = "the program cannot create a process with CLONE_UNTRACED under Plurix; \
                            if it uses AddressSanitizer or LeakSanitizer, set \
                            LSAN_OPTIONS=detect_leaks=0";
                host.warn(text.to_owned());
                let refused = ptrace::skip_syscall(tracee.tid, -i64::from(EPERM));
                refused.context("refuse a process of the program")?;
            }
            // Warn if `SO_PEERCRED` will name the companion, which has re-created the socket.
            Observed::PeerCredentials => self.file_calls.on_peer_credentials(host, tracee, &call),
            // The tracer cannot decode 32-bit calls, so a rollback will not revert their changes.
            Observed::ForeignAbi => {
                fast_path::unpin_all(tracee)?;
                self.file_calls.warn_unlogged(host, "runs 32-bit code");
            }
            Observed::PinnedDescriptor => fast_path::unpin_all(tracee)?,
        }
        Ok(Outcome::Proceed)
    }

    /// Handles a system call whose result could differ after a restore, so that the program sees
    /// what it would have seen without one. `part` names what must be corrected. Corrections that
    /// need the kernel's result are deferred with `await_result`.
    fn hide_restore(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
        part: Translated,
    ) -> Result<Outcome> {
        match part {
            // These three handlers can answer the call themselves: the loader's search for a
            // library, `readlink` of `/proc/PID/exe`, and `getdents`.
            Translated::Library => return self.find_library(host, tracee, call),
            Translated::ExecutableLink => return Ok(self.processes.read_link(tracee, &call)),
            Translated::Listing(layout) => {
                let (listings, recorder) = (&self.file_calls.listings, &self.files.recorder);
                let work = listing_work(listings, recorder, &self.processes, tracee, call, layout);
                if let Some(work) = work {
                    let events = &mut self.events;
                    return self.io_threads.run(events, tracee, call.number, work);
                }
            }
            // Only ids, deadlines or paths differ, and `translate` has converted those already.
            Translated::Identity => {}
            // `numbers` has the former inode numbers of the files that a restore has re-created.
            // Without any, the kernel's result is correct.
            Translated::InodeNumber if self.files.numbers.is_empty() => {}
            Translated::InodeNumber
            | Translated::CpuTime
            | Translated::HostName
            | Translated::MemorySize => self.tasks.get(tracee.tid).await_result(call),
            Translated::Affinity => {
                return Ok(self.identity.resources.emulate_affinity(tracee, &call));
            }
            Translated::ParentId => {
                if let Some(parent) = self.identity.parent_of(tracee.pid, self.first_pid) {
                    return Ok(Outcome::Return(parent.into()));
                }
            }
            Translated::SessionId => {
                if let Some(session) = translation::emulate_getsid(tracee, &call) {
                    return Ok(Outcome::Return(session.into()));
                }
            }
            // `rt_sigreturn` from a signal handler that may have started on another CPU model. If
            // so, the vector registers in its frame are converted to this CPU's layout.
            Translated::SignalFrame => {
                let layouts = &self.processes.get(tracee.pid).executable.register_layouts;
                arch::return_from_handler(&mut self.events, tracee, layouts)?;
            }
        }
        Ok(Outcome::Proceed)
    }

    /// Handles a call with which the dynamic loader looks up a path. The [`Host`] decides what the
    /// loader finds there, so that a job can use its stored libraries instead of this host's.
    fn find_library(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
    ) -> Result<Outcome> {
        // An unreadable path is looked up as the empty path.
        let path = tracee.read_path(call.arguments[path_index(&call)]);
        let library = host.library(&path.unwrap_or_default())?;

        let substitute: PathBuf = match &library {
            // The call runs unchanged, but may need logging: with some C libraries, the loader also
            // contains the code through which the program opens files for writing.
            Library::OnHost => return self.change_logger().change_file(tracee, call),
            Library::Absent => return Ok(Outcome::Return(-i64::from(ENOENT))),
            // The loader only needs to find some directory, and the root always exists.
            Library::Directory => "/".into(),
            // The loader reaches the stored library through the companion's `/proc/PID/fd/N`.
            Library::Stored(file) => procfs::path_of(file),
        };

        execute_with_path(&mut self.events, tracee, &call, &substitute)?;
        // The thread is now at the call's exit, so `Proceed` does not execute the call again.
        Ok(Outcome::Proceed)
    }

    /// Completes the treatment of a system call that has returned `result`, if the tracer has
    /// [asked for that](super::task::Task::await_result) when the call started. Failed calls have
    /// no effect to record or to correct.
    pub(super) fn finish_awaited_call(&mut self, tracee: Tracee, result: i64) -> Result<()> {
        let Some(call) = self.tasks.get(tracee.tid).awaited_call.take() else {
            return Ok(());
        };
        if call.number == SYS_rt_sigtimedwait {
            // This hides a termination signal from outside. It also restores the `siginfo_t`
            // argument that the tracer may have replaced, so it must run even after a failure.
            return after_sigtimedwait(tracee, &call, result);
        }
        if result < 0 {
            return Ok(());
        }

        // No treatment that awaits a result depends on the caller, so `Program` stands for any.
        match classify(&call, Caller::Program) {
            Treatment::Observed(reason) => self.observe_result(tracee, &call, reason, result)?,
            // Only a large shared `mmap` is awaited. Keep its file open, because the program may
            // close it, and checkpoints need it to prove that no other process can write the file.
            Treatment::Logged(Logged::Map) => {
                let [_, length, _, _, descriptor, _] = call.arguments;
                if let Ok(file) = tracee.descriptor(descriptor as i32) {
                    self.events.mapped.on_mapped(tracee.pid, &file, length);
                }
            }
            // Show the inode numbers and CPU times that the program would see without a restore.
            Treatment::Translated(Translated::InodeNumber) => {
                inode_numbers::adjust(&self.files.numbers, tracee, &call).context(ACTION)?;
            }
            Treatment::Translated(Translated::CpuTime) => {
                // `target` borrows the state of the process, which has its earlier CPU time.
                let process = self.target(tracee.pid);
                image::add_cpu_time(&process, tracee, &call, result).context(ACTION)?;
            }
            Treatment::Translated(Translated::HostName) => {
                self.identity.correct_uname(tracee, &call).context(ACTION)?;
            }
            Treatment::Translated(Translated::MemorySize) => {
                let resources = self.identity.resources;
                resources.correct_sysinfo(tracee, &call).context(ACTION)?;
            }
            treatment => unreachable!("{treatment:?} does not await a result"),
        }
        Ok(())
    }

    /// Records the effect of a system call that the tracer watches for `reason`, now that the call
    /// has succeeded with `result`.
    fn observe_result(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        reason: Observed,
        result: i64,
    ) -> Result<()> {
        match reason {
            // If the new state cannot be restored, this marks the affected threads, so that
            // checkpoints are refused while they exist.
            Observed::KernelState => {
                let observed = &mut self.processes.get(tracee.pid).observed;
                observed.on_return(&mut self.tasks, tracee, call, result as u64);
            }
            Observed::Confinement => self.confinement().record(tracee, call, result)?,
            // In the returned set, hide the termination signals that came from outside the job.
            Observed::InspectSignals if call.number == SYS_rt_sigpending => {
                after_sigpending(tracee, call)?;
            }
            // The only other call that gets here is `signalfd`, whose result is a descriptor. Its
            // reads are not traced, so remove the termination signals from its mask.
            Observed::InspectSignals => {
                self.stop_signals
                    .after_signalfd(tracee, call, result as i32)?
            }
            // Track an exclusive `flock`, in order to notice when the job releases a lock file.
            Observed::FileLock => {
                let descriptor = call.arguments[0] as i32;
                self.file_calls.lock_files.on_locked(tracee, descriptor);
            }
            // The job has connected to a Unix socket, through which it could pass a mapped file to
            // an outside process.
            Observed::SharedDescription => self.events.mapped.may_be_shared = true,
            Observed::RestartableSequences => self.tasks.get(tracee.tid).on_rseq(call),
            Observed::Accept => {
                let (task, number) = (self.tasks.get(tracee.tid), result as i32);
                let accepted = Accepted { task, call, number };
                let held = &mut self.file_calls.sockets.held;
                accepted.hand_over(held, &mut self.events, &self.files.recorder)?;
            }
            // Save the allocating call stack for the memory profile.
            Observed::Allocation => self.allocations.record(tracee, call, result as u64),
            _ => unreachable!("{reason:?} does not await a result"),
        }
        Ok(())
    }
}

/// Returns the index of the first argument of `call` that is a path.
fn path_index(call: &Syscall) -> usize {
    syscall_table::policy(call.number).paths[0].path
}

/// Lets `tracee` execute the `call` at whose entry it has stopped, but with `path` in place of its
/// first path argument. The thread then gets its own registers back, with the result.
fn execute_with_path(
    events: &mut Events,
    tracee: Tracee,
    call: &Syscall,
    path: &Path,
) -> Result<()> {
    // `DATA` is the address of the tracer's scratch memory in the process.
    let terminated_path = [path.as_os_str().as_bytes(), &[0]].concat();
    tracee.write(DATA, &terminated_path[..]).context(ACTION)?;

    let mut original = ptrace::registers(tracee.tid).context(ACTION)?;
    let mut redirected = original;
    redirected.set_argument(path_index(call), DATA);
    ptrace::set_registers(tracee.tid, redirected).context(ACTION)?;
    let result = events.complete_syscall(tracee.tid)?;
    original.set_result(result);
    ptrace::set_registers(tracee.tid, original).context(ACTION)
}

/// Returns whether the filter has selected the current call of `tracee` only for its translation.
fn needs_only_translation(tracee: Tracee) -> Result<bool> {
    // This check saves a system call in most jobs.
    if !translation::translates_ids() && !translation::shifts_clocks() {
        return Ok(false);
    }
    Ok(ptrace::rule_data(tracee.tid).context(ACTION)? == seccomp::ONLY_TRANSLATED)
}

/// Sets up a thread that is stopped at the start of `call` so that, once resumed, it executes the
/// call, skips it with a given result, or repeats it.
fn apply_outcome(tracee: Tracee, call: &Syscall, outcome: Outcome) -> Result<()> {
    match outcome {
        Outcome::Proceed => Ok(()),
        Outcome::Return(result) => ptrace::skip_syscall(tracee.tid, result).context(ACTION),
        // The call cannot be served yet, as when the output is congested. The thread repeats it
        // instead of blocking the tracer, so that checkpoints and other threads can continue.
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
