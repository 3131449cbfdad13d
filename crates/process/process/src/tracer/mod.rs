//! The companion's event loop, which follows the program's threads and child processes.

mod allocations;
mod inject;
mod launch;
mod observed;
mod program;
mod seccomp;
mod stop_signals;
mod syscalls;
mod task;
mod tasks;
mod tracee;

use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};

use crate::distributed::Home;
use crate::error::{Context as _, Error, Result};
use crate::files::{FileCalls, FileId, Files};
use crate::image::{self, MappingFlags};
use crate::procfs;
use crate::sys::namespaces::Namespaces;
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid};
pub use allocations::{Allocations, Origin};
pub(crate) use inject::{Batch, Events, OVERFLOW, RESERVED, VDSO};
pub use launch::Launch;
pub(crate) use launch::{FIRST_PID, Skeleton, check_descriptors, install_filter, set_limits};
pub(crate) use observed::Observed;
pub(crate) use program::{Executable, Program, Target};
use stop_signals::StopSignals;
pub(crate) use task::TimedWait;
pub(crate) use tasks::Tasks;
pub(crate) use tracee::Tracee;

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

/// The storage and the surroundings of a [`Process`].
pub trait Host: plurix_undo::Host {
    /// Marks the start or the end of an operation that a file server can delay.
    fn set_waiting(&mut self, is_waiting: bool);

    /// Returns whether [`write_output`](Self::write_output) should be delayed.
    fn is_congested(&mut self) -> bool;

    /// Accepts bytes for standard output (`stream` 0) or standard error (`stream` 1).
    fn write_output(&mut self, stream: usize, bytes: &[u8], writer: Writer) -> Result<()>;

    /// Decides what the dynamic loader finds at `path`.
    fn library(&mut self, path: &Path) -> Result<Library>;
}

/// The thread that has written some output.
#[derive(Debug, Clone, Copy)]
pub struct Writer {
    /// The id of the thread.
    pub thread: i32,
    /// Whether the program has no other threads and no child processes.
    pub is_alone: bool,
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The program has exited with this code.
    Code(i32),
    /// The program has crashed or has terminated itself with this signal.
    Signal(i32),
    /// The kernel or an unrelated process has terminated the program with this signal.
    Killed(i32),
}

/// A running program. All methods must be called on the companion's main thread.
#[derive(Debug)]
pub struct Process {
    pub(crate) program: Program,
    pub(crate) namespaces: Namespaces,
    pub(crate) events: Events,
    pub(crate) tasks: Tasks,
    pub(crate) files: Files,
    file_calls: FileCalls,
    /// The standard streams that the [`Host`] serves.
    streams: [Option<FileId>; 3],
    /// Set if the threads may run on other hosts.
    pub(crate) home: Option<Box<Home>>,
    stop_signals: StopSignals,
    exit: Option<Exit>,
    /// When to warn that the job waits for processes which outlive the program.
    report_orphans_at: Option<Instant>,
    /// The companion does not poll for events before this time, because all cores are busy.
    spin_after: Instant,
}

impl Process {
    /// Handles the program's events. Returns when the program and its descendants have ended, or
    /// with `None` when `wake` is readable.
    pub fn run(&mut self, host: &mut dyn Host, wake: BorrowedFd<'_>) -> Result<Option<Exit>> {
        let (mut handled, mut last_event, mut is_busy) = (0, Instant::now(), false);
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
            let has_event = match self.events.next(false)? {
                Some((tid, stop)) => {
                    is_busy = last_event.elapsed() < 4 * SPIN;
                    ignore_gone(self.handle(host, tid, stop))?;
                    (handled, last_event) = (handled + 1, Instant::now());
                    true
                }
                None if is_busy && last_event.elapsed() < SPIN && last_event >= self.spin_after => {
                    std::thread::yield_now();
                    if last_event.elapsed() > TIME_SLICE {
                        self.spin_after = Instant::now() + SPIN_PAUSE;
                    }
                    continue;
                }
                None => false,
            };
            self.files.release_slack(host, self.has_ended())?;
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
            let name = procfs::read_text(*tid, "comm").unwrap_or_default();
            host.warn(format!(
                "the program has exited; waiting for the processes that it has left running \
                 ({})",
                name.trim_end()
            ));
        }
    }

    /// The descendants die with the companion, so they get to finish after a normal exit.
    fn has_ended(&self) -> bool {
        self.exit
            .is_some_and(|it| self.tasks.by_id.is_empty() || !matches!(it, Exit::Code(_)))
    }

    /// Returns whether `wake` is readable. If `should_block` is set, first waits until it is, or
    /// until a thread has an event.
    fn poll(&self, wake: BorrowedFd<'_>, should_block: bool) -> Result<bool> {
        let mut fds = [
            PollFd::new(&wake, PollFlags::IN),
            self.namespaces.poll_children(),
        ];
        let limit = self.home.as_ref().and_then(|it| it.retry_delay());
        let limit = limit.or(self.report_orphans_at.map(|_| ORPHAN_GRACE));
        let limit = limit.into_iter().chain(self.files.slack_delay()).min();
        let limit = limit.and_then(|it| it.try_into().ok());
        let timeout = (!should_block).then(Default::default).or(limit);
        rustix::io::retry_on_intr(|| poll(&mut fds, timeout.as_ref())).context("poll")?;
        self.namespaces.reset_children();
        Ok(!fds[0].revents().is_empty())
    }

    /// Sends `signal` to the program.
    pub fn signal(&self, signal: i32) {
        // The program may have exited.
        let _ = sys::kill(self.program.pid, signal);
    }

    /// Returns the program's changes to files.
    pub fn files(&mut self) -> &mut Files {
        &mut self.files
    }

    /// Returns the program's process id in the companion's namespace.
    #[must_use]
    pub fn id(&self) -> i32 {
        self.program.pid
    }

    /// Looks for a stop signal that causes no event, because the program blocks it. Call this
    /// periodically.
    pub fn poll_blocked_signals(&mut self) {
        self.stop_signals.poll_blocked();
    }

    /// Shortens the next [capture](crate::Image::capture) with `flags` that have just been read.
    /// They are used only if the program has set nothing but performance hints, which may be out of
    /// date.
    pub fn set_mapping_flags(&mut self, flags: MappingFlags) {
        self.program.mapping_flags = Some(flags);
    }

    pub(crate) fn target(&mut self) -> Target<'_> {
        Target {
            pid: self.program.pid,
            program: &mut self.program,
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
        if let Stop::Exited(_) | Stop::Killed(_) = stop {
            self.on_exit(tid, stop);
            return Ok(());
        }
        let task = self.tasks.get(tid);
        task.is_suspended = stop == Stop::Suspended;
        task.follow_vdso_signal(stop, &self.program.kernel_code)?;
        let tracee = task.id;
        match stop {
            Stop::Suspended => return ptrace::listen(tid).context("suspend the program"),
            Stop::Seccomp => {
                host.set_waiting(true);
                let handled = self.on_selected_syscall(host, tracee);
                host.set_waiting(false);
                handled?;
            }
            Stop::Syscall => return self.on_syscall_stop(tracee),
            Stop::Signal(number) => return self.on_signal_stop(tracee, number),
            Stop::Interrupted => self.hide_interruption(tracee)?,
            Stop::Executed => {
                let former =
                    ptrace::child(tid).context("find the thread that has called execve")?;
                self.tasks.on_executed(tid, former);
                if tid == self.program.pid {
                    self.program.on_executed(&mut self.events)?;
                }
            }
            Stop::Spawned => {
                let child = ptrace::child(tid).context("find a new thread")?;
                if procfs::stat(child).is_ok_and(|it| !matches!(it.state, 'Z' | 'X')) {
                    self.tasks.on_spawned(tid, child);
                }
            }
            Stop::Exited(_) | Stop::Killed(_) => {}
        }
        self.tasks.resume(tid, 0)
    }

    fn on_syscall_stop(&mut self, tracee: Tracee) -> Result<()> {
        let tid = tracee.tid;
        let call = ptrace::syscall(tid).context("read a system call")?;
        self.tasks
            .get(tid)
            .timed_wait
            .take_if(|it| it.is_over(&call));
        if call.has_returned() {
            // This stop has canceled the interrupt, at which the call would be restarted.
            if self.tasks.get(tid).timed_wait.is_some() {
                ptrace::interrupt(tid).context("stop the program")?;
            }
            self.on_syscall_return(tracee, call.number)?;
        } else if self
            .tasks
            .loading
            .as_ref()
            .is_some_and(|it| !it.admit(&call))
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
            return self.tasks.resume(tid, 0);
        }
        self.stop_signals.on_delivery(tracee, &info);
        // The kernel cannot write a signal frame to a page that is not loaded.
        if self.tasks.loading.is_some() {
            self.tasks.held.push((tid, number));
            return Ok(());
        }
        self.tasks.resume(tid, number)
    }

    fn on_exit(&mut self, tid: Pid, stop: Stop) {
        self.tasks.by_id.remove(&tid);
        if let Some(exit) = self.stop_signals.on_exit(tid, stop) {
            self.exit = Some(exit);
            self.report_orphans_at = Some(Instant::now() + ORPHAN_GRACE);
        }
    }

    /// Returns the ids of the program's threads. The main thread is first.
    pub(crate) fn threads(&self) -> Vec<Pid> {
        self.tasks.threads(self.program.pid)
    }

    /// Stops all threads of the program until [`resume`](Self::resume) is called.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if no checkpoint can be taken now. The program then keeps running.
    pub fn pause(&mut self, host: &mut dyn Host) -> Result<()> {
        // Check first, because a stop cuts a blocking write to a pipe or a socket short.
        self.check_obstacles()?;
        image::check_running(&self.target())?;
        if self.with_home(|home, process| home.pause(process, host))? {
            return Ok(());
        }
        self.pause_locally(host)
    }

    /// Stops the threads while all of them run in this process.
    pub(crate) fn pause_locally(&mut self, host: &mut dyn Host) -> Result<()> {
        let paused = self
            .stop_threads(host)
            .and_then(|()| self.check_obstacles());
        let paused = paused.and_then(|()| self.check_threads());
        if paused.is_err() {
            self.resume()?;
        }
        paused
    }

    /// Checks that the paused program has not been killed. Otherwise, memory that was read during
    /// the pause may be incomplete.
    pub fn check_paused(&self) -> Result<()> {
        ptrace::registers(self.program.pid)
            .map(drop)
            .context("inspect the program")
    }

    /// Resumes the threads after [`pause`](Self::pause). Does nothing if they are running.
    pub fn resume(&mut self) -> Result<()> {
        if self.is_distributed() {
            return self.with_home(Home::resume);
        }
        for tid in self.threads() {
            let task = self.tasks.by_id.get_mut(&tid);
            if task.is_some_and(|it| std::mem::take(&mut it.is_paused)) {
                ignore_gone(self.tasks.resume(tid, 0))?;
            }
        }
        Ok(())
    }

    /// Fails if the program has ended, or has state that prevents a checkpoint. No system calls may
    /// then be injected, because a seccomp filter could kill the program for them.
    pub(crate) fn check_obstacles(&self) -> Result<()> {
        if self.exit.is_some() {
            return Err(Error::Gone);
        }
        self.program.observed.check_objects(self.program.pid)?;
        self.tasks.check(self.program.pid)
    }

    /// Checks that each paused thread can be restored.
    fn check_threads(&mut self) -> Result<()> {
        let threads = self.threads();
        for tid in &threads {
            self.tasks.get(*tid).check_vdso_signal()?;
        }
        self.program
            .observed
            .check_threads(self.program.pid, &threads)
    }

    fn stop_threads(&mut self, host: &mut dyn Host) -> Result<()> {
        let interrupt = |tid| ignore_gone(ptrace::interrupt(tid).context("stop the program"));
        self.threads().into_iter().try_for_each(interrupt)?;
        let pid = self.program.pid;
        loop {
            if self.exit.is_some()
                || self
                    .tasks
                    .iter()
                    .any(|it| it.id.pid != pid || it.is_suspended)
            {
                // A thread may wait for its new child, and would not stop until the child exits.
                return self.check_obstacles();
            }
            if self.tasks.iter().all(|task| task.is_paused) {
                // A thread that was just created is unknown until its first event.
                if procfs::status(pid)?.threads == self.tasks.by_id.len() as u64 {
                    return Ok(());
                }
            }
            let Some((tid, stop)) = self.events.next(true)? else {
                continue;
            };
            // The code of the vDSO differs between kernels, so a thread must leave it first.
            if stop == Stop::Interrupted
                && self.tasks.get(tid).id.pid == pid
                && ptrace::registers(tid)
                    .is_ok_and(|it| !self.program.kernel_code.contains(&it.rip))
            {
                self.tasks.get(tid).is_paused = true;
                ignore_gone(self.hide_interruption(Tracee { tid, pid }))?;
                continue;
            }
            ignore_gone(self.handle(host, tid, stop))?;
            if self
                .tasks
                .by_id
                .get(&tid)
                .is_some_and(|task| task.id.pid == pid)
            {
                if stop == Stop::Interrupted {
                    // Let the thread advance before it is interrupted again.
                    std::thread::sleep(Duration::from_micros(1));
                }
                interrupt(tid)?;
            }
        }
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
