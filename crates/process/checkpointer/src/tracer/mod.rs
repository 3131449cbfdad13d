//! The companion's event loop, which follows the program's threads and child processes.

mod allocations;
mod commands;
pub(crate) mod fast_path;
mod file_calls;
mod inject;
mod launch;
mod observed;
mod parking;
mod pause;
mod proc_stat;
mod process;
mod processes;
mod scripts;
mod seccomp;
mod stop_signals;
mod substitutes;
mod syscalls;
mod task;
mod tasks;
mod tracee;
mod transfer;
pub(crate) mod translation;
mod vdso_exit;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use serde::{Deserialize, Serialize};

use crate::distributed::{Home, Unloaded};
use crate::error::{Context as _, Error, Result, unsupported};
use crate::files::{FileCalls, FileId, Files};
use crate::image::MappingFlags;
use crate::memory::{CodeFiles, PageIndex, SnapshotForks};
use crate::procfs;
use crate::sys::namespaces::Namespaces;
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid};
pub use allocations::{Allocations, Origin};
pub(crate) use inject::{Batch, Events, GRANTS, HANDLER, OUTPUT, OVERFLOW, RESERVED, VDSO};
pub use launch::Launch;
pub(crate) use launch::{FIRST_PID, Skeleton, install_filter, set_limits};
pub(crate) use observed::Observed;
use proc_stat::StartTimes;
pub(crate) use process::{Executable, Process, Target};
use processes::Processes;
pub(crate) use stop_signals::StopSignals;
pub(crate) use substitutes::{HAS_KCMP, HAS_PIDFD_GETFD, is_in_epoll, is_shared};
pub(crate) use task::TimedWait;
pub(crate) use tasks::Tasks;
pub(crate) use tracee::Tracee;
pub(crate) use vdso_exit::Backoff;

/// If events follow each other within this time, the companion polls for the next one instead of
/// sleeping. Waking a sleeping core takes longer than most system calls.
const SPIN: Duration = Duration::from_micros(50);
/// If yielding takes this long, another thread needs the core. Sleeping then gets it back sooner,
/// so polling stops for [`SPIN_PAUSE`].
const TIME_SLICE: Duration = Duration::from_micros(500);
const SPIN_PAUSE: Duration = Duration::from_millis(500);
/// Time after the program's exit at which its remaining descendants are reported.
const ORPHAN_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of events between two checks of the caller's wake-up descriptor.
const EVENTS_PER_POLL: u32 = 32;

/// The storage and the surroundings of a [`ProcessTree`].
pub trait Host {
    /// Shows a warning to the user.
    fn warn(&mut self, text: String);

    /// Marks the start or the end of an operation that a file server can delay.
    fn set_waiting(&mut self, is_waiting: bool);

    /// Returns whether [`write_output`](Self::write_output) should be delayed.
    fn is_congested(&mut self) -> bool;

    /// Accepts bytes for standard output (`stream` 0) or standard error (`stream` 1).
    /// `is_alone` is set if the job has only one thread.
    fn write_output(&mut self, stream: usize, bytes: &[u8], is_alone: bool) -> Result<()>;

    /// Decides what the dynamic loader finds at `path`.
    fn library(&mut self, path: &Path) -> Result<Library>;

    /// Returns a stored script that an interpreter gets instead of the file at `path`.
    fn script(&mut self, _path: &Path) -> Result<Option<std::fs::File>> {
        Ok(None)
    }
}

/// What the dynamic loader finds at a path.
#[derive(Debug)]
pub enum Library {
    /// Whatever this host has there.
    OnHost,
    /// This file.
    Stored(OwnedFd),
    /// A directory.
    Directory,
    /// Nothing.
    Absent,
}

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
    pid: Pid,
    pub(crate) processes: Processes,
    /// The call sites that have stopped often in some process: the executable, the number of the
    /// call, and the offset of the site in its page.
    hot_sites: BTreeSet<(OsString, i64, u64)>,
    pub(crate) start_times: StartTimes,
    /// The processes at the latest pause.
    paused: Vec<Pid>,
    /// Whether the last capture has failed.
    pub(crate) was_refused: bool,
    pub(crate) code: CodeFiles,
    /// The addresses in the checkpoint that the job was restored from, until a tracker takes them.
    pub(crate) restored: PageIndex,
    pub(crate) snapshot_forks: SnapshotForks,
    /// Those of the first process, if it is [profiled](Launch::is_profiling).
    pub(crate) allocations: Allocations,
    pub(crate) namespaces: Namespaces,
    pub(crate) events: Events,
    pub(crate) tasks: Tasks,
    pub(crate) files: Files,
    pub(crate) file_calls: FileCalls,
    io_threads: parking::IoThreads,
    /// See [`Launch::is_distributed`].
    may_distribute: bool,
    /// The standard streams that the [`Host`] serves.
    streams: [Option<FileId>; 3],
    /// Set if the threads may run on other hosts.
    pub(crate) home: Option<Box<Home>>,
    pub(crate) unloaded: Option<Unloaded>,
    pub(crate) stop_signals: StopSignals,
    pub(crate) exit: Option<Exit>,
    /// When to warn that the job waits for processes which outlive the program.
    report_orphans_at: Option<Instant>,
    /// The companion does not poll for events before this time, because all cores are busy.
    spin_after: Instant,
}

impl ProcessTree {
    /// Returns a warning for each connection or address that the restore could not preserve.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let locks = crate::files::warn_of_held_lock_files(&self.ids());
        (self.file_calls.sockets.warnings.iter().cloned()).chain(locks)
    }

    /// Handles the program's events. Returns when the program and its descendants have ended, or
    /// with `None` when `wake` is readable.
    pub fn run(&mut self, host: &mut dyn Host, wake: BorrowedFd<'_>) -> Result<Option<Exit>> {
        let (mut handled, mut last_event) = (0, Instant::now());
        while !self.has_ended() {
            if self.home.as_ref().is_some_and(|it| it.is_due(self)) {
                match self.with_home(|home, process| home.run(process, host, wake)) {
                    Ok(true) => break,
                    result => ignore_gone(result.map(drop))?,
                }
                continue;
            }
            self.report_orphans(host);
            self.tasks.release_held()?;
            if self.handle_replies(host)? {
                last_event = Instant::now();
            }
            let has_event = match self.events.next(false)? {
                Some((tid, stop)) => {
                    self.events.is_polling =
                        last_event.elapsed() < 4 * SPIN && last_event >= self.spin_after;
                    ignore_gone(self.handle(host, tid, stop))?;
                    (handled, last_event) = (handled + 1, Instant::now());
                    true
                }
                None if self.events.is_polling && last_event.elapsed() < SPIN => {
                    std::thread::yield_now();
                    if last_event.elapsed() > TIME_SLICE {
                        self.spin_after = Instant::now() + SPIN_PAUSE;
                    }
                    continue;
                }
                None => false,
            };

            if self.events.output_delay() == Some(Duration::ZERO) {
                self.events.drain_output(host, &self.tasks)?;
            }
            if (!has_event || handled % EVENTS_PER_POLL == 0) && self.poll(wake, !has_event)? {
                break;
            }
        }
        Ok(self.exit.filter(|_| self.has_ended()))
    }

    /// Warns once if descendants have outlived the program by [`ORPHAN_GRACE`].
    fn report_orphans(&mut self, host: &mut dyn Host) {
        let due = self.report_orphans_at.take_if(|at| Instant::now() >= *at);
        if due.is_some()
            && let Some(tid) = self.tasks.by_id.keys().next()
        {
            host.warn(format!(
                "the program has exited; waiting for the processes that it has left running \
                 ({})",
                procfs::name(*tid)
            ));
        }
    }

    /// The descendants die with the companion, so they get to finish after a normal exit.
    pub(crate) fn has_ended(&self) -> bool {
        self.exit
            .is_some_and(|it| self.tasks.by_id.is_empty() || !matches!(it, Exit::Code(_)))
    }

    /// Returns whether `wake` is readable. If `should_block` is set, first waits until it is, or
    /// until a thread has an event.
    fn poll(&self, wake: BorrowedFd<'_>, should_block: bool) -> Result<bool> {
        let mut fds = [
            PollFd::new(&wake, PollFlags::IN),
            self.namespaces.poll_children(),
            self.io_threads.poll_fd(),
        ];
        let limit = self.home.as_ref().and_then(|it| it.retry_delay());
        let limit = limit.or(self.report_orphans_at.map(|_| ORPHAN_GRACE));
        let limits = [limit, self.events.output_delay()];
        let limit = limits.into_iter().flatten().min();
        let limit = limit.and_then(|it| it.try_into().ok());
        let timeout = (!should_block).then(Default::default).or(limit);
        rustix::io::retry_on_intr(|| poll(&mut fds, timeout.as_ref())).context("poll")?;
        self.namespaces.reset_children();
        if !fds[2].revents().is_empty() {
            self.io_threads.reset();
        }
        Ok(!fds[0].revents().is_empty())
    }

    /// Sends `signal` to the program.
    pub fn signal(&self, signal: i32) {
        // The program may have exited.
        let _ = sys::kill(self.pid, signal);
    }

    /// Returns the program's changes to files.
    pub fn files(&mut self) -> &mut Files {
        &mut self.files
    }

    /// Looks for the lock files that the program has released since the last call. They affect
    /// [`Recorder::has_published_changes`](plurix_undo::Recorder::has_published_changes).
    pub fn poll_lock_files(&mut self) {
        let processes = self.ids();
        (self.file_calls.lock_files).poll(&processes, &self.files.recorder);
    }

    /// Returns the program's process id, as the companion sees it.
    #[must_use]
    pub fn id(&self) -> i32 {
        self.pid
    }

    /// Returns the ids of all running processes, as the companion sees them.
    #[must_use]
    pub fn ids(&self) -> Vec<i32> {
        self.processes.ids()
    }

    /// Returns the state of the first process, which must be running.
    pub(crate) fn first(&mut self) -> &mut Process {
        self.processes.get(self.pid)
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
        (self.processes.by_id.entry(pid)).and_modify(|it| it.mapping_flags = Some(flags));
    }

    /// Calls `action` for each process. A refusal names the process unless it is the first.
    pub(crate) fn for_each<T>(
        &mut self,
        mut action: impl FnMut(&mut Target<'_>) -> Result<T>,
    ) -> Result<BTreeMap<Pid, T>> {
        let mut results = BTreeMap::new();
        for pid in self.ids() {
            match action(&mut self.target(pid)) {
                Err(Error::Unsupported(reason)) if pid != self.pid => {
                    let name = procfs::name(pid);
                    return unsupported(format!("has a process ({name}, id {pid}) that {reason}"));
                }
                result => results.insert(pid, result?),
            };
        }
        Ok(results)
    }

    pub(crate) fn target(&mut self, pid: Pid) -> Target<'_> {
        Target {
            pid,
            state: self.processes.get(pid),
            code: &mut self.code,
            tasks: &mut self.tasks,
            events: &mut self.events,
            files: &mut self.files,
            file_calls: &mut self.file_calls,
            streams: self.streams,
            is_unprivileged: self.namespaces.is_unprivileged,
        }
    }

    /// Handles an event, and resumes the thread unless it must wait.
    pub(crate) fn handle(&mut self, host: &mut dyn Host, tid: Pid, stop: Stop) -> Result<()> {
        self.events.drain_output(host, &self.tasks)?;
        if self.io_threads.on_event(tid, stop) {
            return self.tasks.get(tid).follow_script(host, &self.files);
        }
        if let Stop::Exited(_) | Stop::Killed(_) = stop {
            self.on_exit(tid, stop);
            return Ok(());
        }
        let tracee = self.on_stop(tid, stop)?;
        match stop {
            Stop::Suspended => return ptrace::listen(tid).context("suspend the program"),
            Stop::Seccomp => {
                host.set_waiting(true);
                let handled = self.on_selected_syscall(host, tracee);
                host.set_waiting(self.io_threads.oldest().is_some());
                handled?;
                if self.io_threads.is_parked(tid) {
                    return Ok(());
                }
            }
            Stop::Syscall => {
                self.tasks.get(tid).follow_script(host, &self.files)?;
                return self.on_syscall_stop(tracee);
            }
            Stop::Signal(number) => return self.on_signal_stop(tracee, number),
            Stop::Interrupted => {
                self.hide_interruption(tracee)?;
                return self.tasks.resume_interrupted(tid, 0);
            }
            Stop::Executed => {
                let former =
                    ptrace::child(tid).context("find the thread that has called execve")?;
                self.tasks.on_executed(tid, former);
                if tid == self.pid {
                    self.allocations = Allocations::default();
                }
                // A filter that the program has installed could kill it for injected calls.
                match self.tasks.get(tid).obstacle.clone() {
                    None => self.processes.on_executed(tid, &mut self.events)?,
                    obstacle => self.processes.get(tid).obstacle = obstacle,
                }
                self.tasks.get(tid).examine_command();
            }
            Stop::Spawned => {
                let child = ptrace::child(tid).context("find a new thread")?;
                if procfs::stat(child).is_ok_and(|it| !matches!(it.state, 'Z' | 'X')) {
                    self.tasks.on_spawned(tid, child);
                    if self.tasks.get(child).id.pid == child {
                        self.processes.on_forked(tracee.pid, child);
                    }
                }
            }
            Stop::Exited(_) | Stop::Killed(_) => {}
        }
        self.tasks.resume(tid, 0)
    }

    /// Updates the state of a thread that has stopped for any reason.
    fn on_stop(&mut self, tid: Pid, stop: Stop) -> Result<Tracee> {
        let task = self.tasks.get(tid);
        task.is_suspended = stop == Stop::Suspended;
        task.is_interrupting &= !matches!(stop, Stop::Interrupted | Stop::Suspended);
        if let Stop::Interrupted | Stop::Suspended | Stop::Signal(_) = stop
            && let Some(transfer) = task.transfer.take()
        {
            transfer.end(task.id, None)?;
        }
        if let Stop::Interrupted | Stop::Suspended = stop {
            translation::correct_new_thread(task.id)?;
        }
        task.follow_vdso_signal(stop, &self.processes.get(task.id.pid).kernel_code)?;
        Ok(task.id)
    }

    fn on_syscall_stop(&mut self, tracee: Tracee) -> Result<()> {
        let tid = tracee.tid;
        let call = ptrace::syscall(tid).context("read a system call")?;
        let task = self.tasks.get(tid);
        task.timed_wait.take_if(|it| it.is_over(&call));
        if call.has_returned() {
            let translated = task.translated.take();
            translated.map_or(Ok(()), |it| it.restore_arguments())?;
            if let Some(transfer) = task.transfer.take_if(|it| it.is_result(&call)) {
                transfer.end(tracee, Some(call.number))?;
            }
            if call.number == -ptrace::ERESTART_RESTARTBLOCK {
                task.note_interruption(ptrace::registers(tid).context("read a system call")?);
            }
            // This stop has canceled the interrupt, at which the call would be restarted.
            if task.is_interrupting
                || task.timed_wait.is_some()
                || call.number == -i64::from(libc::EINTR)
            {
                ptrace::interrupt(tid).context("stop the program")?;
            }
            self.start_times
                .follow_stat_file(&mut self.tasks, &mut self.processes, tracee)?;
            self.on_syscall_return(tracee, call.number)?;
            translated.map_or(Ok(()), |it| it.finish(call.number))?;
        } else if let Some(loading) = &self.tasks.loading
            && !loading.admit(&call)
        {
            self.tasks.held.push((tid, 0));
            return Ok(());
        }
        self.tasks.resume(tid, 0)
    }

    fn on_signal_stop(&mut self, tracee: Tracee, number: i32) -> Result<()> {
        let tid = tracee.tid;
        self.hide_interruption(tracee)?;
        let info = ptrace::signal_info(tid).context("read a signal")?;
        if sys::stop_signals::intercept(&info) {
            return self.tasks.resume_interrupted(tid, 0);
        }
        if let libc::SIGSTOP..=libc::SIGTTOU = number {
            let is_external =
                info.code == libc::SI_USER && sys::stop_signals::is_outside(info.sender);
            self.processes.get(tracee.pid).is_stopped_externally = is_external;
        }
        translation::correct_sender(tid, info)?;
        // The kernel cannot write a signal frame to a page that is not loaded.
        if self.tasks.loading.is_some() {
            self.tasks.held.push((tid, number));
            return Ok(());
        }
        self.tasks.resume_interrupted(tid, number)
    }

    fn on_exit(&mut self, tid: Pid, stop: Stop) {
        let task = self.tasks.by_id.remove(&tid);
        let is_sandboxed = task.is_some_and(|it| it.obstacle.is_some());
        self.stop_signals.on_exit(tid);
        self.snapshot_forks.on_exit(tid);
        let Some(process) = self.processes.on_exit(tid) else {
            return;
        };
        self.tasks.stat_files.remove(&tid);
        let is_first = tid == self.pid && self.exit.is_none();
        let is_intended = process.expects_kill
            || (!is_first && (process.observed.has_requested_kill || is_sandboxed));
        self.exit = Some(match stop {
            // The other processes must not react to the loss, so the whole job rolls back.
            Stop::Killed(libc::SIGKILL) if !is_intended => Exit::Killed(libc::SIGKILL),
            Stop::Killed(signal) if is_first => Exit::Signal(signal),
            Stop::Exited(code) if is_first => Exit::Code(code),
            _ => return,
        });
        self.report_orphans_at = Some(Instant::now() + ORPHAN_GRACE);
    }

    /// Handles a stop that the program must not notice.
    pub(crate) fn hide_interruption(&mut self, tracee: Tracee) -> Result<()> {
        self.stop_signals.examine_pending(tracee)?;
        self.tasks.get(tracee.tid).restart_syscall()
    }
}

/// Ignores the death of a thread, which is reported by a later event.
pub(crate) fn ignore_gone(result: Result<()>) -> Result<()> {
    match result {
        Err(Error::Gone) => Ok(()),
        result => result,
    }
}
