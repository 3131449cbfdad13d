//! The ids and relations of a job's processes, and those that are stopped or have exited.

mod plan;

use std::collections::BTreeMap;
use std::fs;

use libc::*;
use serde::{Deserialize, Serialize};

use super::Terminals;
use crate::arch::stub;
use crate::error::{Context as _, Error, Result, unsupported};
use crate::procfs;
use crate::sys::abi::{SignalInfo, Time};
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid};
use crate::tracer::translation::{Permutation, on_restored, restored};
use crate::tracer::{Batch, Events, ProcessTree, RESERVED, Tracee};
use plan::{Action, INIT, Member};

const NAMESPACES: [&str; 6] = ["user", "ipc", "pid", "mnt", "net", "uts"];
const ACTION: &str = "restore the program's process tree";

/// All processes of a job.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Tree {
    /// The job's first process, which may have exited.
    pub(super) root: Pid,
    /// The id of the companion. In the other fields, it is [`INIT`].
    companion: Pid,
    actions: Vec<(Pid, Action)>,
    nodes: BTreeMap<Pid, Node>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Node {
    parent: Pid,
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

impl Tree {
    /// Describes the processes of a paused job.
    pub(super) fn capture(job: &mut ProcessTree) -> Result<Self> {
        let (mut members, mut nodes) = (BTreeMap::new(), BTreeMap::new());
        let own_namespaces = namespaces(rustix::thread::gettid().as_raw_nonzero().get());
        let own = procfs::stat(std::process::id() as Pid)?;
        for pid in procfs::processes() {
            let stat = procfs::stat(pid)?;
            let is_top = stat.ppid == own.pid;
            let parent = if is_top { INIT } else { stat.ppid };
            let (group, session) = (stat.pgrp, stat.session);
            let state = match job.processes.by_id.get(&pid) {
                // The companion and its own children are in its session, or in one outside.
                None if [0, own.session].contains(&session)
                    || (parent == INIT && stat.state == 'Z') =>
                {
                    continue;
                }
                None if stat.state == 'Z' => State::Zombie {
                    status: stat.exit_code.unwrap_or(0),
                    name: stat.comm,
                },
                None => return unsupported(format!("has an untraced process ({})", stat.comm)),
                Some(_) if namespaces(pid) != own_namespaces => {
                    return unsupported(format!("has started {} in another namespace", stat.comm));
                }
                // No process of the job would continue one that was stopped from outside.
                Some(it) if job.tasks.get(pid).is_suspended && !it.is_stopped_externally => {
                    let unreported = wait(&mut job.events, stat.ppid, pid, WSTOPPED | WNOWAIT)?;
                    State::Stopped { unreported }
                }
                Some(_) => State::Running,
            };
            let member = Member {
                parent,
                group,
                session,
            };
            let node = Node {
                parent,
                exit_signal: stat.exit_signal.unwrap_or(SIGCHLD),
                start_time: job.start_times.get(pid, stat.starttime),
                state,
            };
            members.insert(pid, member);
            nodes.insert(pid, node);
        }
        let root = job.id();
        match plan::plan(root, &members) {
            Some(actions) => Ok(Self {
                root,
                companion: own.pid,
                actions,
                nodes,
            }),
            None => unsupported("has sessions or process groups that cannot be constructed again"),
        }
    }

    /// Creates all processes as stopped copies of the job's only process.
    pub(super) fn restore(
        &self,
        job: &mut ProcessTree,
        terminals: &Terminals,
        ids: &Permutation,
    ) -> Result<()> {
        let own = std::process::id() as Pid;
        let real = |saved| if saved == INIT { own } else { restored(saved) };
        on_restored(self.root, job.id());
        if !sys::namespaces::is_isolated() {
            on_restored(self.companion, own);
        }
        terminals.acquire(&mut job.events, self.root)?;
        for &(saved, action) in &self.actions {
            self.perform(&mut job.events, restored(saved), action, ids)?;
            if let Action::StartSession = action {
                terminals.acquire(&mut job.events, saved)?;
            }
        }
        terminals.restore_job_control(&mut job.events)?;
        let nodes =
            BTreeMap::from_iter(self.nodes.iter().map(|(saved, it)| (restored(*saved), it)));
        for (&pid, node) in &nodes {
            job.start_times.restore(pid, node.start_time)?;
            if let State::Zombie { status, name } = &node.state {
                terminate(&mut job.events, pid, *status, name)?;
            } else {
                job.processes.on_forked(restored(self.root), pid);
                job.processes.get(pid).parent = real(node.parent);
            }
        }
        job.processes.by_id.retain(|pid, _| nodes.contains_key(pid));
        job.tasks.by_id.clear();
        // This follows all exits, which can make the kernel continue an orphaned process group.
        for (&pid, node) in &nodes {
            if let State::Stopped { unreported } = node.state {
                stop(&mut job.events, pid, unreported)?;
                job.tasks.get(pid).is_suspended = true;
                if unreported.is_none() {
                    wait(&mut job.events, real(node.parent), pid, WSTOPPED)?;
                }
            }
        }
        (job.processes.ids().into_iter()).try_for_each(|it| discard_signals(&mut job.events, it))
    }

    fn perform(
        &self,
        events: &mut Events,
        pid: Pid,
        action: Action,
        ids: &Permutation,
    ) -> Result<()> {
        let mut batch = Batch::default();
        match action {
            Action::Fork(child) => {
                let signal = self.nodes.get(&child).map_or(SIGCHLD, |it| it.exit_signal);
                on_restored(child, events.create(pid, signal, ids.visible(child))?);
                return Ok(());
            }
            Action::Exit(INIT) => return terminate(events, pid, 0, ""),
            Action::Exit(parent) => {
                terminate(events, pid, 0, "")?;
                return wait(events, restored(parent), pid, WEXITED).map(drop);
            }
            Action::StartSession => batch.call(ACTION, SYS_setsid, &[]),
            Action::JoinGroup(group) => {
                batch.call(ACTION, SYS_setpgid, &[0, restored(group) as u64])
            }
            Action::SetSubreaper(it) => {
                let arguments = [PR_SET_CHILD_SUBREAPER as u64, it.into()];
                batch.call(ACTION, SYS_prctl, &arguments)
            }
        };
        events.run(Tracee::main(pid), &mut batch)
    }
}

fn namespaces(pid: Pid) -> impl PartialEq {
    NAMESPACES.map(|it| fs::read_link(format!("/proc/{pid}/ns/{it}")).ok())
}

/// Makes `parent` call `waitid(2)` without blocking. Returns the status of `child`, if any.
fn wait(events: &mut Events, parent: Pid, child: Pid, flags: c_int) -> Result<Option<c_int>> {
    let mut batch = Batch::default();
    let flags = (flags | WNOHANG | __WALL) as u64;
    let arguments = [P_PID.into(), child as u64, 0, flags];
    let info = batch.query::<SignalInfo>(SYS_waitid, &arguments, 2);
    if parent as u32 != std::process::id() {
        events.run(Tracee::main(parent), &mut batch)?;
    }
    let info: SignalInfo = batch.get(info);
    let [_user, status, ..] = info.rest;
    Ok((info.sender == child).then_some(status as c_int))
}

/// Makes a new process a zombie with the given `status` and `name`.
fn terminate(events: &mut Events, pid: Pid, status: c_int, name: &str) -> Result<()> {
    let mut batch = Batch::default();
    let name = batch.put(format!("{name}\0").as_bytes());
    batch.call(ACTION, SYS_prctl, &[PR_SET_NAME as u64, name]);
    // This limit prevents a core dump even if `kernel.core_pattern` is a pipe.
    let limit = batch.put(&[1_u64; 2]);
    batch.try_call(SYS_setrlimit, &[RLIMIT_CORE.into(), limit]);
    events.run(Tracee::main(pid), &mut batch)?;
    let mut registers = ptrace::registers(pid).context(ACTION)?;
    registers.jump_to_syscall(RESERVED.start + stub::CALL, SYS_exit_group);
    registers.set_argument(0, WEXITSTATUS(status) as u64);
    ptrace::set_registers(pid, registers).context(ACTION)?;
    let signal = WTERMSIG(status);
    ptrace::set_signal_mask(pid, !(1_u128 << signal >> 1) as u64).context(ACTION)?;
    ptrace::resume(pid, signal, false).context(ACTION)?;
    events.wait_for_exit(pid)
}

/// Puts a new process into a group stop. It can still make system calls for the companion.
fn stop(events: &mut Events, pid: Pid, signal: Option<c_int>) -> Result<()> {
    // Only SIGSTOP is certain to have an effect, because the process group may be orphaned.
    let own = procfs::stat(pid)?;
    let mut ancestors = std::iter::successors(Some(own.clone()), |it| procfs::stat(it.ppid).ok());
    let controller = ancestors.find(|it| it.pgrp != own.pgrp);
    let is_controlled = controller.is_some_and(|it| it.session == own.session);
    let signal = signal.filter(|_| is_controlled).unwrap_or(SIGSTOP);
    ptrace::set_signal_mask(pid, !(1 << (signal - 1))).context(ACTION)?;
    sys::kill(pid, SIGSTOP).context(ACTION)?;
    for (signal, expected) in [(0, Stop::Signal(SIGSTOP)), (signal, Stop::Suspended)] {
        ptrace::resume(pid, signal, false).context(ACTION)?;
        if events.wait_for(pid)? != expected {
            return Err(Error::Gone);
        }
    }
    Ok(())
}

/// Discards the signals that the construction of the tree has caused.
fn discard_signals(events: &mut Events, pid: Pid) -> Result<()> {
    let mut batch = Batch::default();
    for info in ptrace::pending_signals(pid, true).context(ACTION)? {
        if !sys::stop_signals::is_external(&info) {
            let set = batch.put(&(1_u64 << (info.signal - 1)));
            let timeout = batch.put(&Time::default());
            batch.try_call(SYS_rt_sigtimedwait, &[set, 0, timeout, 8]);
        }
    }
    events.run(Tracee::main(pid), &mut batch)
}
