//! Stops the agents at the end of a run, and closes the links to them.
//!
//! An *agent* runs the job's processes on one host, and a *link* is the remote shell that leads to
//! it. A launcher that has failed to attach to the job, or that another launcher has displaced, may
//! not stop the job unless the user asks for that.
//!
//! `Host::requests` is the sender into a host's link, or `None` if nothing can be sent. A *drained*
//! host has been removed from the job, and an `Excluded` one is no longer used by this launcher.

use std::time::{Duration, Instant};

use super::{Connections, Host, State};
use crate::clock::WAIT_MAX;
use crate::decisions::BACKUP_GRACE;
use crate::decisions::final_checkpoint::StopCause;
use crate::event::{Event, Input, Level};
use crate::hosts::ssh::{LinkEvent, Shell};
use crate::job::Job;
use crate::member::Failure;
use crate::protocol::{Reply, Request};

/// Deadline for agents to stop. A page server may have to write a last checkpoint.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for remote shells to deliver a request, or to exit after their agents have.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_PERIOD: Duration = Duration::from_millis(10);

/// Whether the page servers write a backup when they stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FinalBackup {
    None,
    /// The shutdown waits for the backup, and reports a missing one.
    Expected,
}

impl FinalBackup {
    /// Returns the deadline for the agents to stop.
    fn stop_timeout(self) -> Duration {
        match self {
            Self::None => STOP_TIMEOUT,
            Self::Expected => STOP_TIMEOUT + BACKUP_GRACE,
        }
    }
}

impl Connections {
    /// Ends a run: stops the job if this launcher may do so, and otherwise only disconnects. Passes
    /// the last events for the user to `emit`.
    pub(crate) fn shut_down(&mut self, backup: FinalBackup, emit: impl Fn(Instant, Event)) {
        if self.may_stop_job {
            self.stop_job(backup, emit);
        } else {
            self.leave_job_running(backup.stop_timeout(), emit);
        }
    }

    /// Stops agents that run no job, and discards their last reports.
    pub(crate) fn stop_agents(&mut self) {
        self.stop_job(FinalBackup::None, |_, _| {});
    }

    /// Disconnects from the agents without stopping them, and discards their last reports.
    pub(crate) fn disconnect(&mut self) {
        self.leave_job_running(STOP_TIMEOUT, |_, _| {});
    }

    /// Closes the connections without stopping the agents, and waits up to `timeout` for the remote
    /// shells to end.
    fn leave_job_running(&mut self, timeout: Duration, emit: impl Fn(Instant, Event)) {
        for host in &mut self.hosts {
            close_input_unless_excluded(host);
        }
        if self.config.shell == Shell::Slurm {
            // Leave the srun processes running, because killing them would end the job's steps.
            return;
        }
        self.await_agents(timeout, emit);
        self.close_links();
    }

    /// Stops the job on all hosts, waits for the agents and any final `backup`, and closes the
    /// remote shells. Reports to `emit` whatever could not be confirmed.
    fn stop_job(&mut self, backup: FinalBackup, emit: impl Fn(Instant, Event)) {
        self.request_stop();
        let mut unconfirmed_hosts = self.unreachable_job_hosts();
        self.await_agents(backup.stop_timeout(), &emit);
        unconfirmed_hosts.extend(self.close_links());

        if backup == FinalBackup::Expected
            && let Some(job) = &self.job
            && self.is_backup_unconfirmed(job)
        {
            let event = Event::BackupFailed(Failure::BackupUnconfirmed);
            emit(Instant::now(), event);
        }
        for host in unconfirmed_hosts {
            let text = format!(
                "host {host} is unreachable; if it is still running, its agent will exit after a \
                 timeout"
            );
            emit(Instant::now(), Event::Message(Level::Failures, text));
        }
    }

    /// Asks the agents to stop the job. Without a majority of the hosts, this launcher may be cut
    /// off from a healthy job. It then asks only the hosts that are up, because a queued `Stop`
    /// could arrive after the partition has healed, and end that job.
    fn request_stop(&mut self) {
        let job = self.job.as_ref();
        let is_drained = |host: &Host| job.is_some_and(|job| job.is_drained(&host.name));
        let in_job = self.hosts.iter().filter(|host| !is_drained(host)).count();
        let up = self.hosts.iter().filter(|it| it.state == State::Up).count();
        let has_majority = 2 * up > in_job;

        for host in &mut self.hosts {
            if host.state == State::Up || has_majority {
                host.send(Request::Stop);
            } else {
                close_input_unless_excluded(host);
            }
        }
    }

    /// Returns the names of the job's hosts that are not up, except for the excluded ones.
    fn unreachable_job_hosts(&self) -> Vec<String> {
        let job = self.job.as_ref();
        let mut unreachable = Vec::new();
        for host in &self.hosts {
            let runs_job = job.is_some_and(|job| job.hosts.contains(&host.name));
            if runs_job && !matches!(host.state, State::Up | State::Excluded) {
                unreachable.push(host.name.clone());
            }
        }
        unreachable
    }

    /// Waits up to `timeout` until the reachable agents have exited, and passes their last reports
    /// to `emit`. Another Ctrl-C ends the wait early: it kills the processes of a local run, and
    /// leaves remote hosts to stop on their own.
    fn await_agents(&mut self, timeout: Duration, emit: impl Fn(Instant, Event)) {
        let started_at = self.clock.now();
        let mut is_interrupted = false;
        loop {
            let now = self.clock.now();
            let is_awaited = |host: &Host| {
                let is_reachable = host.requests.is_some() || host.state == State::Up;
                host.is_link_open && is_reachable && now - host.last_seen < self.heartbeat_timeout
            };
            if now - started_at > timeout || !self.hosts.iter().any(is_awaited) {
                return;
            }
            // Act on a Ctrl-C only after the stop requests have had time to arrive, because it may
            // be a mere duplicate: `timeout(1)` sends its signal twice.
            if is_interrupted && now - started_at > EXIT_TIMEOUT {
                if !self.is_local() {
                    return;
                }
                // A local run has exactly one host.
                self.hosts[0].send(Request::Kill);
            }
            match self.inbox.recv_timeout(WAIT_MAX) {
                Ok((_, Input::Stop(StopCause::Interrupt))) => is_interrupted = true,
                Ok((at, Input::Link(index, event))) => {
                    self.hosts[index].last_seen = now;
                    if let Some(event) = self.handle_while_stopping(index, event) {
                        emit(at, event);
                    }
                }
                _ => {}
            }
        }
    }

    /// Handles an `event` from host number `index` during the shutdown, in which only the agent's
    /// exit and its last reports matter. Returns the event to show to the user, if there is one.
    fn handle_while_stopping(&mut self, index: usize, event: LinkEvent) -> Option<Event> {
        match event {
            LinkEvent::Closed(_) => self.hosts[index].is_link_open = false,
            // A local agent has no remote shell whose end could be awaited, so forget the host now.
            LinkEvent::Reply(Reply::Stopped) if self.is_local() => self.hosts.clear(),
            LinkEvent::Reply(Reply::Stopped) => self.hosts[index].has_stopped = true,
            LinkEvent::Reply(Reply::BackupFailed(failure)) => {
                return Some(Event::BackupFailed(failure));
            }
            LinkEvent::Reply(reply) => return self.display_event(index, &reply),
            LinkEvent::Opened(_) | LinkEvent::Heartbeat => {}
        }
        None
    }

    /// Ends the remote shells to all hosts. Returns the names of the hosts whose agents were still
    /// connected, and so have not confirmed their exit.
    fn close_links(&mut self) -> Vec<String> {
        let started_at = self.clock.now();
        let mut unconfirmed = Vec::new();
        for host in &mut self.hosts {
            if host.is_link_open && host.state == State::Up {
                unconfirmed.push(host.name.clone());
            }
            // Dropping the sender closes the shell's standard input.
            host.requests = None;
            let Some(mut link) = host.link.take() else {
                continue;
            };
            // A shell that has closed its output is about to exit, so wait briefly instead of
            // killing it.
            while !host.is_link_open
                && !link.has_exited()
                && self.clock.now() - started_at < EXIT_TIMEOUT
            {
                std::thread::sleep(POLL_PERIOD);
            }
            // This kills and reaps the shell unless it has exited.
            link.close();
        }
        unconfirmed
    }

    /// Whether a voter's host was lost during the shutdown, or all of them before it.
    fn is_backup_unconfirmed(&self, job: &Job) -> bool {
        let votes = |host: &Host| job.servers.iter().any(|it| job.hosts[it.host] == host.name);
        let mut voter_hosts = self.hosts.iter().filter(|it| self.is_local() || votes(it));
        if voter_hosts.clone().any(|it| it.has_stopped) {
            // `state` is still that from the start of the shutdown.
            voter_hosts.any(|it| it.state == State::Up && !it.has_stopped)
        } else {
            // There is no host if a local agent has stopped: `handle_while_stopping` removes it.
            voter_hosts.next().is_some()
        }
    }
}

/// Closes the connection to `host`, by dropping its sender, without stopping its agent.
fn close_input_unless_excluded(host: &mut Host) {
    if host.state != State::Excluded {
        host.requests = None;
    }
}
