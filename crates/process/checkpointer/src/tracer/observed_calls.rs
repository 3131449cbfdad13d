//! Handles *observed* system calls, whose effects checkpoints or the tracer must know. The
//! [dispatcher](super::dispatch) passes them here when they start, and on request when they return.
//!
//! The *tracer* runs in the *companion* process. The *fast path* is injected code that makes the
//! program's frequent calls without a ptrace stop. A *termination signal* is SIGTERM, SIGINT or
//! SIGHUP. The tracer hides those that come from outside the job, to take a final checkpoint first.

use libc::{
    SIGKILL, SYS_landlock_restrict_self, SYS_pidfd_send_signal, SYS_rt_sigpending,
    SYS_rt_sigtimedwait, c_int,
};

use super::inject::has_stub;
use super::syscall_policy::Observed;
use super::termination_signals::{after_sigpending, before_sigtimedwait};
use super::{Host, ProcessTree, Tracee, fast_path, kernel_state, translation};
use crate::container::{Namespace, fuse_subtype, nested_ids, opens_fuse_context};
use crate::error::{Context as _, Error, Result};
use crate::files::FollowUp;
use crate::image;
use crate::sys::ptrace::{self, Syscall};
use crate::sys::{namespaces, signal_origin};

impl ProcessTree {
    /// Updates the tracer's records for a system call that is about to start, and that it watches
    /// for `reason`. If the effect depends on the result, `await_result` makes the thread stop
    /// again when the call returns, and `observe_result` continues.
    pub(super) fn observe_entry(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
        reason: Observed,
    ) -> Result<()> {
        let process = self.processes.get(tracee.pid);
        match reason {
            Observed::KernelState => self.observe_kernel_state(host, tracee, call)?,
            // A call such as `setuid` or `capset`.
            Observed::Credentials => {
                process.observed.note_changed_credentials();
                self.note_changed_file_access(tracee);
            }
            // A call such as `unshare` or `chroot`, with which the job sets up a container.
            Observed::Confinement => {
                self.note_changed_file_access(tracee);
                self.containers.pid_namespaces.may_be_unshared = true;
                self.before_confinement(tracee, call)?;
            }
            Observed::SendSignal { argument } => {
                let signal = call.arguments[argument] as c_int;
                self.before_sending_signal(tracee, &call, signal);
            }
            // The result could reveal a termination signal from outside the job.
            Observed::InspectSignals => {
                if call.number == SYS_rt_sigtimedwait {
                    // Ensure that the call gets a `siginfo_t` buffer, which will name the sender.
                    before_sigtimedwait(tracee, &call)?;
                }
                self.await_result(tracee, call);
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
            Observed::FileLock | Observed::RestartableSequences => self.await_result(tracee, call),
            // Remember the path of an inotify watch, because `/proc` shows only its inode.
            Observed::Watch => self.file_calls.on_add_watch(tracee, &call),
            // The tracer keeps mapped files open. The call may unmap one, or create a socket
            // through which the job could pass one to an outside process.
            Observed::SharedDescription => {
                if self.events.mapped.on_entry(tracee, &call) == FollowUp::AwaitConnect {
                    self.await_result(tracee, call);
                }
            }
            Observed::Allocation => self.before_allocation(tracee, call),
            Observed::Accept => self.before_accept(tracee, call)?,
            // As on an older kernel, the server then uses `mount`, which the tracer examines.
            Observed::FileSystemContext if opens_fuse_context(tracee, &call) => {
                let refused = ptrace::skip_syscall(tracee.tid, -i64::from(libc::ENOSYS));
                refused.context("refuse a mount of the program")?;
            }
            Observed::FileSystemContext => {}
            // Warn if `SO_PEERCRED` will name the companion, which has re-created the socket.
            Observed::PeerCredentials => self.file_calls.on_peer_credentials(host, tracee, &call),
            // The tracer cannot decode 32-bit calls, so a rollback will not revert their changes.
            Observed::ForeignAbi => self.file_calls.warn_unlogged(host, "runs 32-bit code"),
        }
        Ok(())
    }

    /// Warns if `call` enlarges a mapping of restored shared memory, whose checkpoint has only the
    /// pages that were mapped. Also has the call recorded if it belongs in the memory profile.
    fn before_allocation(&mut self, tracee: Tracee, call: Syscall) {
        let [start, old_bytes, new_bytes, ..] = call.arguments;
        let copied = &mut self.processes.get(tracee.pid).copied_shared_memory;
        let is_enlarging = call.number == libc::SYS_mremap && new_bytes > old_bytes;
        let first_byte = start..start.saturating_add(1);
        if is_enlarging && copied.overlaps(first_byte.clone()) {
            // The tracer does not see `munmap`, so a private mapping may have taken the addresses.
            let maps = crate::procfs::maps(tracee.pid).unwrap_or_default();
            if let Some(vma) = maps
                .iter()
                .find(|it| it.overlaps(&first_byte) && !it.is_shared)
            {
                copied.remove(vma.range.clone());
            }
        }
        if is_enlarging && copied.overlaps(first_byte) {
            // Warn only once for each process.
            *copied = Default::default();
            let text = "the program enlarges a mapping of shared memory whose descriptor was \
                        closed; pages that no process had mapped at the checkpoint are lost, so \
                        check the results, and keep the descriptor open";
            self.files.recorder.warn(text.to_owned());
        }
        // Only the allocations of the job's first process are profiled.
        if self.is_profiling && tracee.pid == self.first_pid {
            self.await_result(tracee, call);
        }
    }

    /// Notes that `sender` is about to send `signal` with `call`, so that the signal is not
    /// mistaken for one from outside the job. From outside, a termination signal would be hidden
    /// from the program, and a SIGKILL would count as a failure that needs a rollback.
    fn before_sending_signal(&mut self, sender: Tracee, call: &Syscall, signal: c_int) {
        signal_origin::on_sending();
        // A signal from `sigqueue` names the id that a restored process knows, not the kernel's.
        signal_origin::remember_member(translation::visible(sender.pid));

        // A sender in a container names the recipient by its id there.
        let mut call = *call;
        if call.number != SYS_pidfd_send_signal {
            let threads = self.tasks.by_id.keys().copied();
            let recipient = nested_ids::outer_id(sender.tid, call.arguments[0] as i32, threads);
            call.arguments[0] = recipient as u64;
        }

        // The report of a death names no sender, so mark the recipients as expecting this one.
        if signal == SIGKILL {
            self.processes.before_kill(sender, &call);
        }

        // The tracer has removed the termination signals from the masks of the job's signalfds. If
        // `signal` is one of them, this restores the recipient's masks, so that it arrives.
        let recipient = call.arguments[0] as i32;
        self.stop_signals
            .before_send(&self.tasks, recipient, signal);
    }

    /// Takes note of a call that is about to create [kernel state](kernel_state) which `/proc` does
    /// not show, such as a sandbox or a System V object. Checkpoints must either save that state or
    /// be refused while it exists.
    fn observe_kernel_state(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: Syscall,
    ) -> Result<()> {
        if kernel_state::adds_seccomp_filter(&call) {
            self.note_sandbox(tracee);
            // The program's own filter could forbid the calls that the injected fast path makes.
            if has_stub(tracee) {
                fast_path::disable(tracee)?;
            }
        } else if call.number == SYS_landlock_restrict_self {
            self.note_sandbox(tracee);
        }

        if image::system_v::ownership::is_in_other_namespace(tracee, &call) {
            // Each checkpoint examines the IPC namespaces of containers.
            return Ok(());
        }
        image::system_v::ownership::before_call(host, &call);

        // Record the kind of state that the call creates. For some calls, only the result shows it.
        let needs_result = self.processes.get(tracee.pid).observed.on_entry(&call);
        if needs_result {
            self.await_result(tracee, call);
        }
        Ok(())
    }

    /// Notes that `tracee` is entering a sandbox. The tracer then no longer changes files in a
    /// thread's place, because that would bypass the sandbox's rules.
    fn note_sandbox(&mut self, tracee: Tracee) {
        self.file_calls.has_sandboxes = true;
        self.note_changed_file_access(tracee);
    }

    /// Notes that a thread may no longer have the companion's rights to files. Disables the fast
    /// path's mailbox, which assumes equal rights, and discards the cached comparison of them.
    fn note_changed_file_access(&mut self, tracee: Tracee) {
        self.file_calls.has_changed_rights = true;
        if let Some(fast_path) = &self.events.fast_path {
            fast_path.mailbox.disable();
        }
        self.tasks.get(tracee.tid).same_rights = Default::default();
    }

    /// Returns whether checkpoints could include a container that `tracee` sets up. Following that
    /// needs injected system calls, which the thread's own seccomp filter might forbid.
    fn can_follow_containers(&mut self, tracee: Tracee) -> bool {
        namespaces::are_permitted()
            && !self.may_distribute
            && self.processes.get(tracee.pid).is_prepared()
            && self.tasks.get(tracee.tid).obstacle.is_none()
    }

    /// Lets `tracee` start a `call` that changes its namespaces, its mounts or its root directory.
    fn before_confinement(&mut self, tracee: Tracee, call: Syscall) -> Result<()> {
        if let Some(subtype) = fuse_subtype(tracee, &call) {
            return self.before_fuse_mount(tracee, &call, &subtype);
        }
        self.await_result(tracee, call);
        Ok(())
    }

    /// Completes the `call` with which `tracee` mounts a container's image, and refuses any other
    /// FUSE mount. The tracer would deadlock when it uses a file whose server is waiting for it.
    fn before_fuse_mount(&mut self, tracee: Tracee, call: &Syscall, subtype: &str) -> Result<()> {
        const ACTION: &str = "complete a mount of the program";
        let has_mounted = self.can_follow_containers(tracee)
            && Namespace::Mount.is_private(tracee.tid)
            && (self.containers).take_over_fuse_mount(&mut self.events, tracee, call, subtype)?;
        if has_mounted {
            ptrace::skip_syscall(tracee.tid, 0).context(ACTION)?;
            return self.record_confinement(tracee, call, 0);
        }
        self.files.recorder.warn(format!(
            "a job cannot serve a {subtype} file system; mount it before the job, or add \
             --unsquash to the apptainer command and use no overlay image"
        ));
        ptrace::skip_syscall(tracee.tid, -i64::from(libc::ENODEV)).context(ACTION)
    }

    /// Records the namespace, mount or root directory that `call` has given to `tracee`.
    fn record_confinement(&mut self, tracee: Tracee, call: &Syscall, result: i64) -> Result<()> {
        let processes = self.ids();
        let had_persistent_overlay = self.containers.private_mounts.has_persistent_overlay();
        let is_restorable = self.can_follow_containers(tracee)
            && (self.containers).after_call(&mut self.events, &processes, tracee, call)?;
        if !is_restorable {
            self.record_kernel_state(tracee, call, result);
        }
        if !had_persistent_overlay && self.containers.private_mounts.has_persistent_overlay() {
            let text = "changes to a container's persistent overlay cannot be rolled back; use a \
                        bind mount instead";
            self.files.recorder.warn(text.to_owned());
        }
        Ok(())
    }

    /// Records the state that `call` has created, for checkpoints. If it cannot be restored, this
    /// marks the affected threads, so that checkpoints are refused while they exist.
    fn record_kernel_state(&mut self, tracee: Tracee, call: &Syscall, result: i64) {
        let observed = &mut self.processes.get(tracee.pid).observed;
        observed.on_return(&mut self.tasks, tracee, call, result as u64);
    }

    /// Records the effect of a system call that the tracer watches for `reason`, now that the call
    /// has succeeded with `result`.
    pub(super) fn observe_result(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        reason: Observed,
        result: i64,
    ) -> Result<()> {
        match reason {
            Observed::KernelState => self.record_kernel_state(tracee, call, result),
            Observed::Confinement => self.record_confinement(tracee, call, result)?,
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
            Observed::Accept => self.after_accept(tracee, call, result as i32)?,
            // Save the allocating call stack for the memory profile.
            Observed::Allocation => self.allocations.record(tracee, call, result as u64),
            _ => unreachable!("{reason:?} does not await a result"),
        }
        Ok(())
    }
}
