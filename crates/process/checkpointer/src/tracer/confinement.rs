//! Handles the system calls that change a thread's namespaces, mounts or root directory, with which
//! a job sets up a [container](crate::container).

use plurix_undo::Recorder;

use super::{Events, Processes, Tasks, Tracee};
use crate::container::{Containers, Namespace, fuse_subtype};
use crate::error::{Context as _, Result};
use crate::sys::namespaces;
use crate::sys::ptrace::{self, Syscall};

/// Keeps the job's [`Containers`] up to date with the calls that confine its threads.
pub(super) struct Confinement<'a> {
    pub(super) containers: &'a mut Containers,
    pub(super) tasks: &'a mut Tasks,
    pub(super) processes: &'a mut Processes,
    pub(super) events: &'a mut Events,
    pub(super) recorder: &'a Recorder,
    /// Whether the job's threads may run on other hosts.
    pub(super) may_distribute: bool,
}

impl Confinement<'_> {
    /// Returns whether checkpoints could include a container that `tracee` sets up. Following that
    /// needs injected system calls, which the thread's own seccomp filter might forbid.
    fn can_follow_containers(&mut self, tracee: Tracee) -> bool {
        namespaces::are_permitted()
            && !self.may_distribute
            && self.processes.get(tracee.pid).is_prepared()
            && self.tasks.get(tracee.tid).obstacle.is_none()
    }

    /// Lets `tracee` start a `call` that changes its namespaces, its mounts or its root directory.
    pub(super) fn before_call(&mut self, tracee: Tracee, call: Syscall) -> Result<()> {
        if let Some(subtype) = fuse_subtype(tracee, &call) {
            return self.before_fuse_mount(tracee, &call, &subtype);
        }
        self.tasks.get(tracee.tid).await_result(call);
        Ok(())
    }

    /// Completes the `call` with which `tracee` mounts a container's image, and refuses any other
    /// FUSE mount. The tracer would deadlock when it uses a file whose server is waiting for it.
    fn before_fuse_mount(&mut self, tracee: Tracee, call: &Syscall, subtype: &str) -> Result<()> {
        const ACTION: &str = "complete a mount of the program";
        let has_mounted = self.can_follow_containers(tracee)
            && Namespace::Mount.is_private(tracee.tid)
            && self
                .containers
                .take_over_fuse_mount(self.events, tracee, call, subtype)?;
        if has_mounted {
            ptrace::skip_syscall(tracee.tid, 0).context(ACTION)?;
            return self.record(tracee, call, 0);
        }
        self.recorder.warn(format!(
            "a job cannot serve a {subtype} file system; mount it before the job, or add \
             --unsquash to the apptainer command and use no overlay image"
        ));
        ptrace::skip_syscall(tracee.tid, -i64::from(libc::ENODEV)).context(ACTION)
    }

    /// Records the namespace, mount or root directory that `call` has given to `tracee`.
    pub(super) fn record(&mut self, tracee: Tracee, call: &Syscall, result: i64) -> Result<()> {
        let processes = self.processes.ids();
        let had_persistent_overlay = self.containers.private_mounts.has_persistent_overlay();
        let is_restorable = self.can_follow_containers(tracee)
            && self
                .containers
                .after_call(self.events, &processes, tracee, call)?;
        if !is_restorable {
            // This marks the affected threads, so that checkpoints are refused while they exist.
            let observed = &mut self.processes.get(tracee.pid).observed;
            observed.on_return(self.tasks, tracee, call, result as u64);
        }
        if !had_persistent_overlay && self.containers.private_mounts.has_persistent_overlay() {
            let text = "changes to a container's persistent overlay cannot be rolled back; use a \
                        bind mount instead";
            self.recorder.warn(text.to_owned());
        }
        Ok(())
    }
}
