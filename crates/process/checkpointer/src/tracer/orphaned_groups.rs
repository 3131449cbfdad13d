//! Sends SIGHUP and SIGCONT to a process group that becomes orphaned while a member is stopped.
//!
//! POSIX requires this, because no shell is left to continue such a group. A group is *orphaned* if
//! no member has a parent in another group of the same session. The companion adopts the job's
//! orphans and is in the job's session, so the kernel does not count their groups as orphaned.

use std::collections::{BTreeMap, BTreeSet};

use procfs_core::process::Stat;

use super::{Processes, Tasks, translation};
use crate::procfs;
use crate::sys::{self, Pid};

/// The process groups in the companion's session that had a stopped member, and were not orphaned.
#[derive(Debug, Default)]
pub(crate) struct StoppedGroups(BTreeSet<Pid>);

impl StoppedGroups {
    /// Notes that process `pid` has entered a job control stop.
    pub(crate) fn on_suspended(&mut self, processes: &mut Processes, pid: Pid) {
        if processes.get(pid).is_stopped_externally {
            return;
        }
        if let Ok(stat) = procfs::stat(pid)
            && stat.session == translation::own_session()
            && !self.0.contains(&stat.pgrp)
            && !Relations::read(processes).is_orphaned(stat.pgrp)
        {
            self.0.insert(stat.pgrp);
        }
    }

    /// Signals the groups that the exit of a process has orphaned.
    pub(super) fn on_exit(&mut self, processes: &Processes, tasks: &Tasks) {
        if self.0.is_empty() {
            return;
        }
        let relations = Relations::read(processes);
        let is_stopped = |it: &Stat| tasks.by_id.get(&it.pid).is_some_and(|it| it.is_suspended);
        self.0
            .retain(|group| relations.members(*group).any(is_stopped));
        for group in self.0.extract_if(.., |group| relations.is_orphaned(*group)) {
            // Without an adopted member, the kernel has sent the signals.
            let is_adopted = |it: &Stat| it.ppid as u32 == std::process::id();
            if relations.members(group).any(is_adopted) {
                // The members may have been killed meanwhile.
                let _ = sys::kill(-group, libc::SIGHUP);
                let _ = sys::kill(-group, libc::SIGCONT);
            }
        }
    }
}

/// The parents, groups and sessions of the job's processes, by their ids.
struct Relations(BTreeMap<Pid, Stat>);

impl Relations {
    fn read(processes: &Processes) -> Self {
        let read = |pid: &Pid| Some((*pid, procfs::stat(*pid).ok()?));
        Self(processes.by_id.keys().filter_map(read).collect())
    }

    fn members(&self, group: Pid) -> impl Iterator<Item = &Stat> {
        self.0.values().filter(move |stat| stat.pgrp == group)
    }

    /// Returns whether `group` is orphaned if the companion does not count as a parent.
    fn is_orphaned(&self, group: Pid) -> bool {
        !self.members(group).any(|member| {
            let parent = self.0.get(&member.ppid);
            parent.is_some_and(|it| it.pgrp != group && it.session == member.session)
        })
    }
}
