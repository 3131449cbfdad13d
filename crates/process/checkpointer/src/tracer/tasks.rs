//! The traced threads of the program and of its descendants.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::processes::Processes;
use super::task::Task;
use super::transfer::Transfer;
use super::{Tracee, ignore_gone};
use crate::error::{Context as _, Result, unsupported};
use crate::memory::Progress;
use crate::procfs;
use crate::sys::{Pid, ptrace};

/// All traced threads.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    pub(crate) by_id: BTreeMap<Pid, Task>,
    /// Set until all pages of a restored process are loaded.
    pub(crate) loading: Option<Arc<Progress>>,
    /// Threads that wait until all pages are loaded, each with a signal to deliver or zero.
    pub(super) held: Vec<(Pid, i32)>,
    /// The processes that may have a [`stat` file](super::proc_stat) open, with its descriptor.
    pub(super) stat_files: BTreeMap<Pid, i32>,
}

impl Tasks {
    /// Returns the state of thread `tid`, which may be new.
    pub(crate) fn get(&mut self, tid: Pid) -> &mut Task {
        self.by_id.entry(tid).or_insert_with(|| {
            let (pid, parent) = procfs::process_and_parent(tid).unwrap_or((tid, 0));
            if let Some(&inherited) = self.stat_files.get(&parent).filter(|_| pid == tid) {
                self.stat_files.insert(pid, inherited);
            }
            Task {
                id: Tracee { tid, pid },
                ..Task::default()
            }
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Task> {
        self.by_id.values()
    }

    fn of_process(&self, pid: Pid) -> impl Iterator<Item = &Task> {
        self.iter().filter(move |it| it.id.pid == pid)
    }

    /// Makes thread `tid` stop, unless its process borrows the memory of its parent.
    pub(super) fn interrupt(&mut self, processes: &mut Processes, tid: Pid) -> Result<()> {
        match self.by_id.get_mut(&tid) {
            Some(it) if processes.get(it.id.pid).borrows_memory_since.is_none() => {
                it.is_interrupting = true;
                ignore_gone(ptrace::interrupt(tid).context("stop the program"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the ids of the threads of process `pid`. The main thread is first.
    pub(crate) fn threads(&self, pid: Pid) -> Vec<Pid> {
        let threads = self.of_process(pid).map(|it| it.id.tid);
        let others = threads.filter(|tid| *tid != pid);
        std::iter::once(pid).chain(others).collect()
    }

    /// Resumes a stopped thread, and delivers `signal` unless it is zero.
    pub(crate) fn resume(&self, tid: Pid, signal: i32) -> Result<()> {
        let is_watched = |it: &Task| it.is_watched() || self.stat_files.contains_key(&it.id.pid);
        let stops = self.loading.is_some() || self.by_id.get(&tid).is_some_and(is_watched);
        ptrace::resume(tid, signal, stops).context("resume the program")
    }

    /// Like [`resume`](Self::resume), for a thread that has stopped in signal delivery.
    pub(super) fn resume_interrupted(&mut self, tid: Pid, signal: i32) -> Result<()> {
        let task = self.get(tid);
        if task.is_suspended {
            // The thread reports its group stop again before it executes an instruction.
            ptrace::interrupt(tid).context("suspend the program")?;
        } else if let Some(transfer) = Transfer::resume(task.id)? {
            // Without a tracer, only a signal with a handler would have ended the transfer.
            match signal != 0 && procfs::status(tid)?.sigcgt >> (signal - 1) & 1 == 1 {
                true => transfer.end(task.id, None)?,
                false => task.transfer = Some(transfer),
            }
        }
        self.resume(tid, signal)
    }

    /// Resumes the held threads if all pages are loaded.
    pub(super) fn release_held(&mut self) -> Result<()> {
        if self.loading.take_if(|it| it.is_complete()).is_some() {
            for (tid, signal) in std::mem::take(&mut self.held) {
                ignore_gone(match signal {
                    0 => self.resume(tid, 0),
                    _ => self.resume_interrupted(tid, signal),
                })?;
            }
        }
        Ok(())
    }

    /// Adds a new thread or process, whose first event may come much later.
    pub(super) fn on_spawned(&mut self, parent: Pid, child: Pid) {
        let inherited = self.get(parent).obstacle.clone();
        let child = self.get(child);
        child.obstacle = child.obstacle.take().or(inherited);
    }

    /// Makes thread `caller`, which has executed a program, the only thread of process `pid`.
    pub(super) fn on_executed(&mut self, pid: Pid, caller: Pid) {
        let obstacle = self.get(caller).obstacle.take();
        self.by_id
            .retain(|tid, it| it.id.pid != pid && *tid != caller);
        let task = Task {
            id: Tracee::main(pid),
            obstacle,
            ..Task::default()
        };
        self.by_id.insert(pid, task);
    }

    pub(super) fn check_loaded(&self) -> Result<()> {
        let loading = self.loading.as_ref();
        loading.map_or(Ok(()), |_| unsupported("is still being restored"))
    }

    /// Fails if a thread prevents a checkpoint of process `pid`.
    pub(super) fn check(&self, pid: Pid) -> Result<()> {
        let obstacle = self.of_process(pid).find_map(|it| it.obstacle.as_ref());
        obstacle.map_or(Ok(()), unsupported)
    }

    /// Fails if the paused process `pid` is between running and being stopped by a signal. The
    /// stub's SIGSTOP would interfere with that transition.
    pub(super) fn check_job_control(&self, pid: Pid) -> Result<()> {
        let status = procfs::status(pid)?;
        let threads = self.of_process(pid);
        let [stop, resume] = [libc::SIGSTOP, libc::SIGCONT].map(|it| 1 << (it - 1));
        let is_changing = match threads.filter(|it| it.is_suspended).count() as u64 {
            0 => status.shdpnd & !status.sigblk & (stop | resume) != 0,
            count => count < status.threads || status.shdpnd & resume != 0,
        };
        match is_changing {
            true => unsupported("is being stopped or continued by a signal"),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn an_obstacle_is_inherited_and_survives_execve() {
        // No real thread has such a large id.
        let [parent, pid, child] = [1, 2, 3].map(|it| (1 << 30) + it);
        let mut tasks = Tasks::default();
        for tid in [parent, pid, child] {
            tasks.get(tid).id.pid = pid;
        }
        assert_eq!(tasks.threads(pid), [pid, parent, child]);
        assert!(tasks.check(pid).is_ok());
        tasks.get(parent).obstacle = Some("has a filter".to_owned());
        tasks.on_spawned(parent, child);
        tasks.on_executed(pid, child);
        assert_eq!(tasks.threads(pid), [pid]);
        assert!(matches!(tasks.check(pid), Err(Error::Unsupported(it)) if it == "has a filter"));
    }
}
