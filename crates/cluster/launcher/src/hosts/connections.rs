//! The launcher's view of its hosts: which are reachable, reconnecting to lost ones, and stopping
//! them all. The job's recovery never depends on this view.
//!
//! ```text
//!   Connecting ── Hello ──► Up ◄── any message ── Silent
//!       ▲   │ closed        │ └──── no heartbeat ───► │
//!       │   ▼               │ closed                  │ closed
//!       └─ Closed ◄─────────┴─────────────────────────┘       any state ──► Excluded
//! ```

use std::os::unix::ffi::OsStrExt;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel};
use std::time::Duration;

use anyhow::{Context, bail};

use super::Hosts;
use super::layout::{HostState, Layout};
use super::link::{Link, LinkEvent, Shell, bootstrap_script, executable_identity};
use super::protocol::{Job, Reply, Request, Stations};
use crate::backup::{FINAL_BACKUP_GRACE, FINAL_BACKUP_UNCONFIRMED};
use crate::resume_gate::Resumption;
use crate::run::clock::ActiveClock;
use crate::run::kill_spec::MemberId;
use crate::run::random;
use crate::units::format_duration;

/// Lower bound for the time without a heartbeat after which a host is reported as lost.
const MIN_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// A remote shell that is silent for this long is killed.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before the first reconnection attempt. It doubles up to [`LINK_TIMEOUT`].
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of consecutive reconnection attempts, which allows for a reboot.
const RECONNECTS_MAX: u32 = 25;
/// Deadline for agents to stop. A page server may have to write a last checkpoint.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for remote shells to deliver a request, or to exit after their agents have.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_PERIOD: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Connecting,
    Up,
    Silent,
    Closed,
    /// Not used for the rest of this run.
    Excluded,
}

/// One host. Times are on the [`Connections`]'s clock.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) state: State,
    /// Why the host is not up.
    pub(super) problem: String,
    /// The fully started job, if any, that the host's agent was running when the launcher
    /// connected.
    pub(super) running_job: Option<Box<Job>>,
    /// The answer to the latest request.
    pub(super) answer: Option<Reply>,
    /// The agent's latest report of its stations.
    pub(super) stations: Option<Stations>,
    /// Set once the agent has stopped its processes because the host has been drained.
    pub(super) has_left: bool,
    pub(super) last_seen: Duration,
    /// Set if the host cannot run stations.
    is_retired: bool,
    /// Set if the agent has announced that it will exit after a checkpoint.
    is_leaving: bool,
    script: Vec<u8>,
    link: Option<Link>,
    /// Set until the link has delivered its last event.
    is_linked: bool,
    requests: Option<SyncSender<Request>>,
    reconnects: u32,
}

impl Host {
    /// Returns the host `name` of the run with the id `run`, before it is connected. `identity` is
    /// that of this executable.
    fn new(name: &str, config: &Hosts, run: u64, identity: &str) -> anyhow::Result<Self> {
        let is_slurm = config.shell == Shell::Slurm;
        let in_step = if is_slurm { " --in-step" } else { "" };
        let host = crc32fast::hash(name.as_bytes());
        let arguments = format!("--name={run:x}-{host:x}{in_step}");
        Ok(Self {
            name: name.to_owned(),
            state: State::Closed,
            problem: "the remote shell does not respond".to_owned(),
            running_job: None,
            answer: None,
            stations: None,
            has_left: false,
            last_seen: Duration::ZERO,
            script: bootstrap_script(identity, &arguments)?,
            is_retired: false,
            is_leaving: false,
            link: None,
            is_linked: false,
            requests: None,
            reconnects: 0,
        })
    }

    pub(super) fn send(&self, request: Request) {
        // A link that has closed or does not drain is detected by its missing heartbeats.
        let _ = self.requests.as_ref().map(|it| it.try_send(request));
    }

    /// Stops using this host, and stops its agent if that is reachable.
    pub(super) fn exclude(&mut self, problem: String) {
        self.send(Request::Stop);
        (self.state, self.problem) = (State::Excluded, problem);
    }
}

/// An event from a host, for the supervisor to print or count.
#[derive(Debug)]
pub(in crate::run) enum HostEvent {
    Line(MemberId, String),
    Exited(MemberId, String),
    /// A stop signal on the named host applies to the whole job.
    Signaled(String),
    Notice(String),
    Warning(String),
}

/// All hosts of a run.
#[derive(Debug)]
pub(in crate::run) struct Connections {
    pub(super) config: Hosts,
    pub(super) hosts: Vec<Host>,
    /// The id in the names of the run's agents.
    run: u64,
    /// The identity of this executable.
    identity: String,
    /// The job, once its cluster has fully started or this launcher has attached to it.
    pub(super) job: Option<Job>,
    /// Whether this launcher may stop the job. A launcher that failed to attach must leave it
    /// running.
    pub(in crate::run) is_owner: bool,
    /// Whether another launcher has started the job.
    pub(in crate::run) has_attached: bool,
    /// Set once this launcher is about to stop the job.
    is_holding: bool,
    /// Peak resident memory of any station and of any page server, in bytes.
    pub(in crate::run) peak_bytes: (u64, u64),
    /// The error message of a page server whose final backup failed.
    pub(in crate::run) backup_error: Option<String>,
    /// Events that the next [`poll`](Self::poll) returns.
    pending: Vec<HostEvent>,
    pub(super) clock: ActiveClock,
    heartbeat_timeout: Duration,
    events: Sender<(usize, LinkEvent)>,
    inbox: Receiver<(usize, LinkEvent)>,
}

impl Connections {
    /// Starts to connect to all hosts in parallel.
    pub(in crate::run) fn connect(
        config: Hosts,
        failure_timeout: Duration,
    ) -> anyhow::Result<Self> {
        let identity = executable_identity().context("cannot read the plurix executable")?;
        // Derive agent names from the data directory and the host, so that a later launcher finds
        // the same agents.
        let run = config.dir.as_ref().map_or_else(random, |dir| {
            crc32fast::hash(dir.as_os_str().as_bytes()).into()
        });
        let hosts = config
            .names
            .iter()
            .map(|name| Host::new(name, &config, run, &identity));
        let (events, inbox) = channel();
        let mut remote = Self {
            hosts: hosts.collect::<anyhow::Result<_>>()?,
            config,
            run,
            identity,
            job: None,
            is_owner: false,
            has_attached: false,
            is_holding: false,
            peak_bytes: (0, 0),
            backup_error: None,
            pending: Vec::new(),
            clock: ActiveClock::new(),
            heartbeat_timeout: MIN_HEARTBEAT_TIMEOUT.max(2 * failure_timeout),
            events,
            inbox,
        };
        (0..remote.hosts.len()).for_each(|index| remote.open(index));
        Ok(remote)
    }

    /// The data directory on the hosts.
    pub(in crate::run) fn dir(&self) -> Option<&std::path::Path> {
        self.config.dir.as_deref()
    }

    /// Whether the agents run in Slurm job steps.
    pub(in crate::run) fn uses_srun(&self) -> bool {
        self.config.shell == Shell::Slurm
    }

    /// Keeps the agents running until this launcher stops them.
    pub(in crate::run) fn hold(&mut self) {
        self.is_holding = true;
        self.hosts.iter().for_each(|it| it.send(Request::Hold));
    }

    /// Decides whether a stop signal on one host stops the job, or only removes that host.
    fn on_signaled(&mut self, index: usize, is_leaving: bool) {
        self.hosts[index].is_leaving = is_leaving;
        let remains = |name: &str| {
            let mut hosts = self.hosts.iter();
            hosts.any(|it| it.name == name && it.state == State::Up && !it.is_leaving)
        };
        let name = self.hosts[index].name.clone();
        if is_leaving && !self.is_holding && self.job.iter().any(|it| it.has_quorum(remains)) {
            let text = format!("host {name} has received a stop signal");
            self.pending.push(HostEvent::Notice(text));
            return;
        }
        if self.config.dir.is_some() && (self.is_owner || self.job.is_none()) {
            self.hold();
        }
        self.pending.push(HostEvent::Signaled(name));
    }

    /// Returns the job's stations if they were started on an existing heap.
    pub(in crate::run) fn resumption(&self) -> Option<Resumption> {
        let job = self.job.as_ref()?;
        job.all_servers()
            .any(|it| it.is_seed)
            .then_some(Resumption {
                id: job.id,
                stations: job.homes.len() as u32,
            })
    }

    fn open(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        host.link.take().into_iter().for_each(Link::close);
        host.last_seen = self.clock.now();
        let events = (index, self.events.clone());
        match Link::open(&self.config.shell, &host.name, host.script.clone(), events) {
            Ok(link) => {
                (host.link, host.is_linked) = (Some(link), true);
                host.state = State::Connecting;
            }
            Err(error) => host.problem = format!("cannot start the remote shell: {error}"),
        }
    }

    /// Handles the events that have arrived, after waiting up to `wait` for the first.
    ///
    /// # Errors
    /// If the job cannot continue: it was stopped, or too many hosts have reported a failure.
    pub(in crate::run) fn poll(&mut self, wait: Duration) -> anyhow::Result<Vec<HostEvent>> {
        let mut next = self.inbox.recv_timeout(wait).ok();
        while let Some((index, event)) = next {
            self.handle(index, event)?;
            next = self.inbox.try_recv().ok();
        }
        (0..self.hosts.len()).for_each(|index| self.check(index));
        Ok(std::mem::take(&mut self.pending))
    }

    fn handle(&mut self, index: usize, event: LinkEvent) -> anyhow::Result<()> {
        let host = &mut self.hosts[index];
        host.last_seen = self.clock.now();
        match event {
            LinkEvent::Closed(problem) => {
                (host.requests, host.is_linked) = (None, false);
                self.mark_lost(index, State::Closed, problem);
                return Ok(());
            }
            LinkEvent::Opened(requests) => host.requests = Some(requests),
            LinkEvent::Reply(Reply::Hello(_)) if host.state == State::Excluded => {
                host.send(Request::Stop);
            }
            _ if host.state == State::Excluded => {}
            LinkEvent::Copying | LinkEvent::Heartbeat => {}
            LinkEvent::Reply(reply) => self.handle_reply(index, reply)?,
        }
        let host = &mut self.hosts[index];
        if host.state == State::Silent {
            host.state = State::Up;
            let text = format!("host {} responds again", host.name);
            self.pending.push(HostEvent::Notice(text));
        }
        Ok(())
    }

    fn handle_reply(&mut self, index: usize, reply: Reply) -> anyhow::Result<()> {
        let (host, events) = (&mut self.hosts[index], &mut self.pending);
        let name = host.name.clone();
        match reply {
            Reply::Hello(running_job) => {
                (host.state, host.running_job) = (State::Up, running_job);
                (host.is_retired, host.is_leaving) = (false, false);
                if host.reconnects > 0 {
                    events.push(HostEvent::Notice(format!("reconnected to host {name}")));
                }
                if let Some(layout) = host.running_job.as_ref().map(|it| it.layout()) {
                    self.adopt(layout)?;
                }
                self.send_job(index);
            }
            Reply::Layout(layout) => self.adopt(*layout)?,
            Reply::Stations(stations) => host.stations = Some(stations),
            Reply::Signaled { is_leaving } => self.on_signaled(index, is_leaving),
            Reply::Left => host.has_left = true,
            Reply::Line { member, text } => events.push(HostEvent::Line(member, text)),
            Reply::Exited { member, cause } => events.push(HostEvent::Exited(member, cause)),
            Reply::Notice(text) | Reply::BackupFailed(text) => {
                events.push(HostEvent::Notice(format!("host {name}: {text}")));
            }
            Reply::Memory {
                station_bytes,
                server_bytes,
            } => {
                let (station, server) = self.peak_bytes;
                self.peak_bytes = (station.max(station_bytes), server.max(server_bytes));
                // Only an agent that runs the job sends memory reports, so any reconnection has
                // succeeded.
                host.reconnects = 0;
            }
            Reply::Failed(problem) => {
                self.mark_lost(index, State::Excluded, problem.clone());
                let is_usable = |name: &str| {
                    let host = self.hosts.iter().find(|it| it.name == name);
                    host.is_some_and(|it| it.state != State::Excluded)
                };
                if self.job.iter().any(|job| !job.has_quorum(is_usable)) {
                    bail!("too few page servers are left after host {name} failed: {problem}");
                }
            }
            Reply::Retired(reason) => {
                host.is_retired = true;
                let is_usable = |host: &Host| !host.is_retired && host.state == State::Up;
                if !self.hosts.iter().any(is_usable) {
                    bail!("no host is left that can run stations; on host {name}, {reason}");
                }
                let text = format!("moving the stations of host {name} to other hosts: {reason}");
                events.push(HostEvent::Warning(text));
            }
            Reply::Stopping if self.job.is_none() && host.running_job.is_some() => {
                bail!("the job on host {name} has ended");
            }
            Reply::Stopping => bail!("another plurix run with the same --dir has stopped the job"),
            answer @ (Reply::Reserved
            | Reply::Waiting(_)
            | Reply::InUse(_)
            | Reply::Prepared(_)
            | Reply::Reached(_)
            | Reply::Examined(_)
            | Reply::Resumed(_)
            | Reply::Committed) => {
                host.answer = Some(answer);
            }
        }
        Ok(())
    }

    fn adopt(&mut self, layout: Layout) -> anyhow::Result<()> {
        match self.job.as_mut().is_some_and(|job| job.adopt(layout)) {
            true => self.follow_layout(),
            false => Ok(()),
        }
    }

    /// Stops using the hosts that have been drained, and connects to those that have been added.
    pub(super) fn follow_layout(&mut self) -> anyhow::Result<()> {
        let Some(job) = &self.job else {
            return Ok(());
        };
        for (name, state) in job.hosts.iter().zip(&job.states) {
            let known = self.hosts.iter_mut().find(|it| it.name == *name);
            match (known, *state == HostState::Drained) {
                (None, false) => {
                    let host = Host::new(name, &self.config, self.run, &self.identity)?;
                    self.hosts.push(host);
                }
                (Some(host), false) if host.state == State::Excluded => {
                    host.reconnects = 0;
                    host.state = match host.is_linked {
                        true => State::Connecting,
                        false => State::Closed,
                    };
                }
                (Some(host), true) if host.state != State::Excluded => {
                    // The agent exits automatically. Close the link in case it runs no job.
                    (host.state, host.requests) = (State::Excluded, None);
                    let text = format!("host {name} has been drained");
                    self.pending.push(HostEvent::Notice(text));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends the job, if its cluster has fully started, to a host so that the host starts its
    /// members.
    pub(super) fn send_job(&mut self, index: usize) {
        let (Some(job), host) = (&self.job, &mut self.hosts[index]) else {
            return;
        };
        match (job.host_index(&host.name)).filter(|_| !job.is_drained(&host.name)) {
            Some(position) => host.send(Request::Start {
                job: Box::new(job.clone()),
                host: position,
            }),
            None => host.exclude("it is not part of the running job".to_owned()),
        }
    }

    fn mark_lost(&mut self, index: usize, state: State, problem: String) {
        let host = &mut self.hosts[index];
        if host.state == State::Excluded {
            return;
        }
        // Problems during start-up are reported when the host is excluded.
        if self.job.is_some() && (host.state == State::Up || state == State::Excluded) {
            let text = format!("lost host {}: {problem}", host.name);
            self.pending.push(HostEvent::Warning(text));
        }
        (host.state, host.problem) = (state, problem);
    }

    /// Applies the timeouts of one host.
    fn check(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let silent = self.clock.now() - host.last_seen;
        let delay = LINK_TIMEOUT.min(RECONNECT_DELAY * (1 << host.reconnects.min(16)));
        match host.state {
            State::Up if silent > self.heartbeat_timeout => {
                let timeout = format_duration(self.heartbeat_timeout);
                self.mark_lost(index, State::Silent, format!("no response for {timeout}"));
            }
            // Killing srun would cancel the step. Slurm ends the step itself if the node is down.
            State::Connecting | State::Silent
                if silent > LINK_TIMEOUT.max(self.heartbeat_timeout)
                    && self.config.shell != Shell::Slurm =>
            {
                host.link.iter().for_each(Link::kill);
            }
            State::Closed if self.job.is_some() && host.reconnects >= RECONNECTS_MAX => {
                let (name, problem) = (&host.name, &host.problem);
                self.pending.push(HostEvent::Warning(format!(
                    "giving up on host {name} after {RECONNECTS_MAX} attempts: {problem}"
                )));
                host.state = State::Excluded;
            }
            State::Closed if self.job.is_some() && silent >= delay => {
                host.reconnects += 1;
                self.open(index);
            }
            _ => {}
        }
    }

    /// Ends the run on all hosts, or only detaches if this launcher is not the owner. Stops waiting
    /// when `should_abort` returns `true`. Returns the hosts that did not confirm.
    pub(in crate::run) fn shut_down(
        &mut self,
        has_backup: bool,
        mut should_abort: impl FnMut() -> bool,
    ) -> Vec<String> {
        let is_up = |host: &Host| host.state == State::Up;
        // If this launcher reaches no majority of the hosts, send `Stop` only to those that are up.
        // A queued `Stop` could arrive after the partition heals and end a healthy job.
        let is_counted = |host: &&Host| !self.job.iter().any(|job| job.is_drained(&host.name));
        let counted = self.hosts.iter().filter(is_counted).count();
        let is_partitioned = 2 * self.hosts.iter().filter(|it| is_up(it)).count() <= counted;
        let mut unconfirmed = Vec::new();
        for host in &mut self.hosts {
            if self.is_owner && (is_up(host) || !is_partitioned) {
                host.send(Request::Stop);
            } else if host.state != State::Excluded {
                host.requests = None;
            }
            let runs_job = self.job.iter().any(|it| it.hosts.contains(&host.name));
            if runs_job && !is_up(host) && host.state != State::Excluded {
                unconfirmed.push(host.name.clone());
            }
        }
        if !self.is_owner && self.config.shell == Shell::Slurm {
            // Leave the srun processes running, because killing them would end the job's steps.
            return Vec::new();
        }
        let started_at = self.clock.now();
        let timeout = STOP_TIMEOUT + FINAL_BACKUP_GRACE * u32::from(has_backup);
        while self.clock.now() - started_at < timeout {
            let now = self.clock.now();
            // Honor a second signal only after the requests have been sent, because `timeout(1)`
            // sends two signals.
            if now - started_at > EXIT_TIMEOUT && should_abort() {
                break;
            }
            let is_stopping = |host: &Host| {
                let is_reachable = host.requests.is_some() || is_up(host);
                host.is_linked && is_reachable && now - host.last_seen < self.heartbeat_timeout
            };
            if !self.hosts.iter().any(is_stopping) {
                break;
            }
            if let Ok((index, event)) = self.inbox.recv_timeout(POLL_PERIOD) {
                let host = &mut self.hosts[index];
                host.last_seen = now;
                match event {
                    LinkEvent::Closed(_) => host.is_linked = false,
                    LinkEvent::Reply(Reply::BackupFailed(error)) => self.backup_error = Some(error),
                    _ => {}
                }
            }
        }
        let started_at = self.clock.now();
        for host in &mut self.hosts {
            if host.is_linked && is_up(host) {
                if has_backup && self.is_owner {
                    (self.backup_error).get_or_insert_with(|| FINAL_BACKUP_UNCONFIRMED.to_owned());
                }
                unconfirmed.push(host.name.clone());
            }
            host.requests = None;
            let Some(mut link) = host.link.take() else {
                continue;
            };
            while !host.is_linked
                && !link.has_exited()
                && self.clock.now() - started_at < EXIT_TIMEOUT
            {
                std::thread::sleep(POLL_PERIOD);
            }
            link.close();
        }
        unconfirmed.retain(|_| self.is_owner);
        unconfirmed
    }
}
