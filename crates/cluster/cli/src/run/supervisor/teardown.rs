//! Shuts a run down: first the coordinator, then the stations, and last the page servers, which
//! mark their logs clean. A process that exceeds its grace period is killed, which is safe.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::Supervisor;
use crate::backup::{FINAL_BACKUP_GRACE, FINAL_BACKUP_UNCONFIRMED, is_final_backup_error};
use crate::reporter::events::{MemberEvent, MemberLine};
use crate::run::event::{CoordinatorEvent, Event, ProcessEvent};
use crate::run::kill_spec::MemberId;
use crate::run::process::Process;
use crate::run::slot::{SERVER_GRACE, STATION_GRACE};
use crate::run::status_probe::Probe;
use crate::signals::SHUT_DOWN;

/// Grace period for the coordinator, which may be in the middle of a computation.
const COORDINATOR_GRACE: Duration = Duration::from_millis(500);
/// Time allowed for printing the output up to a final checkpoint and recording its position.
const OUTPUT_GRACE: Duration = Duration::from_secs(5);

impl Supervisor {
    pub(super) fn shut_down(&mut self) {
        self.probe.iter().for_each(Probe::stop);
        // An interrupt between printing output and recording its position would make the resumed
        // run repeat that output, so first let the coordinator stop by itself.
        self.stop_coordinator.store(true, Ordering::Release);
        if self.stages.set_up.is_some() && self.stages.work_done.is_none() {
            let grace = match self.preemption.is_saved() {
                true => OUTPUT_GRACE,
                false => COORDINATOR_GRACE,
            };
            self.wait(grace, |run| !run.is_coordinator_running);
        }
        if self.is_coordinator_running {
            if let Some(interrupt) = &self.interrupt {
                interrupt.interrupt();
            }
            self.wait(COORDINATOR_GRACE, |run| !run.is_coordinator_running);
        }
        if let Some(remote) = &mut self.remote {
            let should_abort = || {
                self.inbox
                    .try_iter()
                    .any(|it| matches!(it, Event::Stop { is_interrupt: true }))
            };
            for host in remote.shut_down(self.options.backup.is_enabled(), should_abort) {
                self.view.info(format_args!(
                    "host {host} is unreachable; if it is still running, its agent will exit after \
                     a timeout"
                ));
            }
            self.backup_error = remote.backup_error.take();
        }
        self.stop_members(STATION_GRACE, |member| !member.is_server());
        let grace = match self.options.backup.is_enabled() {
            true => FINAL_BACKUP_GRACE,
            false => SERVER_GRACE,
        };
        self.stop_members(grace, MemberId::is_server);
    }

    fn stop_members(&mut self, grace: Duration, is_selected: fn(MemberId) -> bool) {
        // A stopped process handles the signal only after SIGCONT.
        self.signal(is_selected, SHUT_DOWN);
        self.signal(is_selected, Signal::CONT);
        let have_exited = |run: &Self| run.processes(is_selected).is_empty();
        if !self.wait(grace, have_exited) {
            let mut members = self.slots.keys();
            if members.any(|member| member.is_server() && is_selected(*member)) {
                self.view.warning(
                    "killing a page server that has not stopped; its final checkpoint or backup \
                     may be missing",
                );
                if self.options.backup.is_enabled() {
                    self.backup_error = Some(FINAL_BACKUP_UNCONFIRMED.to_owned());
                }
            }
            self.signal(is_selected, Signal::KILL);
            self.wait(Duration::MAX, have_exited);
        }
    }

    fn processes(&self, is_selected: fn(MemberId) -> bool) -> Vec<&Process> {
        let slots = self.slots.iter().filter(|(id, _)| is_selected(**id));
        slots.flat_map(|(_, slot)| &slot.process).collect()
    }

    fn signal(&self, is_selected: fn(MemberId) -> bool, signal: Signal) {
        for process in self.processes(is_selected) {
            process.signal(signal);
        }
    }

    /// Handles events until `done` holds. Returns `false` if `limit` expires, or if another SIGINT
    /// cuts a finite wait short.
    fn wait(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> bool {
        let begin = Instant::now();
        while !done(self) {
            let remaining = limit.saturating_sub(begin.elapsed());
            match self.inbox.recv_timeout(remaining) {
                Err(_) => return false,
                Ok(Event::Stop { is_interrupt: true }) if limit < Duration::MAX => return false,
                Ok(Event::Coordinator(CoordinatorEvent::Finished(_))) => {
                    self.is_coordinator_running = false;
                }
                Ok(Event::Process {
                    member,
                    attempt,
                    event,
                    ..
                }) => match event {
                    ProcessEvent::Exited => self.reap(member, attempt),
                    ProcessEvent::Line(line) => self.handle_final_line(member, line),
                },
                Ok(_) => {}
            }
        }
        true
    }

    /// Handles a line that a member prints while it shuts down.
    fn handle_final_line(&mut self, member: MemberId, line: String) {
        if let Ok(MemberLine::Event(event)) = serde_json::from_str(&line) {
            self.recorder.on_event(member, &event);
            self.stats.on_event(member, &event, true);
            // Show warnings, because the final checkpoint and the final backup can still fail.
            if let MemberEvent::Notice { text, .. } = event
                && member.is_server()
                && text.starts_with("warning: ")
            {
                self.view.announce(format_args!("{member}: {text}"));
            }
        } else if is_final_backup_error(&line) {
            self.backup_error = Some(line);
        }
    }

    fn reap(&mut self, member: MemberId, attempt: u32) {
        let Some(slot) = self.slots.get_mut(&member) else {
            return;
        };
        let Some(process) = slot.process.take_if(|process| process.attempt == attempt) else {
            return;
        };
        self.recorder.exited(member);
        if let Err(error) = process.wait() {
            self.view
                .info(format_args!("cannot wait for {member} to exit: {error}"));
        }
    }
}
