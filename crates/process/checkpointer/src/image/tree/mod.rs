//! The ids and relations of a job's processes, and those that are stopped or have exited.
//!
//! A capture makes a [`plan`] of the calls that construct the tree, and a restore executes it.
//! [`fork_with_id()`] gives each new process its former id.
//!
//! The *companion* is the process that runs this code, traces the job and adopts its orphans. A
//! `Batch` is a list of system calls that it makes a stopped process run. A *helper* is a temporary
//! process that stands in for a parent or leader that has exited. A job is *paused* by `ptrace` for
//! a checkpoint, whereas a *suspended* process is in a job control stop.

mod pid_namespaces;
mod plan;

use std::collections::{BTreeMap, BTreeSet};

use libc::*;
use procfs_core::process::Stat;
use serde::{Deserialize, Serialize};

use super::Terminals;
use super::containers::Prepared;
use super::signals::SIGSET_BYTES;
use crate::arch::stub;
use crate::container::nested_ids;
use crate::error::{Context as _, Error, Result, unsupported};
use crate::procfs;
use crate::sys::abi::{SignalInfo, Time};
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid};
use crate::tracer::translation::{Permutation, on_restored, restored as restored_id};
use crate::tracer::{
    Batch, Events, FIRST_PID, ProcessTree, RESERVED, Tracee, fork_with_id, fork_with_nested_id,
};
use plan::{Action, INIT, Member};

const ACTION: &str = "restore the program's process tree";
const UNPLANNABLE: &str = "has sessions or process groups that cannot be constructed again";

/// All processes of a job.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hierarchy {
    /// The job's first process, which may have exited.
    pub(super) root: Pid,
    /// The id of the companion. In the other fields, it is [`INIT`].
    companion: Pid,
    /// The steps that construct the tree, each with the process that performs it.
    actions: Vec<(Pid, Action)>,
    nodes: BTreeMap<Pid, SavedProcess>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedProcess {
    parent: Pid,
    /// The id in the PID namespace of a container.
    inner_id: Option<Pid>,
    exit_signal: c_int,
    /// In clock ticks since the boot.
    start_time: u64,
    state: State,
}

#[derive(Debug, Serialize, Deserialize)]
enum State {
    Running,
    /// `unreported` is the signal, unless the parent has already waited for the stop.
    Stopped {
        unreported: Option<c_int>,
    },
    /// `status` is as for `wait(2)`.
    Zombie {
        status: c_int,
        name: String,
    },
}

impl SavedProcess {
    /// Returns the id of this process's parent in the restored job.
    fn restored_parent(&self) -> Pid {
        match self.parent {
            INIT => std::process::id() as Pid,
            saved => restored_id(saved),
        }
    }

    /// If this saved process was in a job control stop, stops its replacement `pid` too.
    fn restore_stop(&self, tree: &mut ProcessTree, pid: Pid) -> Result<()> {
        // `unreported` is the stop signal, or `None` if the parent had already waited for the stop.
        let State::Stopped { unreported } = self.state else {
            return Ok(());
        };
        stop_by_job_control(&mut tree.events, pid, unreported)?;
        tree.tasks.get(pid).is_suspended = true;
        tree.stopped_groups.on_suspended(&mut tree.processes, pid);
        if unreported.is_none() {
            // Consume the new report, so that the parent does not get it twice.
            wait_as_parent(&mut tree.events, self.restored_parent(), pid, WSTOPPED)?;
        }
        Ok(())
    }
}

impl State {
    /// Returns the id that process `pid`, which is in this state, has in a nested PID namespace.
    fn inner_id(&self, pid: Pid) -> Option<Pid> {
        match (self, nested_ids::inner_id(pid)) {
            // The namespace has ended with its first process.
            (Self::Zombie { .. }, Some(nested_ids::INIT)) => None,
            (_, id) => id,
        }
    }

    /// Returns the state of `stat`, a descendant of the `companion`, or `None` if a checkpoint
    /// omits that process. `job_namespaces` are the only namespaces that a restore can provide.
    fn capture(tree: &mut ProcessTree, stat: &Stat, companion: &Stat) -> Result<Option<Self>> {
        // All live processes of the job are traced.
        let is_traced = tree.processes.by_id.contains_key(&stat.pid);
        if is_traced {
            return Self::of_traced(tree, stat).map(Some);
        }

        // The companion starts some untraced processes for itself. They stay in its session.
        let has_parent_in_job = tree.processes.by_id.contains_key(&stat.ppid);
        let is_of_companion = stat.session == companion.session && !has_parent_in_job;
        // No process of the job can wait for an orphan, so its zombie need not be saved.
        let is_dead_orphan = recorded_parent(stat, companion) == INIT && stat.state == 'Z';
        if is_of_companion || is_dead_orphan {
            return Ok(None);
        }
        Self::of_untraced(stat).map(Some)
    }

    /// Returns whether a live process of the paused job is to be restored as running, or as stopped
    /// by job control. For a stopped one, also finds whether its parent has yet to wait for the
    /// stop.
    fn of_traced(tree: &mut ProcessTree, stat: &Stat) -> Result<Self> {
        let is_stopped = tree.tasks.get(stat.pid).is_suspended;
        // A process that was stopped from outside the job is saved as running, because no process
        // of the job would continue it after a restore.
        if !is_stopped || tree.processes.get(stat.pid).is_stopped_externally {
            return Ok(Self::Running);
        }
        // With `WNOWAIT`, the parent only peeks, so the program can still get the report.
        let unreported = wait_as_parent(&mut tree.events, stat.ppid, stat.pid, WSTOPPED | WNOWAIT)?;
        Ok(Self::Stopped { unreported })
    }

    /// Describes a process of the job that the companion does not trace. It must have exited.
    fn of_untraced(stat: &Stat) -> Result<Self> {
        if stat.state != 'Z' {
            return unsupported(format!("has an untraced process ({})", stat.comm));
        }
        Ok(Self::Zombie {
            status: stat.exit_code.unwrap_or(0),
            name: stat.comm.clone(),
        })
    }
}

impl Hierarchy {
    /// Describes the process tree of a paused job, including its zombies, and plans the calls with
    /// which a restore reconstructs its parents, process groups and sessions.
    pub(super) fn capture(tree: &mut ProcessTree) -> Result<Self> {
        let companion = procfs::stat(std::process::id() as Pid)?;
        let root = tree.id();
        let mut relations = BTreeMap::new();
        let mut processes = BTreeMap::new();
        // These are the companion's descendants.
        for pid in procfs::processes() {
            let stat = procfs::stat(pid)?;
            let Some(state) = State::capture(tree, &stat, &companion)? else {
                continue;
            };
            let parent = recorded_parent(&stat, &companion);

            // The `Member` is input for the plan, and the `SavedProcess` goes into the checkpoint.
            let Some(session) = planned_session(&stat, &companion, root) else {
                return unsupported(UNPLANNABLE);
            };
            let member = Member {
                parent,
                group: stat.pgrp,
                session,
            };
            let process = SavedProcess {
                parent,
                inner_id: state.inner_id(pid),
                exit_signal: stat.exit_signal.unwrap_or(SIGCHLD),
                // For a process that was restored earlier, this is its original start time.
                start_time: tree.start_times.get(pid, stat.starttime),
                state,
            };
            relations.insert(pid, member);
            processes.insert(pid, process);
        }

        let inner_ids = processes
            .iter()
            .filter_map(|(pid, it)| Some((*pid, it.inner_id?)));
        let Some(actions) = pid_namespaces::plan(root, &relations, &inner_ids.collect()) else {
            return unsupported(UNPLANNABLE);
        };
        Ok(Self {
            root,
            companion: companion.pid,
            actions,
            nodes: processes,
        })
    }

    /// Iterates over the ids that the construction of the tree does not need.
    pub(super) fn unused_ids(&self) -> impl Iterator<Item = Pid> + use<> {
        let mut used = BTreeSet::from([self.root]);
        for (_, action) in &self.actions {
            if let Action::Fork(child) = action {
                used.insert(*child);
            }
        }
        (FIRST_PID as Pid..).filter(move |id| !used.contains(id))
    }

    /// Iterates over the ids of the processes that are not zombies.
    pub(super) fn living(&self) -> impl Iterator<Item = Pid> {
        self.nodes
            .iter()
            .filter(|(_, process)| !matches!(process.state, State::Zombie { .. }))
            .map(|(pid, _)| *pid)
    }

    /// Rebuilds the process tree by executing the saved plan, starting from the single, empty
    /// process in `tree`. The new processes wait in a `ptrace` stop, and have their former parents,
    /// groups, sessions and controlling `terminals`. Zombies and job control stops are re-created
    /// too. `ids` gives the ids by which the job knows the processes.
    pub(super) fn restore(
        &self,
        tree: &mut ProcessTree,
        terminals: &Terminals,
        containers: &Prepared<'_>,
        ids: &Permutation,
    ) -> Result<()> {
        // `on_restored` records which new process replaces a saved id, and `restored_id` looks that
        // up.
        on_restored(self.root, tree.id());
        on_restored(self.companion, std::process::id() as Pid);

        for &(saved_pid, action) in &self.actions {
            self.perform(
                &mut tree.events,
                restored_id(saved_pid),
                action,
                containers,
                ids,
            )?;
            // A leader must get its terminal before it forks, so that its children inherit it.
            if let Action::StartSession = action {
                terminals.acquire(&mut tree.events, saved_pid)?;
            }
        }

        // Now that all groups exist, each terminal can get its foreground group.
        terminals.restore_job_control(&mut tree.events)?;
        self.restore_zombies_and_stops(tree)?;
        // The program must not see signals that these steps have caused, such as SIGCHLD.
        for pid in tree.processes.ids() {
            discard_signals(&mut tree.events, pid)?;
        }
        Ok(())
    }

    /// Brings the newly forked processes into their saved states, and registers the live ones with
    /// the companion's `tree`. Each gets its saved start time, former zombies exit with their saved
    /// status, and processes that job control had stopped are stopped again.
    fn restore_zombies_and_stops(&self, tree: &mut ProcessTree) -> Result<()> {
        let entries = self
            .nodes
            .iter()
            .map(|(pid, process)| (restored_id(*pid), process));
        let by_new_pid = BTreeMap::from_iter(entries);
        for (&pid, process) in &by_new_pid {
            tree.start_times.restore(pid, process.start_time)?;
            if let State::Zombie { status, name } = &process.state {
                make_zombie(&mut tree.events, pid, *status, name)?;
            } else {
                // Create the process's record as if the root had forked it, and then correct the
                // parent in that record.
                tree.processes.on_forked(restored_id(self.root), pid);
                tree.processes.get(pid).parent = process.restored_parent();
            }
        }

        forget_exited(tree, &by_new_pid);

        // Stop processes only after all exits. An exit can orphan a process group, and the kernel
        // would then continue its stopped members.
        for (&pid, process) in &by_new_pid {
            process.restore_stop(tree, pid)?;
        }
        Ok(())
    }

    /// Makes the new process `pid` perform one `action` of the plan that rebuilds the process tree.
    ///
    /// `action` has the ids from the checkpoint, and `restored_id` gives those of the processes
    /// that replace them. `ids` gives the id that the program saw, which a new process should get.
    fn perform(
        &self,
        events: &mut Events,
        pid: Pid,
        action: Action,
        containers: &Prepared<'_>,
        ids: &Permutation,
    ) -> Result<()> {
        match action {
            Action::Fork(saved_child) => {
                // A temporary helper process has no saved state, and gets the usual exit signal.
                let saved = self.nodes.get(&saved_child);
                let signal = saved.map_or(SIGCHLD, |it| it.exit_signal);
                let wanted_id = ids.visible(saved_child);
                let new_child = match saved.and_then(|it| it.inner_id) {
                    None => fork_with_id(events, pid, signal, wanted_id)?,
                    Some(nested_ids::INIT) => {
                        containers.fork_init(events, pid, wanted_id, signal)?
                    }
                    Some(inner_id) => {
                        fork_with_nested_id(events, pid, signal, wanted_id, inner_id)?
                    }
                };
                on_restored(saved_child, new_child);
                Ok(())
            }
            Action::Exit(INIT) => exit_and_reap(events, pid, std::process::id() as Pid),
            Action::Exit(saved_parent) => exit_and_reap(events, pid, restored_id(saved_parent)),
            Action::StartSession => run_call(events, pid, SYS_setsid, &[]),
            Action::JoinGroup(saved_group) => {
                let group = nested_ids::id_for(pid, restored_id(saved_group));
                let arguments = [0, group as u64];
                run_call(events, pid, SYS_setpgid, &arguments)
            }
            Action::SetSubreaper(is_set) => {
                let arguments = [PR_SET_CHILD_SUBREAPER as u64, is_set.into()];
                run_call(events, pid, SYS_prctl, &arguments)
            }
        }
    }
}

/// Drops the companion's records of the processes and threads that have exited while the tree was
/// rebuilt. `saved` has the processes of the checkpoint, by their new ids.
fn forget_exited(tree: &mut ProcessTree, saved: &BTreeMap<Pid, &SavedProcess>) {
    // This drops the root if the checkpoint lacks it: the root was then only a helper.
    tree.processes
        .by_id
        .retain(|pid, _| saved.contains_key(pid));
    // `tasks.get` creates the records of live threads again on demand.
    tree.tasks.clear();
}

/// Makes the temporary process `pid` exit, and its `parent` wait for it, so that no zombie remains.
pub(super) fn exit_and_reap(events: &mut Events, pid: Pid, parent: Pid) -> Result<()> {
    let (status, name) = (0, "");
    make_zombie(events, pid, status, name)?;
    wait_as_parent(events, parent, pid, WEXITED).map(drop)
}

/// Makes the stopped process `pid` run the system call `number`, which must succeed.
fn run_call(events: &mut Events, pid: Pid, number: c_long, arguments: &[u64]) -> Result<()> {
    let mut batch = Batch::default();
    batch.call(ACTION, number, arguments);
    events.run(Tracee::main(pid), &mut batch)
}

/// Returns the parent of `stat` as a checkpoint records it, which is [`INIT`] for the `companion`.
fn recorded_parent(stat: &Stat, companion: &Stat) -> Pid {
    if stat.ppid == companion.pid {
        INIT
    } else {
        stat.ppid
    }
}

/// Returns the id under which the [`plan`] knows the session of `stat`. The job starts in the
/// `companion`'s session, for which the plan uses the id of the `root`. Returns `None` for a
/// session that the root has started itself, after leaving its process group.
fn planned_session(stat: &Stat, companion: &Stat, root: Pid) -> Option<Pid> {
    match stat.session {
        session if session == companion.session => Some(root),
        session if session == root => None,
        session => Some(session),
    }
}

/// Makes the stopped process `parent` call `waitid(2)` for `child` with `flags`, without blocking.
/// Returns the reported `si_status`, or `None` if there is nothing to report.
fn wait_as_parent(
    events: &mut Events,
    parent: Pid,
    child: Pid,
    flags: c_int,
) -> Result<Option<c_int>> {
    // The companion is the parent of orphans, and cannot inject calls into itself.
    if parent as u32 == std::process::id() {
        return Ok(None);
    }

    let child = nested_ids::id_for(parent, child);
    let mut batch = Batch::default();
    let flags = (flags | WNOHANG | __WALL) as u64;
    let arguments = [P_PID.into(), child as u64, 0, flags];
    // `query` replaces argument 2, the placeholder 0, with the address of the output.
    let output = batch.query::<SignalInfo>(SYS_waitid, &arguments, 2);
    events.run(Tracee::main(parent), &mut batch)?;

    let info: SignalInfo = batch.get(output);
    // `rest` starts with `si_uid` and `si_status`. `sender` is `si_pid`, or 0 without a report.
    let [_user, status, ..] = info.rest;
    Ok((info.sender == child).then_some(status as c_int))
}

/// Makes the new, stopped process `pid` a zombie with the command `name` and the wait `status`. It
/// exits with the status's exit code, or is killed by the status's signal.
fn make_zombie(events: &mut Events, pid: Pid, status: c_int, name: &str) -> Result<()> {
    let mut batch = Batch::default();
    let name = batch.put(format!("{name}\0").as_bytes());
    batch.call(ACTION, SYS_prctl, &[PR_SET_NAME as u64, name]);
    // The signal must not cause a core dump. A limit of 1, unlike 0, prevents that even if
    // `kernel.core_pattern` is a pipe.
    let limit = batch.put(&[1_u64; 2]);
    batch.try_call(SYS_setrlimit, &[RLIMIT_CORE.into(), limit]);
    events.run(Tracee::main(pid), &mut batch)?;

    // Point the process at an `exit_group` call in the code that the companion has injected.
    let mut registers = ptrace::registers(pid).context(ACTION)?;
    registers.jump_to_syscall(RESERVED.start + stub::CALL, SYS_exit_group);
    registers.set_argument(0, WEXITSTATUS(status) as u64);
    ptrace::set_registers(pid, registers).context(ACTION)?;

    // If the status has a signal, deliver it with all others blocked, which kills the process
    // before it reaches the call. For a normal exit, `signal` is 0, and nothing is delivered.
    let signal = WTERMSIG(status);
    ptrace::set_signal_mask(pid, !signal_bit(signal)).context(ACTION)?;
    ptrace::resume(pid, signal).context(ACTION)?;
    events.wait_for_exit(pid)
}

/// Puts the new process `pid` into a job control stop. If possible, `saved_signal` causes the stop,
/// so that the parent's `wait` reports the same signal as before; the default is SIGSTOP. The
/// process can still make system calls for the restore.
fn stop_by_job_control(events: &mut Events, pid: Pid, saved_signal: Option<c_int>) -> Result<()> {
    const NO_SIGNAL: c_int = 0;
    // An orphaned process group ignores all stop signals but SIGSTOP.
    let stop_signal = if may_be_in_orphaned_group(pid)? {
        SIGSTOP
    } else {
        saved_signal.unwrap_or(SIGSTOP)
    };

    // Block all other signals, so that the process does not receive a pending one while it runs.
    ptrace::set_signal_mask(pid, !signal_bit(stop_signal)).context(ACTION)?;
    // Let `ptrace` intercept a SIGSTOP, and then deliver `stop_signal` in its place.
    sys::kill(pid, SIGSTOP).context(ACTION)?;
    resume_until(events, pid, NO_SIGNAL, Stop::Signal(SIGSTOP))?;
    resume_until(events, pid, stop_signal, Stop::Suspended)
}

/// Resumes process `pid` with `signal`, and waits for the `expected` stop. Any other event is taken
/// to mean that the process was killed.
fn resume_until(events: &mut Events, pid: Pid, signal: c_int, expected: Stop) -> Result<()> {
    ptrace::resume(pid, signal).context(ACTION)?;
    if events.wait_for(pid)? != expected {
        return Err(Error::Gone);
    }
    Ok(())
}

/// Returns whether the process group of `pid` may be orphaned. It certainly is not if the nearest
/// ancestor outside the group is in the same session.
fn may_be_in_orphaned_group(pid: Pid) -> Result<bool> {
    let stat = procfs::stat(pid)?;
    let mut ancestors = std::iter::successors(Some(stat.clone()), |it| procfs::stat(it.ppid).ok());
    let outside_group = ancestors.find(|ancestor| ancestor.pgrp != stat.pgrp);
    Ok(outside_group.is_none_or(|ancestor| ancestor.session != stat.session))
}

/// Makes the new process `pid` discard the pending signals that rebuilding the process tree has
/// caused, such as SIGCHLD, so that the program never sees them. Requests from outside the job to
/// terminate remain pending.
fn discard_signals(events: &mut Events, pid: Pid) -> Result<()> {
    let mut batch = Batch::default();
    for info in ptrace::pending_signals(pid, ptrace::Queue::Process).context(ACTION)? {
        if !sys::termination_signals::is_external(pid, &info) {
            // Waiting for the signal with a zero timeout removes it from the queue.
            let set = batch.put(&signal_bit(info.signal));
            let timeout = batch.put(&Time::default());
            batch.try_call(SYS_rt_sigtimedwait, &[set, 0, timeout, SIGSET_BYTES]);
        }
    }
    events.run(Tracee::main(pid), &mut batch)
}

/// Returns the bit of `signal` in a signal mask. Signal 0 has none.
fn signal_bit(signal: c_int) -> u64 {
    ((1_u128 << signal) >> 1) as u64
}
