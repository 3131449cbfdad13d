//! The processes of a job, from `fork` to their exit.

use std::collections::BTreeMap;
use std::time::Instant;

use super::stop_signals::signal_argument;
use super::{Events, Process, Tracee};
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
}

impl Processes {
    /// Returns the state of process `pid`. The first event of a new process may precede that of its
    /// creator.
    pub(crate) fn get(&mut self, pid: Pid) -> &mut Process {
        if !self.by_id.contains_key(&pid) {
            self.on_forked(procfs::stat(pid).map_or(0, |it| it.ppid), pid);
        }
        self.by_id.entry(pid).or_default()
    }

    pub(crate) fn ids(&self) -> Vec<Pid> {
        self.by_id.keys().copied().collect()
    }

    /// Adds process `pid`, which is a copy of `parent`, unless it is known.
    pub(crate) fn on_forked(&mut self, parent: Pid, pid: Pid) {
        let mut child = match self.by_id.get(&parent) {
            Some(parent) => parent.inherit(),
            None => Process {
                obstacle: Some("has lost its parent during its creation".to_owned()),
                expects_kill: true,
                ..Process::default()
            },
        };
        super::fast_path::set_pid(Tracee::main(pid), 0);
        let shares = |kind| super::is_shared([parent, pid], kind, [0; 2]).unwrap_or(false);
        child.borrows_memory_since = shares(abi::KCMP_VM).then(Instant::now);
        child.may_share_files = shares(abi::KCMP_FILES) || shares(abi::KCMP_FS);
        self.last_space += 1;
        (child.pid, child.parent, child.space) = (pid, parent, self.last_space);
        let family = child.executable.family;
        let is_copy = child.borrows_memory_since.is_none();
        // With `CLONE_PARENT`, the child's first event has led to the wrong creator.
        if is_copy && self.by_id.get(&pid).is_none_or(|it| it.parent != parent) {
            let all = self.by_id.values_mut();
            let relatives = all.filter(|it| it.executable.family == family);
            relatives.for_each(|it| it.forks += 1);
        }
        self.by_id.entry(pid).or_insert(child);
    }

    /// Prepares process `pid`, which has executed a program. If that fails, the program still runs.
    pub(super) fn on_executed(&mut self, pid: Pid, events: &mut Events) -> Result<()> {
        self.last_space += 1;
        let space = self.last_space;
        let process = self.get(pid);
        process.obstacle = match process.on_executed(events, space) {
            Ok(()) => None,
            Err(Error::Unsupported(reason)) => Some(reason),
            Err(error @ Error::System { .. }) => Some(format!("cannot be examined ({error})")),
            Err(error) => return Err(error),
        };
        Ok(())
    }

    /// Removes a process. Its parent takes over the CPU time that the kernel does not know.
    pub(super) fn on_exit(&mut self, pid: Pid) -> Option<Process> {
        let process = self.by_id.remove(&pid)?;
        let time = process.cpu_time[0] + process.cpu_time[1];
        if let Some(parent) = self.by_id.get_mut(&process.parent)
            && time != Default::default()
        {
            parent.cpu_time[1] = parent.cpu_time[1] + time;
            parent.exited_children.insert(pid, time);
        }
        Some(process)
    }

    /// Reports the original path of an executable, although its process runs a copy or was
    /// restored.
    pub(super) fn read_link(&self, tracee: Tracee, call: &Syscall) -> Outcome {
        let arguments = &call.arguments[usize::from(call.number == libc::SYS_readlinkat)..];
        let path = tracee.read_path(arguments[0]).unwrap_or_default();
        let result = || {
            let path = path.to_str()?.strip_prefix("/proc/")?;
            let pid = match path.strip_suffix("/exe")? {
                "self" => tracee.pid,
                id => id.parse().ok()?,
            };
            let process = self.by_id.get(&pid).filter(|it| it.obstacle.is_none())?;
            let target = process.executable.path.as_encoded_bytes();
            let target = &target[..target.len().min(arguments[2] as u32 as usize)];
            tracee.write(arguments[1], target).ok()?;
            Some(target.len() as i64)
        };
        result().map_or(Outcome::Proceed, Outcome::Return)
    }

    /// Notes the recipients if `call` sends SIGKILL, whose sender cannot be determined later.
    pub(super) fn before_send(&mut self, sender: Tracee, call: &Syscall) {
        if call.arguments[signal_argument(call.number)] as i32 != libc::SIGKILL {
            return;
        }
        let group = |pid| procfs::stat(pid).map_or(0, |it| it.pgrp);
        let target = match call.arguments[0] as Pid {
            number if call.number == libc::SYS_pidfd_send_signal => {
                let info = procfs::read_text(sender.tid, &format!("fdinfo/{number}"));
                let pid = procfs::field(&info.unwrap_or_default(), "Pid", 10);
                // Flags can extend the scope.
                (pid.filter(|_| call.arguments[3] as i32 == 0)).map_or(-1, |it| it as Pid)
            }
            0 => -group(sender.pid),
            tid => procfs::status(tid).map_or(tid, |it| it.tgid),
        };
        for (&pid, process) in &mut self.by_id {
            process.expects_kill |=
                [pid, -1].contains(&target) || (target < 0 && target == -group(pid));
        }
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::FromZeros as _;

    use super::*;

    #[test]
    fn a_sigkill_is_expected_only_by_its_recipient() {
        // No real process has such a large id.
        let ids = [1, 2].map(|it| (1 << 30) + it);
        let (mut processes, mut call) = (Processes::default(), Syscall::new_zeroed());
        processes.by_id = ids.map(|it| (it, Process::default())).into();
        (call.number, call.arguments) = (libc::SYS_kill, [ids[1] as u64, 9, 0, 0, 0, 0]);
        processes.before_send(Tracee::main(ids[0]), &call);
        assert_eq!(ids.map(|it| processes.get(it).expects_kill), [false, true]);
    }
}
