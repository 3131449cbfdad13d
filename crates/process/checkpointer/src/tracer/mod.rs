//! Follows the threads and processes of a job with `ptrace(2)`.
//!
//! [`ProcessTree`] holds the state of a job. The [`event_loop`] receives each stop of a thread and
//! passes it to [`stops`]. A stop at a system call continues in [`dispatch`], which treats the call
//! as the [table of system calls](crate::arch::syscall_table) defines. [`task`] has the states
//! of a thread and their invariants.
//!
//! Only the modules that coordinate the whole job have methods of [`ProcessTree`]: [`launch`],
//! [`event_loop`], [`stops`], [`dispatch`], [`pause`] and [`distribution`]. Every other module gets
//! just the state that it uses.

mod accept;
mod allocations;
mod confinement;
mod cpu_masking;
mod dispatch;
mod distribution;
mod ending;
mod event_loop;
mod events;
pub(crate) mod fast_path;
mod file_calls;
mod file_rights;
mod fork_with_id;
mod host;
mod identity;
mod initial_stack;
mod inject;
mod interrupted_calls;
mod io_threads;
pub(crate) mod kernel_state;
mod launch;
pub(crate) mod missing_pages;
mod observed_calls;
mod old_kernels;
mod orphaned_groups;
mod outside_commands;
mod pause;
mod polling;
mod proc_stat;
mod process;
mod processes;
mod relayed_streams;
mod reserved;
mod resources;
mod script_copy;
mod seccomp;
pub(crate) mod short_transfer;
pub(crate) mod srun;
mod stops;
pub(crate) mod syscall_policy;
mod task;
mod tasks;
mod termination_signals;
mod tracee;
pub(crate) mod translation;
mod vdso_exit;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::container::Containers;
use crate::distributed::{Home, Unloaded};
use crate::error::{Error, Result, unsupported};
use crate::files::{FileCalls, Files};
use crate::image::MappingFlags;
use crate::memory::{CodeFiles, PageIndex, SnapshotForks};
use crate::procfs;
use crate::sys::namespaces::Namespaces;
use crate::sys::{self, Pid};
pub use allocations::{Allocations, Origin};
use confinement::Confinement;
use cpu_masking::CpuMask;
use ending::Ending;
pub use ending::Orphans;
pub(crate) use events::Events;
use fast_path::{HotSites, Patcher};
use file_calls::ChangeLogger;
pub(crate) use file_rights::FileRights;
pub(crate) use fork_with_id::{fork_with_id, fork_with_nested_id};
pub use host::{Host, Library, Writers};
pub(crate) use identity::Identity;
pub(crate) use initial_stack::InitialStack;
pub(crate) use inject::Batch;
pub(crate) use interrupted_calls::TimedWait;
pub(crate) use kernel_state::Observed;
pub use launch::Launch;
pub(crate) use launch::{FIRST_PID, Skeleton, Start, install_filter, set_limits, start_idle};
pub(crate) use old_kernels::{HAS_KCMP, HAS_PIDFD_GETFD, is_in_epoll, is_same_description};
use polling::{SPIN, TIME_SLICE};
use proc_stat::StartTimes;
pub(crate) use process::{Executable, Process, Target};
use processes::Processes;
pub(crate) use relayed_streams::RelayedStreams;
pub(crate) use reserved::{GRANTS, HANDLER, OUTPUT, OVERFLOW, RESERVED, VDSO};
pub use resources::Resources;
pub(crate) use tasks::Tasks;
pub(crate) use termination_signals::StopSignals;
pub(crate) use tracee::Tracee;
pub(crate) use vdso_exit::Backoff;

/// How the program has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    /// The program has exited with this code.
    Code(i32),
    /// The program has crashed or has terminated itself with this signal.
    Signal(i32),
    /// The kernel or an unrelated process has terminated one of the processes with this signal.
    Killed(i32),
}

/// A running program with its descendants. All methods must be called on the companion's main
/// thread.
#[derive(Debug)]
pub struct ProcessTree {
    /// The first process, whose exit status is that of the job.
    first_pid: Pid,
    pub(crate) processes: Processes,
    hot_sites: HotSites,
    pub(crate) stopped_groups: orphaned_groups::StoppedGroups,
    pub(crate) start_times: StartTimes,
    /// The nanoseconds by which the job's monotonic clock is ahead of the companion's.
    monotonic_shift: i64,
    /// The processes at the latest pause.
    paused_processes: Vec<Pid>,
    /// See [`Launch::is_profiling`].
    is_profiling: bool,
    /// Whether the last capture has failed.
    pub(crate) was_refused: bool,
    pub(crate) code: CodeFiles,
    /// The addresses in the checkpoint that the job was restored from, until a tracker takes them.
    pub(crate) restored: PageIndex,
    pub(crate) snapshot_forks: SnapshotForks,
    /// The allocations of the first process, if it is [profiled](Launch::is_profiling).
    pub(crate) allocations: Allocations,
    pub(crate) namespaces: Namespaces,
    pub(crate) events: Events,
    pub(crate) tasks: Tasks,
    pub(crate) files: Files,
    pub(crate) file_calls: FileCalls,
    io_threads: io_threads::IoThreads,
    /// See [`Launch::is_distributed`].
    pub(crate) may_distribute: bool,
    streams: RelayedStreams,
    /// Set if the threads may run on other hosts.
    pub(crate) home: Option<Box<Home>>,
    pub(crate) unloaded: Option<Unloaded>,
    pub(crate) stop_signals: StopSignals,
    pub(crate) ending: Ending,
    pub(crate) identity: Identity,
    pub(crate) containers: Containers,
    /// See [`Launch::cpu_level`].
    cpu_mask: Option<CpuMask>,
}

impl ProcessTree {
    /// Returns a warning for each connection, lock or request that the restore could not preserve.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let locks = crate::files::warn_of_held_lock_files(&self.ids());
        let sockets = self.file_calls.sockets.warnings.iter().cloned();
        sockets
            .chain(locks)
            .chain(outside_commands::warn_of_unfinished_request(
                &self.processes,
            ))
    }

    /// Returns whether the job is [over](Ending::final_exit).
    pub(crate) fn has_ended(&self) -> bool {
        self.ending.final_exit(&self.tasks).is_some()
    }

    /// Passes a `signal` from outside the job to the program. It is dropped if the program has just
    /// received it directly. If it would end the program, this process's group gets SIGTERM
    /// instead.
    pub fn forward_signal(&self, signal: i32) {
        // After the program's exit, its id may belong to an unrelated process.
        if self.ending.exit.is_none() {
            sys::outside_signals::forward(self.first_pid, signal);
        }
    }

    /// Returns when a process of the job has last handled a signal from outside.
    #[must_use]
    pub fn last_outside_signal(&self) -> Option<std::time::Instant> {
        sys::outside_signals::latest_delivery()
    }

    /// Leaves the System V objects of a finished job on the host, as after a native run.
    pub fn keep_ipc_objects(&self) -> Result<()> {
        crate::image::system_v::ownership::release_all()
    }

    /// Returns the program's changes to files.
    pub fn files(&mut self) -> &mut Files {
        &mut self.files
    }

    /// Looks for the lock files that the program has released since the last call. They affect
    /// [`Recorder::has_published_changes`](plurix_undo::Recorder::has_published_changes).
    pub fn poll_lock_files(&mut self) {
        let processes = self.ids();
        let recorder = &self.files.recorder;
        self.file_calls.lock_files.poll(&processes, recorder);
    }

    /// Returns the program's process id, as the companion sees it.
    #[must_use]
    pub fn id(&self) -> i32 {
        self.first_pid
    }

    /// Returns the ids of all running processes, as the companion sees them.
    #[must_use]
    pub fn ids(&self) -> Vec<i32> {
        self.processes.ids()
    }

    /// Returns the state of the first process, which must be running.
    pub(crate) fn first(&mut self) -> &mut Process {
        self.processes.get(self.first_pid)
    }

    /// Looks for a stop signal that causes no event, because the program blocks it. Call this
    /// periodically.
    pub fn poll_blocked_signals(&mut self) {
        self.stop_signals.poll_blocked();
    }

    /// Shortens the next [capture](crate::Image::capture) with `flags` that have just been read.
    /// They are used only if the program has set nothing but performance hints, which may be out of
    /// date.
    pub fn set_mapping_flags(&mut self, pid: i32, flags: MappingFlags) {
        if let Some(process) = self.processes.by_id.get_mut(&pid) {
            process.mapping_flags = Some(flags);
        }
    }

    /// Calls `action` for each process of the job, and returns the results by process id. Stops at
    /// the first error.
    ///
    /// The user sees `Error::Unsupported(reason)` as "the program {reason}". If the error concerns
    /// a descendant of the program, the reason is therefore reworded to name that process.
    pub(crate) fn for_each<T>(
        &mut self,
        mut action: impl FnMut(&mut Target<'_>) -> Result<T>,
    ) -> Result<BTreeMap<Pid, T>> {
        let mut results = BTreeMap::new();
        for pid in self.ids() {
            match action(&mut self.target(pid)) {
                Err(Error::Unsupported(reason)) if pid != self.first_pid => {
                    let name = procfs::name(pid);
                    return unsupported(format!("has a process ({name}, id {pid}) that {reason}"));
                }
                result => results.insert(pid, result?),
            };
        }
        Ok(results)
    }

    /// Borrows the state of process `pid` together with the job-wide state that capturing or
    /// restoring a process needs.
    pub(crate) fn target(&mut self, pid: Pid) -> Target<'_> {
        Target {
            pid,
            state: self.processes.get(pid),
            code: &mut self.code,
            containers: &self.containers,
            tasks: &mut self.tasks,
            events: &mut self.events,
            files: &mut self.files,
            file_calls: &mut self.file_calls,
            streams: self.streams,
            is_unprivileged: self.namespaces.is_unprivileged,
            monotonic_shift: self.monotonic_shift,
        }
    }

    /// Borrows the state that patching a call site needs.
    fn patcher(&mut self) -> Patcher<'_> {
        Patcher {
            hot_sites: &mut self.hot_sites,
            tasks: &mut self.tasks,
            processes: &mut self.processes,
            events: &mut self.events,
            io_threads: &self.io_threads,
            recorder: &self.files.recorder,
            streams: &self.streams,
        }
    }

    /// Borrows the state that logging a change to a file needs.
    fn change_logger(&mut self) -> ChangeLogger<'_> {
        ChangeLogger {
            files: &mut self.files,
            file_calls: &mut self.file_calls,
            io_threads: &mut self.io_threads,
            tasks: &mut self.tasks,
            events: &mut self.events,
            snapshot_forks: &mut self.snapshot_forks,
            streams: &self.streams,
            is_in_user_namespace: self.namespaces.is_unprivileged,
        }
    }

    /// Borrows the state that following the setup of a container needs.
    fn confinement(&mut self) -> Confinement<'_> {
        Confinement {
            containers: &mut self.containers,
            tasks: &mut self.tasks,
            processes: &mut self.processes,
            events: &mut self.events,
            recorder: &self.files.recorder,
            may_distribute: self.may_distribute,
        }
    }
}

/// Ignores the death of a thread, which is reported by a later event.
pub(crate) fn ignore_gone(result: Result<()>) -> Result<()> {
    match result {
        Err(Error::Gone) => Ok(()),
        result => result,
    }
}
