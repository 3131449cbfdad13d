//! Waits for the events of the job's threads, and for the replies of the I/O threads.
//!
//! An *event* is a ptrace stop or the exit of a thread. The *I/O threads* do the disk work for the
//! job's system calls, so that the tracer does not block. *Orphans* are descendants that outlive
//! the program. The *home* is the coordinator that runs a job's threads on other hosts.

use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::accept::SWEEP_PERIOD;
use super::polling::{POLL_WINDOW, REPLY_WINDOW};
use super::{Exit, Host, ProcessTree, ignore_gone};
use crate::error::{Context as _, Error, Result};
use crate::sys::ptrace::Wait;
use crate::sys::wait_timer;

/// Maximum number of events between two checks of the caller's wake-up descriptor.
const EVENTS_PER_POLL: u32 = 32;

impl ProcessTree {
    /// Runs the tracer's event loop, which handles the ptrace stops of all threads of the job.
    ///
    /// Returns the exit status when the program and its descendants have ended, or `None` as soon
    /// as the caller's descriptor `wake` is readable. While events are frequent, the loop polls
    /// instead of sleeping, because waking a core takes longer than most system calls.
    pub fn run(&mut self, host: &mut dyn Host, wake: BorrowedFd<'_>) -> Result<Option<Exit>> {
        let mut handled_events = 0;
        let mut last_event_at = Instant::now();
        let mut last_sweep_at = last_event_at;
        // A paused job has no events, and waits for the caller's next step.
        let is_paused = self.tasks.iter().any(|task| task.is_paused);
        while !self.has_ended() {
            // The home's own event loop takes over while threads run on other hosts, and when an
            // attempt to move them there is due.
            if self.home.as_ref().is_some_and(|home| home.is_due(self)) {
                let is_woken_or_ended = self.run_home(host, wake)?;
                if is_woken_or_ended {
                    break;
                }
                continue;
            }

            // Do the work that no ptrace event announces.
            self.ending.handle_orphans(&self.tasks, host);
            // Some threads stay stopped until a restore has loaded all pages of their memory.
            self.tasks.resume_held_if_loaded()?;
            let has_io_reply = self.handle_replies(host)?;
            if has_io_reply {
                last_event_at = Instant::now();
            }

            let wait = if is_paused {
                Wait::Never
            } else {
                self.choose_wait(last_event_at)
            };
            let is_woken = match self.events.next_within(wait)? {
                Some((tid, stop)) => {
                    // This sets `polling.is_active` if events are frequent and a core is free.
                    self.events.polling.on_event(last_event_at);
                    // The thread may die meanwhile, which a later event reports.
                    ignore_gone(self.handle(host, tid, stop))?;
                    handled_events += 1;
                    last_event_at = Instant::now();
                    self.drain_output_if_due(host)?;

                    // Check `wake` now and then, so that many events cannot starve the caller.
                    let must_check_wake = handled_events % EVENTS_PER_POLL == 0;
                    must_check_wake && self.wait_for_activity(wake, Some(Duration::ZERO))?
                }
                // A thread that waits for an I/O thread leaves a core free, even in a busy job.
                None if !self.io_threads.is_idle() && last_event_at.elapsed() < REPLY_WINDOW => {
                    std::thread::yield_now();
                    false
                }
                // The next event is likely to come soon, so look again without sleeping.
                None if self.events.polling.is_active && last_event_at.elapsed() < POLL_WINDOW => {
                    self.events.polling.yield_core();
                    false
                }
                // The job is quiet, so sleep.
                None => {
                    self.drain_output_if_due(host)?;
                    if last_sweep_at.elapsed() >= SWEEP_PERIOD {
                        self.file_calls.sockets.held.close_abandoned();
                        last_sweep_at = Instant::now();
                    }
                    self.wait_for_activity(wake, self.time_until_due())?
                }
            };
            if is_woken {
                break;
            }
        }
        let exit = self.ending.final_exit(&self.tasks);
        if let Some(Exit::Code(_) | Exit::Signal(_)) = exit {
            self.events.mailbox_barrier()();
        }
        Ok(exit)
    }

    /// Decides whether the loop sleeps in `waitpid`, given the time of the latest event.
    ///
    /// That takes one system call for each event, where [`Self::wait_for_activity`] needs four, and
    /// the kernel hands the stopped thread's core over to the tracer. But only a ptrace event or a
    /// timeout ends that sleep, so it is used only if a ptrace event is likely to be next.
    fn choose_wait(&self, last_event_at: Instant) -> Wait {
        let is_other_work_near = || {
            let is_due_soon = |delay| delay < wait_timer::PERIOD;
            !self.io_threads.is_idle() || self.time_until_due().is_some_and(is_due_soon)
        };
        let sleeps = self.events.polling.must_sleep_between_events(last_event_at);
        if sleeps && !is_other_work_near() && wait_timer::is_available() {
            Wait::Briefly
        } else {
            Wait::Never
        }
    }

    /// Passes the output that the program has buffered in shared memory to `host`, if its deadline
    /// has come. No ptrace event announces such output.
    fn drain_output_if_due(&mut self, host: &mut dyn Host) -> Result<()> {
        if self.events.output_delay() == Some(Duration::ZERO) {
            self.events.drain_output(host, &self.tasks)?;
        }
        Ok(())
    }

    /// Runs the event loop for distributed threads. Returns whether `wake` is readable or the job
    /// has ended.
    fn run_home(&mut self, host: &mut dyn Host, wake: BorrowedFd<'_>) -> Result<bool> {
        match self.with_home(|home, tree| home.run(tree, host, wake)) {
            // A later event reports the death of the thread.
            Err(Error::Gone) => Ok(false),
            result => result,
        }
    }

    /// Returns how long the loop may sleep without an event, or `None` if there is no limit.
    fn time_until_due(&self) -> Option<Duration> {
        let distribution = self.home.as_ref().and_then(|home| home.retry_delay());
        let orphans = self.ending.remaining_grace();
        let sweep = (!self.file_calls.sockets.held.is_empty()).then_some(SWEEP_PERIOD);
        let delays = [distribution, orphans, sweep, self.events.output_delay()];
        delays.into_iter().flatten().min()
    }

    /// Sleeps until a traced thread has an event, an I/O thread has replied, `wake` is readable, or
    /// `timeout` has passed. `None` means no timeout. Returns whether `wake` is readable.
    fn wait_for_activity(&self, wake: BorrowedFd<'_>, timeout: Option<Duration>) -> Result<bool> {
        let mut sources = [
            PollFd::new(&wake, PollFlags::IN),
            self.namespaces.poll_children(),
            self.io_threads.poll_fd(),
        ];
        let timeout = timeout.and_then(|it| Timespec::try_from(it).ok());
        rustix::io::retry_on_intr(|| poll(&mut sources, timeout.as_ref())).context("poll")?;
        let [is_woken, has_signal, has_reply] = sources.map(|source| !source.revents().is_empty());

        // Consume the notifications, so that the next poll sleeps again. The caller fetches the
        // events and replies themselves.
        if has_signal {
            self.namespaces.drain_signals();
        }
        if has_reply {
            self.io_threads.reset();
        }
        Ok(is_woken)
    }
}
