//! The traced threads of the program and of its descendants.
//!
//! A stopped thread is *paused* for a checkpoint or a restore, *suspended* by a signal such as
//! SIGSTOP, or *held* until a restore has loaded all pages.
//!
//! An *obstacle* is state that cannot be restored, and that therefore prevents checkpoints.
//! Messages such as "T2" name the invariants that the `task` module lists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::processes::Processes;
use super::short_transfer::Transfer;
use super::task::Task;
use super::{Tracee, Writers, ignore_gone};
use crate::error::{Context as _, Result, unsupported};
use crate::memory::LazyMemory;
use crate::procfs;
use crate::sys::{self, Pid, ptrace, signal_bit};

/// The `signal` argument that resumes a thread without delivering a signal.
pub(super) const NO_SIGNAL: i32 = 0;
/// Interval between two checks of whether a suspended thread has stopped again. `waitpid` could
/// block forever, because it reports a killed main thread only after the other threads.
const GROUP_STOP_POLL: Duration = Duration::from_micros(50);

/// A stopped thread that waits until all pages are loaded.
#[derive(Debug)]
struct HeldThread {
    tid: Pid,
    /// The signal to deliver, or [`NO_SIGNAL`] if the thread has stopped at a system call.
    signal: i32,
}

/// All traced threads.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    /// Only the methods of this type may add or remove entries.
    pub(crate) by_id: BTreeMap<Pid, Task>,
    /// The process id and the thread id of each entry in `by_id`.
    by_process: BTreeSet<(Pid, Pid)>,
    /// Set until all pages of a restored job are loaded.
    pub(crate) loading: Option<Arc<LazyMemory>>,
    held: Vec<HeldThread>,
    /// The process that has most recently created a thread.
    last_creator: Pid,
    /// The processes that may have a [`stat` file](super::proc_stat) open, with its descriptor.
    pub(super) stat_files: BTreeMap<Pid, i32>,
}

impl Tasks {
    /// Returns the state of thread `tid`, and registers the thread first if it is unknown. The
    /// first event of a new thread can precede its creator's report.
    pub(crate) fn get(&mut self, tid: Pid) -> &mut Task {
        self.by_id.entry(tid).or_insert_with(|| {
            let pid = process_of(tid, self.last_creator);
            if pid != tid {
                self.last_creator = pid;
            } else if !self.stat_files.is_empty()
                && let Some((_, parent)) = procfs::process_and_parent(pid)
                && let Some(&inherited) = self.stat_files.get(&parent)
            {
                // A child inherits its parent's open `/proc/PID/stat` file, whose reads need
                // correcting.
                self.stat_files.insert(pid, inherited);
            }
            self.by_process.insert((pid, tid));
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
        let ids = self.by_process.range((pid, Pid::MIN)..=(pid, Pid::MAX));
        ids.map(|(_, tid)| &self.by_id[tid])
    }

    fn insert(&mut self, task: Task) {
        self.remove(task.id.tid);
        self.by_process.insert((task.id.pid, task.id.tid));
        self.by_id.insert(task.id.tid, task);
    }

    /// Forgets thread `tid`, and returns its state.
    pub(super) fn remove(&mut self, tid: Pid) -> Option<Task> {
        let task = self.by_id.remove(&tid)?;
        self.by_process.remove(&(task.id.pid, tid));
        // After an `execve`, another thread may have this id.
        self.held.retain(|held| held.tid != tid);
        Some(task)
    }

    /// Forgets all threads.
    pub(crate) fn clear(&mut self) {
        self.by_id.clear();
        self.by_process.clear();
    }

    /// Asks thread `tid` to stop, with `PTRACE_INTERRUPT`. The stop arrives later, as an event.
    /// Does nothing if the thread has ended, or belongs to the child of a `vfork`.
    pub(super) fn interrupt(&mut self, processes: &mut Processes, tid: Pid) -> Result<()> {
        let Some(task) = self.by_id.get_mut(&tid) else {
            return Ok(());
        };
        // The child of a `vfork` must keep running, because its parent cannot stop until the child
        // has executed a program or exited.
        if processes.get(task.id.pid).vfork_child_since.is_some() {
            return Ok(());
        }
        // Any other stop cancels the request, so remember it for the tracer to repeat.
        task.has_pending_interrupt = true;
        ignore_gone(ptrace::interrupt(tid).context("stop the program"))
    }

    /// Asks all threads that are not paused to stop.
    pub(super) fn interrupt_running(&mut self, processes: &mut Processes) -> Result<()> {
        let running = self.iter().filter(|task| !task.is_paused);
        for tid in Vec::from_iter(running.map(|task| task.id.tid)) {
            self.interrupt(processes, tid)?;
        }
        Ok(())
    }

    /// Returns how many threads could write to the job's standard streams.
    pub(super) fn writers(&self) -> Writers {
        match self.by_id.len() {
            1 => Writers::One,
            _ => Writers::Several,
        }
    }

    /// Returns the ids of the threads of process `pid`. The main thread is first.
    pub(crate) fn threads(&self, pid: Pid) -> Vec<Pid> {
        let threads = self.of_process(pid).map(|it| it.id.tid);
        let others = threads.filter(|tid| *tid != pid);
        std::iter::once(pid).chain(others).collect()
    }

    /// Notes that `tracee` is calling `exit(2)`. Returns whether its process has a further thread
    /// that is neither the main thread nor exiting. `/proc` would also count those that are.
    pub(super) fn on_exit_call(&mut self, tracee: Tracee) -> bool {
        self.get(tracee.tid).is_exiting = true;
        let mut threads = self.of_process(tracee.pid);
        threads.any(|task| task.id.tid != tracee.pid && !task.is_exiting)
    }

    /// Resumes a stopped thread, and delivers `signal` unless it is zero. The thread stops again at
    /// its next system call if the tracer watches its calls, or if a restore is loading pages.
    pub(crate) fn resume(&self, tid: Pid, signal: i32) -> Result<()> {
        let is_watched =
            |it: &Task| it.needs_syscall_stops() || self.stat_files.contains_key(&it.id.pid);
        let resumed = if self.loading.is_some() || self.by_id.get(&tid).is_some_and(is_watched) {
            ptrace::resume_to_syscall(tid, signal)
        } else {
            ptrace::resume(tid, signal)
        };
        resumed.context("resume the program")
    }

    /// Resumes a thread that an interrupt or a signal has stopped, and delivers `signal` unless it
    /// is zero.
    ///
    /// Unlike [`resume`](Self::resume), this hides the effects of the stop: a suspended thread
    /// stays suspended, and a read or write that was cut short (a *transfer*) continues.
    pub(super) fn resume_interrupted(&mut self, tid: Pid, signal: i32) -> Result<()> {
        let task = self.get(tid);
        if task.is_suspended {
            // This makes the thread report its group stop again before it executes an instruction.
            ptrace::interrupt(tid).context("suspend the program")?;
        } else {
            continue_short_transfer(task, signal)?;
        }
        self.resume(tid, signal)
    }

    /// Resumes the threads that are paused for a checkpoint or a restore. If `pid` is given, the
    /// threads of that process stay paused.
    pub(crate) fn resume_paused_except(&mut self, pid: Option<Pid>) -> Result<()> {
        let paused = self
            .iter()
            .filter(|task| task.is_paused && Some(task.id.pid) != pid);
        let (suspended, others): (Vec<_>, Vec<_>) = paused.partition(|task| task.is_suspended);
        let ids = |tasks: Vec<&Task>| Vec::from_iter(tasks.iter().map(|task| task.id.tid));
        let (suspended, others) = (ids(suspended), ids(others));

        // A suspended thread is runnable until it has entered its group stop again. No other
        // process of the job may find that state in `/proc`.
        self.resume_paused(&suspended)?;
        for tid in suspended {
            while procfs::stat(tid).is_ok_and(|stat| stat.state == 'R') {
                std::thread::sleep(GROUP_STOP_POLL);
            }
        }
        self.resume_paused(&others)
    }

    fn resume_paused(&mut self, threads: &[Pid]) -> Result<()> {
        for &tid in threads {
            self.get(tid).is_paused = false;
            // A thread may have been killed while paused.
            ignore_gone(self.resume_interrupted(tid, NO_SIGNAL))?;
        }
        Ok(())
    }

    /// Leaves a thread stopped until all pages are loaded. It then receives `signal`, unless that
    /// is zero.
    pub(super) fn hold(&mut self, tid: Pid, signal: i32) {
        assert!(
            self.loading.is_some(),
            "T3: nothing would release thread {tid}"
        );
        self.held.push(HeldThread { tid, signal });
    }

    /// Resumes the *held* threads once a restore has loaded all pages. Those threads have stayed
    /// stopped because their system call or signal could have touched a missing page.
    pub(super) fn resume_held_if_loaded(&mut self) -> Result<()> {
        let has_just_completed = self
            .loading
            .take_if(|memory| memory.is_complete())
            .is_some();
        if !has_just_completed {
            return Ok(());
        }
        for HeldThread { tid, signal } in std::mem::take(&mut self.held) {
            ignore_gone(match signal {
                // Without a signal, the thread was held at the entry of a system call.
                NO_SIGNAL => self.resume(tid, NO_SIGNAL),
                _ => self.resume_interrupted(tid, signal),
            })?;
        }
        Ok(())
    }

    /// Asserts that the threads are ready for a checkpoint: all are paused, none is held for pages
    /// that a restore has yet to load, and none has the tracer's registers for continuing a short
    /// read or write (a *transfer*).
    pub(super) fn assert_paused(&self) {
        assert!(
            self.held.is_empty(),
            "T4: threads are held: {:?}",
            self.held
        );
        for task in self.iter() {
            assert!(task.is_paused, "T4: {:?} is not paused", task.id);
            assert!(
                task.short_transfer.is_none(),
                "T2: {:?} has a transfer",
                task.id
            );
        }
    }

    /// Adds a new thread or process, whose first event may come much later.
    pub(super) fn on_spawned(&mut self, parent: Pid, child: Pid) {
        let inherited = self.get(parent).obstacle.clone();
        let child = self.get(child);
        if child.obstacle.is_none() {
            child.obstacle = inherited;
        }
    }

    /// Updates the thread table after thread `caller` has completed `execve` in process `pid`. The
    /// kernel has ended all other threads, and has given the caller the id `pid`.
    pub(super) fn on_executed(&mut self, pid: Pid, caller: Pid) {
        // Of the caller's state, only an obstacle to checkpoints survives, such as a seccomp
        // filter.
        let obstacle = self.get(caller).obstacle.take();
        // Remove all threads of the process. Remove the caller's id too: `/proc` no longer has it,
        // so if `get` has only just registered the caller, the record has the wrong process id.
        for tid in self.threads(pid).into_iter().chain([caller]) {
            self.remove(tid);
        }
        let task = Task {
            id: Tracee::main(pid),
            obstacle,
            ..Task::default()
        };
        self.insert(task);
    }

    /// Fails while a restore is still loading pages.
    pub(super) fn check_loaded(&self) -> Result<()> {
        if self.loading.is_some() {
            return unsupported("is still being restored");
        }
        Ok(())
    }

    /// Fails with `Error::Unsupported`, naming the thread, if any thread is still running.
    pub(super) fn check_all_paused(&self) -> Result<()> {
        let Some(running) = self.iter().find(|task| !task.is_paused) else {
            return Ok(());
        };
        let name = procfs::name(running.id.tid);
        unsupported(format!("has a thread ({name}) that does not stop"))
    }

    /// Fails if a signal such as SIGSTOP has suspended process `pid`, which prevents the
    /// [distribution](crate::distributed) of its threads over other hosts.
    pub(crate) fn check_not_suspended(&self, pid: Pid) -> Result<()> {
        if self.of_process(pid).any(|task| task.is_suspended) {
            return unsupported("is stopped by a signal");
        }
        Ok(())
    }

    /// Fails if a thread prevents a checkpoint of process `pid`.
    pub(super) fn check_obstacles(&self, pid: Pid) -> Result<()> {
        match self.of_process(pid).find_map(|it| it.obstacle.as_ref()) {
            Some(obstacle) => unsupported(obstacle),
            None => Ok(()),
        }
    }

    /// Fails with `Error::Unsupported` if the paused process `pid` is in the middle of being
    /// suspended by SIGSTOP or continued by SIGCONT. A checkpoint makes the process run injected
    /// code, which reports its end by sending itself a SIGSTOP. That would interfere with the
    /// transition, because each of these signals discards a pending one of the other kind.
    pub(super) fn check_job_control(&self, pid: Pid) -> Result<()> {
        let status = procfs::status(pid)?;
        let suspended_threads = self.of_process(pid).filter(|it| it.is_suspended).count() as u64;
        let sigstop = signal_bit(libc::SIGSTOP);
        let sigcont = signal_bit(libc::SIGCONT);
        // `shdpnd` has the signals that are pending for the whole process.
        let is_changing = if suspended_threads == 0 {
            let deliverable = status.shdpnd & !status.sigblk;
            deliverable & (sigstop | sigcont) != 0
        } else {
            let is_partly_suspended = suspended_threads < status.threads;
            let is_about_to_continue = status.shdpnd & sigcont != 0;
            is_partly_suspended || is_about_to_continue
        };
        if is_changing {
            return unsupported("is being stopped or continued by a signal");
        }
        Ok(())
    }
}

/// Returns the id of the process of thread `tid`, which is `likely_pid` in most cases unless the
/// thread is a main thread. A thread that has died already is taken for a process.
fn process_of(tid: Pid, likely_pid: Pid) -> Pid {
    let mut candidates = [tid, likely_pid].into_iter();
    if let Some(pid) = candidates.find(|pid| sys::is_thread_of(*pid, tid)) {
        return pid;
    }
    procfs::process_and_parent(tid).map_or(tid, |(pid, _)| pid)
}

/// If a stop has cut a read or write of `task` short, sets the thread up to transfer the rest. The
/// short count stands if the thread is about to run a handler for `signal`, as without a tracer.
fn continue_short_transfer(task: &mut Task, signal: i32) -> Result<()> {
    let Some(transfer) = Transfer::set_up_continuation(task.id)? else {
        return Ok(());
    };
    let tid = task.id.tid;
    let has_handler = signal != NO_SIGNAL && procfs::status(tid)?.sigcgt & signal_bit(signal) != 0;
    if has_handler {
        return transfer.cancel(task.id);
    }
    let previous = task.short_transfer.replace(transfer);
    assert!(previous.is_none(), "T2: thread {tid} has two transfers");
    Ok(())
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
            let id = Tracee { tid, pid };
            tasks.insert(Task {
                id,
                ..Task::default()
            });
        }
        assert_eq!(tasks.threads(pid), [pid, parent, child]);
        assert!(tasks.check_obstacles(pid).is_ok());
        tasks.get(parent).obstacle = Some("has a filter".to_owned());
        tasks.on_spawned(parent, child);
        tasks.on_executed(pid, child);
        assert_eq!(tasks.threads(pid), [pid]);
        let checked = tasks.check_obstacles(pid);
        assert!(matches!(checked, Err(Error::Unsupported(it)) if it == "has a filter"));
    }
}
