//! The processes of a job, from `fork` to their exit.
//!
//! After each `execve`, the tracer *prepares* a process for checkpoints: it records the
//! memory layout. An unprepared process prevents checkpoints. A *family*
//! is a process that has called `execve`, with its forks that have not. Its members may share
//! copy-on-write pages.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Instant;

use super::{InitialStack, Process, Tracee};
use crate::arch;
use crate::container::nested_ids;
use crate::error::{Error, Result};
use crate::files::Outcome;
use crate::procfs;
use crate::sys::ptrace::Syscall;
use crate::sys::{Pid, abi};

/// The running processes of a job.
#[derive(Debug, Default)]
pub(crate) struct Processes {
    pub(crate) by_id: BTreeMap<Pid, Process>,
    /// The latest [`Process::space`].
    pub(crate) last_space: u64,
    /// Whether the [fast path](super::fast_path) of any process may have cached its process id.
    pub(super) has_cached_pids: bool,
}

impl Processes {
    /// Returns the state of process `pid`, and registers the process first if it is unknown. The
    /// first event of a new process may precede that of its creator.
    pub(crate) fn get(&mut self, pid: Pid) -> &mut Process {
        if !self.by_id.contains_key(&pid) {
            // A process that is gone gets the parent 0, which has no record.
            let parent = procfs::stat(pid).map_or(0, |it| it.ppid);
            self.on_forked(parent, pid);
        }
        self.by_id.entry(pid).or_default()
    }

    pub(crate) fn ids(&self) -> Vec<Pid> {
        self.by_id.keys().copied().collect()
    }

    /// Returns the number of running children of process `parent`.
    pub(super) fn count_children(&self, parent: Pid) -> usize {
        self.by_id.values().filter(|it| it.parent == parent).count()
    }

    /// Returns the number of processes that have running children.
    pub(super) fn count_parents(&self) -> usize {
        let parents = self.by_id.values().map(|it| it.parent);
        BTreeSet::from_iter(parents.filter(|it| self.by_id.contains_key(it))).len()
    }

    /// Registers process `pid` as a child that `parent` has forked. The child inherits the tracer's
    /// state for `parent`, and the fork is counted in their family.
    ///
    /// This can be called twice for one child: at the child's own first event, with the parent that
    /// `/proc` shows, and then at the event of its creator. With `CLONE_PARENT` the two differ, and
    /// the second call corrects what the child has inherited.
    pub(crate) fn on_forked(&mut self, parent: Pid, pid: Pid) {
        // The injected code caches its process id, and the child's memory still has the parent's.
        // Zero clears that cache.
        if self.has_cached_pids {
            super::fast_path::set_cached_pid(Tracee::main(pid), 0);
        }
        let child = self.new_child_record(parent, pid);

        // A restore passes each process as a fork of the first one. That includes the first itself,
        // which has its record already.
        if pid == parent {
            return;
        }
        if let Some(parent_state) = self.by_id.get_mut(&parent) {
            parent_state.has_created_process = true;
            // The two processes share their file offsets, and perhaps their descriptor table.
            if !parent_state.watched_descriptors.is_empty() {
                for member in [parent, pid] {
                    // This fails only for a process that has been killed.
                    let _ = super::fast_path::unpin_all(Tracee::main(member));
                }
            }
        }
        // A second call with the same parent has nothing to correct.
        if self.by_id.get(&pid).is_some_and(|it| it.parent == parent) {
            return;
        }

        // Unless it shares the address space, the child now has copy-on-write pages of its family.
        let has_copied_memory = child.vfork_child_since.is_none();
        if has_copied_memory {
            self.count_fork(child.executable.family);
        }
        match self.by_id.entry(pid) {
            Entry::Vacant(entry) => _ = entry.insert(child),
            Entry::Occupied(entry) => entry.into_mut().correct_inheritance(child),
        }
    }

    /// Returns a record for process `pid`, with the state that it inherits from `parent` and a new
    /// number for its address space. The caller stores the record.
    fn new_child_record(&mut self, parent: Pid, pid: Pid) -> Process {
        let mut child = match self.by_id.get(&parent) {
            Some(parent_state) => parent_state.inherit(),
            // The parent is gone, so the child's state is unknown, which prevents checkpoints. A
            // SIGKILL that has ended the parent may still reach the child.
            None => Process {
                unprepared_reason: Some("has lost its parent during its creation".to_owned()),
                expects_kill: true,
                ..Process::default()
            },
        };

        // Note whether the child shares its memory with the parent, as after `vfork`, or its
        // descriptor table or working directory. A checkpoint cannot save such sharing.
        let shares = |kind| super::old_kernels::threads_share(parent, pid, kind).unwrap_or(false);
        child.vfork_child_since = shares(abi::KCMP_VM).then(Instant::now);
        if child.vfork_child_since.is_some() {
            child.restored_memory = self.by_id.get(&parent).and_then(|it| it.restored_memory);
        }
        child.may_share_files = shares(abi::KCMP_FILES) || shares(abi::KCMP_FS);
        child.pid = pid;
        child.parent = parent;
        child.space = self.new_space_number();
        child
    }

    fn new_space_number(&mut self) -> u64 {
        self.last_space += 1;
        self.last_space
    }

    /// Counts a fork in all processes of a `family`, which are those that descend from one
    /// `execve`. The pages of any of them may now be shared with the new child.
    fn count_fork(&mut self, family: u64) {
        for process in self.by_id.values_mut() {
            if process.executable.family == family {
                process.forks += 1;
            }
        }
    }

    /// Prepares process `pid` for checkpoints after it has executed a program, which has given it a
    /// new, uniquely numbered address space.
    ///
    /// `finish` completes the preparation. If that fails, the program still runs, and the stored
    /// reason prevents checkpoints. Otherwise this returns the program's stack.
    pub(super) fn on_executed(
        &mut self,
        pid: Pid,
        finish: impl FnOnce() -> Result<()>,
    ) -> Result<Option<InitialStack>> {
        let space = self.new_space_number();
        let process = self.get(pid);
        let prepared = process.on_executed(space);
        let prepared = prepared.and_then(|stack| finish().map(|()| stack));
        let (stack, reason) = match prepared.map_err(refuse_if_system_error) {
            Ok(stack) => (Some(stack), None),
            Err(Error::Unsupported(reason)) => (None, Some(reason)),
            // Other errors, such as the death of the process, are the caller's to handle.
            Err(error) => return Err(error),
        };
        process.unprepared_reason = reason;
        Ok(stack)
    }

    /// Notes that thread `tid` has exited.
    pub(super) fn on_thread_exit(&mut self, tid: Pid) {
        for child in self.by_id.values_mut() {
            child.has_lost_parent_thread |= child.creator == Some(tid) || child.parent == tid;
        }
    }

    /// Removes an exited process, and returns its state. Returns `None` if `pid` is not a process
    /// of the job, as for a thread.
    ///
    /// The kernel adds a child's CPU time to its parent's totals, but does not know the time from
    /// before a restore. The parent's record takes over that part.
    pub(super) fn on_exit(&mut self, pid: Pid) -> Option<Process> {
        let process = self.by_id.remove(&pid)?;
        // Both fields hold only time that the kernel does not know, and are usually zero.
        let earlier_time = process.cpu_time + process.children_cpu_time;
        if let Some(parent) = self.by_id.get_mut(&process.parent)
            && earlier_time != Default::default()
        {
            // The tracer adds these to the children's total, and to what `wait4` reports for `pid`.
            parent.children_cpu_time = parent.children_cpu_time + earlier_time;
            parent.exited_children.insert(pid, earlier_time);
        }
        Some(process)
    }

    /// Returns whether any process uses the address space of its parent, as after `vfork`.
    pub(super) fn has_vfork_child(&self) -> bool {
        self.by_id.values().any(|it| it.vfork_child_since.is_some())
    }

    /// Emulates a `readlink` call for `/proc/PID/exe`, so that it returns the original path of the
    /// executable even if the process runs a copy or has been restored. The kernel reads all other
    /// links as usual.
    pub(super) fn read_link(&mut self, tracee: Tracee, call: &Syscall) -> Outcome {
        let [_, link, buffer, capacity, ..] = arch::to_portable(call).arguments;
        // The size of the buffer is a signed 32-bit argument, which the kernel rejects unless it is
        // positive.
        let Ok(capacity @ 1..) = usize::try_from(capacity as i32) else {
            return Outcome::Proceed;
        };
        // An unreadable path matches no process, so the kernel reports the error.
        let link = tracee.read_path(link).unwrap_or_default();
        let Some(process) = self.owner_of_exe_link(tracee, &link) else {
            return Outcome::Proceed;
        };
        let target = process.executable_path().as_encoded_bytes();
        // Like the kernel, truncate the path to the buffer.
        let length = target.len().min(capacity);
        match tracee.write(buffer, &target[..length]) {
            Ok(()) => Outcome::Return(length as i64),
            // The buffer is invalid, which the kernel reports as well.
            Err(_) => Outcome::Proceed,
        }
    }

    /// Returns the process of the job that `link` names, if the link is `/proc/PID/exe`, or
    /// `/proc/self/exe` as thread `reader` sees it. Returns `None` for an unprepared process,
    /// because the tracer has not recorded the path of its executable.
    fn owner_of_exe_link(&mut self, reader: Tracee, link: &Path) -> Option<&mut Process> {
        let below_proc = link.to_str()?.strip_prefix("/proc/")?;
        let pid = match below_proc.strip_suffix("/exe")? {
            "self" => reader.pid,
            id => nested_ids::outer_id(reader.tid, id.parse().ok()?, self.by_id.keys().copied()),
        };
        self.by_id
            .get_mut(&pid)
            .filter(|process| process.is_prepared())
    }

    /// Marks the processes to which `sender` is about to send SIGKILL with `call`. Their deaths
    /// then count as the job's own doing, and not as a failure that needs a rollback. This must be
    /// noted beforehand, because the report of a death does not name the sender.
    pub(super) fn before_kill(&mut self, sender: Tracee, call: &Syscall) {
        let recipients = Recipients::of(sender, call);
        for (&pid, process) in &mut self.by_id {
            process.expects_kill |= match recipients {
                Recipients::Process(recipient) => pid == recipient,
                Recipients::Group(group) => group_of(pid) == group,
                Recipients::All => true,
            };
        }
    }
}

/// Turns the failure of a system call, during the preparation of a process, into a reason for
/// refusing checkpoints.
pub(super) fn refuse_if_system_error(error: Error) -> Error {
    match error {
        Error::System { .. } => Error::Unsupported(format!("cannot be examined ({error})")),
        _ => error,
    }
}

/// The processes that may receive a signal.
#[derive(Debug, Clone, Copy)]
pub(super) enum Recipients {
    Process(Pid),
    Group(Pid),
    All,
}

impl Recipients {
    /// Determines which processes may receive the signal that `sender` sends with `call`, which is
    /// `kill`, `pidfd_send_signal` or a similar call. In case of doubt, the answer is `All`.
    pub(super) fn of(sender: Tracee, call: &Syscall) -> Self {
        let [target, _, _, flags, ..] = call.arguments.map(|it| it as i32);
        if call.number == libc::SYS_pidfd_send_signal {
            // The target is a pidfd, whose `fdinfo` shows the process id in decimal.
            let info = procfs::read_text(sender.tid, &format!("fdinfo/{target}"));
            return match procfs::field(&info.unwrap_or_default(), "Pid", 10) {
                // A flag can extend the signal to a whole process group.
                Some(pid) if flags == 0 => Self::Process(pid as Pid),
                _ => Self::All,
            };
        }

        // The special values are those of `kill(2)`.
        match target {
            ..-1 => Self::Group(target.wrapping_neg()),
            -1 => Self::All,
            0 => Self::Group(group_of(sender.pid)),
            // The id may be that of any thread of the process.
            tid => Self::Process(procfs::status(tid).map_or(tid, |status| status.tgid)),
        }
    }

    /// Returns whether the recipient is this process, or its parent, which leads the session.
    pub(super) fn is_companion(self) -> bool {
        let own_ids = [std::process::id() as Pid, super::translation::own_session()];
        matches!(self, Self::Process(pid) if own_ids.contains(&pid))
    }
}

/// Returns the process group of `pid`, or zero if the process is gone.
fn group_of(pid: Pid) -> Pid {
    procfs::stat(pid).map_or(0, |stat| stat.pgrp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_parent_child_inherits_from_its_creator() {
        // No real process has such a large id.
        let [creator, child] = [1, 2].map(|it| (1 << 30) + it);
        let mut original = Process::default();
        original.executable.path = "creator".into();
        original.observed.has_semaphores = true;
        let mut processes = Processes {
            by_id: [(creator, original)].into(),
            ..Processes::default()
        };
        // The child's own event comes first, and `/proc` does not name its creator.
        processes.get(child).observed.memory.has_flags = true;
        processes.on_forked(creator, child);
        let child = processes.get(child);
        assert!(child.is_prepared());
        assert_eq!(child.executable.path, "creator");
        assert!(child.observed.has_semaphores && child.observed.memory.has_flags);
    }

    #[test]
    fn a_sigkill_is_expected_only_by_its_recipient() {
        // No real process has such a large id.
        let ids = [1, 2].map(|it| (1 << 30) + it);
        let mut processes = Processes {
            by_id: ids.map(|it| (it, Process::default())).into(),
            ..Processes::default()
        };
        let call = Syscall::new(libc::SYS_kill, [ids[1] as u64, 9, 0, 0, 0, 0]);
        processes.before_kill(Tracee::main(ids[0]), &call);
        assert_eq!(ids.map(|it| processes.get(it).expects_kill), [false, true]);
    }
}
