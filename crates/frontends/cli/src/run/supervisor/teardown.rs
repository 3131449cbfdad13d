//! Shuts a run down: first the coordinator, then the stations, and last the page servers, which
//! mark their logs clean. A process that exceeds its grace period is killed, which is safe.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::Supervisor;
use crate::backup::FINAL_BACKUP_FAILED;
use crate::reporter::events::{MemberEvent, MemberLine};
use crate::run::event::{CoordinatorEvent, Event, ProcessEvent};
use crate::run::kill_spec::MemberId;
use crate::run::slot::{SERVER_GRACE, STATION_GRACE};
use crate::run::status_probe::Probe;

/// Grace period for the coordinator, which may be in the middle of a computation.
const COORDINATOR_GRACE: Duration = Duration::from_millis(500);

impl Supervisor {
    pub(super) fn shut_down(&mut self) {
        self.probe.iter().for_each(Probe::stop);
        if self.is_coordinator_running {
            if let Some(interrupt) = &self.interrupt {
                interrupt.interrupt();
            }
            self.wait(COORDINATOR_GRACE, |run| !run.is_coordinator_running);
        }
        if let Some(remote) = &mut self.remote {
            let should_abort = || self.inbox.try_iter().any(|it| matches!(it, Event::Stop));
            for host in remote.shut_down(should_abort) {
                self.view.info(format_args!(
                    "host {host} is unreachable; if it is still running, its agent will exit after \
                     a timeout"
                ));
            }
        }
        self.stop_members(STATION_GRACE, |member| !member.is_server());
        self.stop_members(SERVER_GRACE, MemberId::is_server);
    }

    fn stop_members(&mut self, grace: Duration, is_selected: fn(MemberId) -> bool) {
        // A stopped process handles SIGTERM only after SIGCONT.
        self.signal(is_selected, &[Signal::TERM, Signal::CONT]);
        if !self.wait(grace, |run| run.count_running(is_selected) == 0) {
            if self
                .slots
                .keys()
                .any(|member| member.is_server() && is_selected(*member))
            {
                self.view.announce(format_args!(
                    "warning: killing a page server that has not stopped; its final checkpoint or \
                     backup may be missing"
                ));
            }
            self.signal(is_selected, &[Signal::KILL]);
            self.wait(Duration::MAX, |run| run.count_running(is_selected) == 0);
        }
    }

    fn count_running(&self, is_selected: fn(MemberId) -> bool) -> usize {
        let selected = self
            .slots
            .iter()
            .filter(|(member, _)| is_selected(**member));
        selected.filter(|(_, slot)| slot.process.is_some()).count()
    }

    fn signal(&self, is_selected: fn(MemberId) -> bool, signals: &[Signal]) {
        for (_, slot) in self
            .slots
            .iter()
            .filter(|(member, _)| is_selected(**member))
        {
            for signal in signals {
                slot.process
                    .iter()
                    .for_each(|process| process.signal(*signal));
            }
        }
    }

    /// Handles events until `done` holds. Returns `false` if `limit` expires, or if another SIGINT
    /// or SIGTERM cuts a finite wait short.
    fn wait(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> bool {
        let begin = Instant::now();
        while !done(self) {
            let remaining = limit.saturating_sub(begin.elapsed());
            match self.inbox.recv_timeout(remaining) {
                Err(_) => return false,
                Ok(Event::Stop) if limit < Duration::MAX => return false,
                Ok(Event::Stop) => {}
                Ok(Event::Coordinator(CoordinatorEvent::Finished(_))) => {
                    self.is_coordinator_running = false;
                }
                Ok(Event::Coordinator(_) | Event::Probe { .. } | Event::ProbeFailed(_)) => {}
                Ok(Event::Process {
                    member,
                    attempt,
                    event: ProcessEvent::Exited,
                    ..
                }) => self.reap(member, attempt),
                Ok(Event::Process {
                    member,
                    event: ProcessEvent::Line(line),
                    ..
                }) => {
                    if let Ok(MemberLine::Event(event)) = serde_json::from_str(&line) {
                        self.recorder.on_event(member, &event);
                        self.stats.checkpoints.on_event(&event);
                        // The final checkpoint and the final backup can still fail.
                        if let MemberEvent::Notice { text, .. } = event
                            && member.is_server()
                            && text.starts_with("warning: ")
                        {
                            self.view.announce(format_args!("{member}: {text}"));
                        }
                    } else if line.contains(FINAL_BACKUP_FAILED) {
                        self.backup_error = Some(line);
                    }
                }
            }
        }
        true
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
