//! The launcher's view of its hosts: which are reachable, reconnecting to lost ones, and stopping
//! them all. The job's recovery never depends on this view.
//!
//! ```text
//!   Connecting ── Hello ──► Up ◄── any message ── Silent
//!       ▲   │ closed        │ └──── no heartbeat ───► │
//!       │   ▼               │ closed                  │ closed
//!       └─ Closed ◄─────────┴─────────────────────────┘       any state ──► Excluded
//! ```
//!
//! A *link* is the remote shell that leads to a host's *agent*, which runs the job's processes
//! there. The *layout* is the job's current list of hosts and page servers. An excluded host is
//! contacted again after each change of the layout, unless it has been drained.

mod host;
mod shutdown;
#[cfg(test)]
mod tests;

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use super::Hosts;
use super::ssh::{Link, LinkEvent, Shell, bootstrap_script, executable_identity};
use crate::agent::Agent;
use crate::agent::site::Site;
use crate::clock::{ActiveClock, WAIT_MAX, format_duration};
use crate::decisions::final_checkpoint::StopCause;
use crate::error::{Context, Result, bail};
use crate::event::{Event, Input, Level};
use crate::job::{HostState, Job, Layout};
use crate::member::Failure;
use crate::protocol::{Reply, Request};
use crate::random;
use crate::threads::{Sink, sink};
pub(crate) use host::{Host, State};
pub(crate) use shutdown::FinalBackup;

/// Lower bound for the time without a heartbeat after which a host is reported as lost.
const MIN_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// A remote shell that is silent for this long is killed.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of consecutive reconnection attempts, which allows for a reboot.
const RECONNECTS_MAX: u32 = 25;

/// All hosts of a run.
pub(crate) struct Connections {
    pub(crate) config: Hosts,
    /// The absolute path of the data directory on every host.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) hosts: Vec<Host>,
    /// The id in the names of the run's agents.
    daemon_name_prefix: u64,
    /// The identity of this executable.
    identity: String,
    /// The job, once its cluster has fully started or this launcher has attached to it.
    pub(crate) job: Option<Job>,
    /// Whether this launcher may stop the job. A launcher that failed to attach must leave it
    /// running.
    pub(crate) may_stop_job: bool,
    /// Whether another launcher has started the job.
    pub(crate) has_attached: bool,
    /// Set once this launcher is about to stop the job.
    is_stopping_job: bool,
    /// What [`poll`](Self::poll) has left for its caller, with the times of arrival.
    pub(crate) pending: Vec<(Instant, Input)>,
    pub(crate) clock: ActiveClock,
    heartbeat_timeout: Duration,
    pub(crate) inputs: Sink<Input>,
    inbox: Receiver<(Instant, Input)>,
}

fn notice(text: String) -> (Instant, Input) {
    let message = Event::Message(Level::Failures, text);
    (Instant::now(), Input::Event(message))
}

fn warning(text: String) -> (Instant, Input) {
    let message = Event::Message(Level::Warnings, format!("warning: {text}"));
    (Instant::now(), Input::Event(message))
}

/// Makes `dir` absolute, and removes redundant slashes and dots.
fn normalize_dir(dir: &Path) -> Result<PathBuf> {
    let absolute = std::path::absolute(dir);
    let absolute = absolute.context("cannot resolve --dir against the working directory")?;
    Ok(PathBuf::from_iter(absolute.components()))
}

/// Derives the daemons' names from the normalized `dir`, so that a later launcher with the same
/// `--dir` finds the same daemons.
fn daemon_name_prefix(dir: Option<&Path>) -> u64 {
    match dir {
        Some(dir) => crc32fast::hash(dir.as_os_str().as_bytes()).into(),
        None => random(),
    }
}

impl Connections {
    /// Returns the data directory if this process sees in it the leases of all hosts that are up.
    /// The lease of a single host does not show that the directory is on a shared file system.
    pub(crate) fn shared_directory(&self) -> Option<&Path> {
        let up = self.hosts.iter().filter(|it| it.state == State::Up).count();
        (self.dir.as_deref()).filter(|it| up > 1 && crate::directory_lease::holders(it) >= up)
    }

    /// Creates the launcher's table of the hosts in `config`, without connecting to them yet. `dir`
    /// is the job's data directory, and `failure_timeout` determines when a silent host counts as
    /// lost.
    pub(crate) fn new(
        config: Hosts,
        dir: Option<&Path>,
        failure_timeout: Duration,
    ) -> Result<Self> {
        let dir = dir.map(normalize_dir).transpose()?;
        let (sender, inbox) = channel();
        Ok(Self {
            hosts: config.names.iter().map(|it| Host::new(it)).collect(),
            config,
            daemon_name_prefix: daemon_name_prefix(dir.as_deref()),
            dir,
            identity: String::new(),
            job: None,
            may_stop_job: false,
            has_attached: false,
            is_stopping_job: false,
            pending: Vec::new(),
            clock: ActiveClock::new(),
            heartbeat_timeout: MIN_HEARTBEAT_TIMEOUT.max(2 * failure_timeout),
            inputs: sink(&sender, |it| (Instant::now(), it)),
            inbox,
        })
    }

    /// Starts to connect to all listed hosts in parallel.
    pub(crate) fn connect(&mut self) -> Result<()> {
        if !self.is_local() {
            self.identity = executable_identity().context("cannot read the plurix executable")?;
            for index in 0..self.hosts.len() {
                self.open(index);
            }
        }
        Ok(())
    }

    /// Starts the agent of a run on this machine as a thread, and registers it as the only host,
    /// with the index 0. Its replies arrive as if they came from a remote host.
    pub(crate) fn start_local(&mut self, job: Job, site: Site) -> Result<()> {
        let inputs = self.inputs.clone();
        let replies = Arc::new(move |reply| inputs(Input::Link(0, LinkEvent::Reply(reply))));
        let requests = Some(Agent::spawn(job.clone(), 0, site, replies)?.requests);
        self.hosts.push(Host {
            state: State::Up,
            is_link_open: true,
            requests,
            ..Host::new("localhost")
        });
        self.job = Some(job);
        self.may_stop_job = true;
        // A thread cannot be lost, so it sends no heartbeats.
        self.heartbeat_timeout = Duration::MAX;
        Ok(())
    }

    /// Returns the indices of the hosts that are up.
    pub(crate) fn hosts_up(&self) -> Vec<usize> {
        let is_up = |index: &usize| self.hosts[*index].state == State::Up;
        (0..self.hosts.len()).filter(is_up).collect()
    }

    /// Whether more than half of all hosts are up.
    pub(crate) fn is_majority_up(&self) -> bool {
        2 * self.hosts_up().len() > self.hosts.len()
    }

    /// Returns the names of the hosts with these `indices`.
    pub(crate) fn names(&self, indices: &[usize]) -> Vec<String> {
        let name = |index: &usize| self.hosts[*index].name.clone();
        indices.iter().map(name).collect()
    }

    /// Sends `request` to all hosts that are up, whose answers are then awaited. Returns their
    /// indices.
    pub(crate) fn send_all(&mut self, request: &Request) -> Vec<usize> {
        let up = self.hosts_up();
        for index in &up {
            let host = &mut self.hosts[*index];
            host.answer = None;
            host.send(request.clone());
        }
        up
    }

    /// Excludes the hosts that are up, but have not answered the latest request.
    pub(crate) fn exclude_unanswered(&mut self, problem: &str) {
        for host in self.hosts.iter_mut().filter(|it| it.is_awaited()) {
            host.exclude(problem.to_owned());
        }
    }

    fn is_local(&self) -> bool {
        self.config.shell == Shell::None
    }

    /// Keeps the agents running until this launcher stops them.
    pub(crate) fn defer_agent_exits(&mut self) {
        self.is_stopping_job = true;
        for host in &self.hosts {
            host.send(Request::Hold);
        }
    }

    /// Handles the report that a process on host number `index` has received a stop signal. Asks
    /// the whole run to stop, unless only that host is going away (it is probably shutting down).
    fn on_signaled(&mut self, index: usize) {
        let name = self.hosts[index].name.clone();
        if self.hosts[index].is_leaving && self.continues_without_leaving_hosts() {
            let text = format!("host {name} has received a stop signal");
            self.pending.push(notice(text));
            return;
        }

        // The agents must keep running until this launcher has taken the final checkpoint. A
        // launcher lacks `may_stop_job` while attaching, and after another has taken the job over.
        let is_resumable = self.dir.is_some();
        let is_starting = self.job.is_none();
        if is_resumable && (self.may_stop_job || is_starting) {
            self.defer_agent_exits();
        }
        let cause = StopCause::Reported(format!("host {name}"));
        self.pending.push((Instant::now(), Input::Stop(cause)));
    }

    /// Whether the job is meant to continue, and the hosts that stay have a quorum of its voters.
    fn continues_without_leaving_hosts(&self) -> bool {
        let stays = |name: &str| {
            let mut hosts = self.hosts.iter();
            hosts.any(|it| it.name == name && it.state == State::Up && !it.is_leaving)
        };
        !self.is_stopping_job && self.job.as_ref().is_some_and(|job| job.has_quorum(stays))
    }

    /// Returns the arguments for the agent on host number `index`. The daemon's name identifies the
    /// run and the host, so a reconnection finds the same daemon.
    fn agent_arguments(&self, index: usize) -> String {
        let host_hash = crc32fast::hash(self.hosts[index].name.as_bytes());
        let is_slurm = self.config.is_slurm();
        let in_step = if is_slurm { " --in-step" } else { "" };
        format!(
            "--name={:x}-{host_hash:x}{in_step}",
            self.daemon_name_prefix
        )
    }

    /// Starts a remote shell (`ssh` or `srun`) that connects to the agent on host number `index`,
    /// and closes any earlier one. The shell's events arrive later in `poll`. If the shell cannot
    /// be started, only records the problem, and the host stays disconnected.
    fn open(&mut self, index: usize) {
        let arguments = self.agent_arguments(index);
        let host = &mut self.hosts[index];
        if let Some(link) = host.link.take() {
            link.close();
        }
        host.last_seen = self.clock.now();

        let inputs = self.inputs.clone();
        let events = move |event| inputs(Input::Link(index, event));
        let open_link = |script| Link::open(&self.config.shell, &host.name, script, events);
        match bootstrap_script(&self.identity, &arguments).and_then(open_link) {
            Ok(link) => {
                host.link = Some(link);
                host.is_link_open = true;
                host.state = State::Connecting;
            }
            Err(error) => host.problem = format!("cannot start the remote shell: {error}"),
        }
    }

    /// Handles the inputs that have arrived, after waiting up to `wait` for the first, and then
    /// applies the hosts' timeouts. Inputs that do not concern a connection are left in `pending`
    /// for the caller.
    ///
    /// # Errors
    /// If the job cannot continue: it was stopped, or too many hosts have reported a failure.
    pub(crate) fn poll(&mut self, wait: Duration) -> Result<()> {
        let mut next = self.inbox.recv_timeout(wait.min(WAIT_MAX)).ok();
        while let Some((at, input)) = next {
            match input {
                Input::Link(index, event) => self.handle(index, at, event)?,
                input => self.pending.push((at, input)),
            }
            next = self.inbox.try_recv().ok();
        }
        for index in 0..self.hosts.len() {
            self.apply_timeouts(index);
        }
        Ok(())
    }

    /// Handles an `event` of the link (the remote shell) to host number `index`, which has arrived
    /// `at` that instant. Any event is a sign of life. Fails if the job cannot continue.
    fn handle(&mut self, index: usize, at: Instant, event: LinkEvent) -> Result<()> {
        let host = &mut self.hosts[index];
        host.last_seen = self.clock.now();
        match event {
            LinkEvent::Closed(problem) => {
                host.requests = None;
                host.is_link_open = false;
                self.mark_lost(index, State::Closed, problem);
                return Ok(());
            }
            LinkEvent::Opened(requests) => host.requests = Some(requests),
            // The host was excluded from the run before its agent answered, so stop that agent now.
            LinkEvent::Reply(Reply::Hello(_)) if host.state == State::Excluded => {
                host.send(Request::Stop);
            }
            _ if host.state == State::Excluded => {}
            LinkEvent::Heartbeat => {}
            LinkEvent::Reply(reply) => self.handle_reply(index, at, reply)?,
        }
        let host = &mut self.hosts[index];
        if host.state == State::Silent {
            host.state = State::Up;
            let text = format!("host {} responds again", host.name);
            self.pending.push(notice(text));
        }
        Ok(())
    }

    /// Converts a `reply` from host number `index` into an event for the user, if the reply is
    /// purely informational. Returns `None` for a reply that the launcher must act on.
    fn display_event(&self, index: usize, reply: &Reply) -> Option<Event> {
        let host = (!self.is_local()).then(|| self.hosts[index].name.clone());
        let prefix = host.as_ref().map(|name| format!("host {name}: "));
        let prefix = prefix.unwrap_or_default();
        Some(match reply {
            Reply::Member(member, report) => Event::Member(*member, host, report.clone()),
            Reply::Memory(member, bytes) => Event::Memory(*member, *bytes),
            Reply::Notice(text) => Event::Message(Level::Failures, prefix + text),
            Reply::Warning(text) => Event::Message(Level::Warnings, prefix + "warning: " + text),
            _ => return None,
        })
    }

    /// Handles a `reply` of the agent on host number `index`: updates the launcher's view of that
    /// host, and queues any events for the run in `pending`. Fails if the job cannot continue.
    fn handle_reply(&mut self, index: usize, at: Instant, reply: Reply) -> Result<()> {
        if let Some(event) = self.display_event(index, &reply) {
            self.pending.push((at, Input::Event(event)));
            return Ok(());
        }
        let is_local = self.is_local();
        let host = &mut self.hosts[index];
        let events = &mut self.pending;
        let name = host.name.clone();
        match reply {
            Reply::Hello(running_job) => self.on_hello(index, running_job),
            Reply::Layout(layout) => self.adopt_layout(*layout),
            // Only an agent that runs the job sends this, so any reconnection has succeeded.
            Reply::Stations(stations) => {
                host.stations = Some(stations);
                host.reconnects = 0;
            }
            Reply::Signaled { is_leaving } => {
                host.is_leaving = is_leaving;
                self.on_signaled(index);
            }
            Reply::Stopped => {
                host.has_stopped = true;
                // A remote link stays open until `LinkEvent::Closed`, which a local agent, having
                // no remote shell, never causes.
                host.is_link_open = !is_local;
            }
            Reply::Alert(member, alert) => events.push((at, Input::Alert(member, alert))),
            Reply::BackupFailed(failure) => events.push(notice(format!("host {name}: {failure}"))),
            Reply::Failed(failure) if is_local => return Err(failure.into()),
            Reply::Failed(problem) => self.on_host_failed(index, &problem)?,
            Reply::Retired(reason) => self.on_retired(index, &reason)?,
            // Another launcher has stopped the job before this one could attach to it.
            Reply::Stopping if self.job.is_none() && host.running_job.is_some() => {
                bail!(Refused: "the job on host {name} has ended");
            }
            Reply::Stopping => {
                bail!(Refused: "another plurix run with the same --dir has stopped the job")
            }
            // Any other reply answers a request, and the code that has sent the request takes it.
            answer => host.answer = Some(answer),
        }
        Ok(())
    }

    /// Handles the first message on a new connection to host number `index`, in which its agent
    /// names the job that it runs, if any. Marks the host as up, and sends it this launcher's job.
    /// A host that has failed is instead excluded again, unless it already runs that job.
    fn on_hello(&mut self, index: usize, running_job: Option<Box<Job>>) {
        let host = &mut self.hosts[index];
        let own_id = self.job.as_ref().map(|it| it.id);
        let runs_own_job = running_job.as_ref().is_some_and(|it| Some(it.id) == own_id);
        if host.has_failed && !runs_own_job {
            // Only `plurix add-host` may restart the job on a failed host. Leave the agent running,
            // in case that command is using it. The command then changes the layout, which makes
            // this launcher reconnect.
            host.exclude_and_disconnect();
            return;
        }

        host.mark_up(running_job);
        if host.reconnects > 0 {
            let text = format!("reconnected to host {}", host.name);
            self.pending.push(notice(text));
        }

        // The job's hosts and page servers may have changed while this launcher was disconnected.
        if let Some(layout) = host.running_job.as_ref().map(|it| it.layout()) {
            self.adopt_layout(layout);
        }
        self.send_job(index);
    }

    /// Handles the report that host number `index` has retired: it can no longer run stations,
    /// because of `reason`. Warns the user, or fails if no other host can take the stations over.
    fn on_retired(&mut self, index: usize, reason: &Failure) -> Result<()> {
        self.hosts[index].is_retired = true;
        let name = &self.hosts[index].name;
        let is_usable = |host: &Host| !host.is_retired && host.state == State::Up;
        if !self.hosts.iter().any(is_usable) {
            bail!(Hosts: "no host is left that can run stations; on host {name}, {reason}");
        }
        let text = format!("moving the stations of host {name} to other hosts: {reason}");
        self.pending.push(warning(text));
        Ok(())
    }

    /// Excludes host number `index` from the run, because its agent has failed with `problem`.
    /// Fails if the remaining hosts have no quorum of the job's page servers.
    fn on_host_failed(&mut self, index: usize, problem: &Failure) -> Result<()> {
        self.mark_lost(index, State::Excluded, problem.to_string());
        self.hosts[index].has_failed = true;
        let is_usable = |name: &str| {
            let host = self.hosts.iter().find(|it| it.name == name);
            host.is_some_and(|it| it.state != State::Excluded && !it.has_failed)
        };
        if let Some(job) = &self.job
            && !job.has_quorum(is_usable)
        {
            let name = &self.hosts[index].name;
            bail!(Hosts: "too few page servers are left after host {name} failed: {problem}");
        }
        Ok(())
    }

    fn adopt_layout(&mut self, layout: Layout) {
        if self.job.as_mut().is_some_and(|job| job.adopt(layout)) {
            self.follow_layout();
        }
    }

    /// Updates the connections after the job's list of hosts has changed: stops using the hosts
    /// that have been drained (removed from the job), and prepares those that have been added.
    /// `apply_timeouts` later connects to each host whose state is `Closed`.
    pub(crate) fn follow_layout(&mut self) {
        let Some(job) = &self.job else {
            return;
        };
        for (name, state) in job.hosts.iter().zip(&job.states) {
            let is_drained = *state == HostState::Drained;
            let Some(host) = self.hosts.iter_mut().find(|it| it.name == *name) else {
                if !is_drained {
                    self.hosts.push(Host::new(name));
                }
                continue;
            };
            let is_excluded = host.state == State::Excluded;
            if is_drained && !is_excluded {
                // A drained agent exits automatically. Disconnect anyway, in case the agent runs no
                // job and so never learns of the drain.
                host.exclude_and_disconnect();
                let text = format!("host {name} has been drained");
                self.pending.push(notice(text));
            } else if !is_drained && is_excluded {
                // `plurix add-host` may have brought the host back, which the layout does not show
                // for a lost or failed host. So connect, and let `on_hello` decide.
                host.allow_reconnection();
            }
        }
    }

    /// Sends the job to host number `index`, so that its agent runs its part of the job. Excludes
    /// the host instead if it is not part of the job. Does nothing while the cluster is still
    /// forming, because `self.job` is set only afterwards.
    pub(crate) fn send_job(&mut self, index: usize) {
        let Some(job) = &self.job else {
            return;
        };
        let host = &mut self.hosts[index];
        // The host's position in the job can differ from its index among the connections.
        match job.host_index(&host.name) {
            Some(position) if !job.is_drained(&host.name) => host.send(Request::Start {
                job: Box::new(job.clone()),
                host: position,
            }),
            _ => host.exclude("it is not part of the running job".to_owned()),
        }
    }

    /// Puts host number `index`, which is unusable because of `problem`, into `new_state`, unless
    /// it is excluded. Warns the user if the host was up until now, or is now excluded, but not
    /// after each failed reconnection.
    fn mark_lost(&mut self, index: usize, new_state: State, problem: String) {
        let host = &mut self.hosts[index];
        if host.state == State::Excluded {
            return;
        }
        let is_news = host.state == State::Up || new_state == State::Excluded;
        // The start-up reports such problems itself.
        let is_starting = self.job.is_none();
        if is_news && !is_starting {
            let text = format!("lost host {}: {problem}", host.name);
            self.pending.push(warning(text));
        }
        host.state = new_state;
        host.problem = problem;
    }

    /// Applies the timeouts of host number `index`: marks it as silent if its heartbeats are
    /// missing, kills a remote shell that hangs, and reconnects with an exponential back-off once
    /// the job runs. Excludes the host after `RECONNECTS_MAX` attempts.
    fn apply_timeouts(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let silence = self.clock.now() - host.last_seen;
        let is_shell_hung = silence > LINK_TIMEOUT.max(self.heartbeat_timeout);
        match host.state {
            State::Up if silence > self.heartbeat_timeout => {
                let timeout = format_duration(self.heartbeat_timeout);
                self.mark_lost(index, State::Silent, format!("no response for {timeout}"));
            }
            // Killing the shell leads to `Closed`, and so to a reconnection. `srun` is spared,
            // because killing it would cancel the job step. Slurm ends the step itself if the node
            // is down.
            State::Connecting | State::Silent
                if is_shell_hung && self.config.shell != Shell::Slurm =>
            {
                if let Some(link) = &host.link {
                    link.kill();
                }
            }
            State::Closed if self.job.is_some() && host.reconnects >= RECONNECTS_MAX => {
                let name = &host.name;
                let problem = &host.problem;
                self.pending.push(warning(format!(
                    "giving up on host {name} after {RECONNECTS_MAX} attempts: {problem}"
                )));
                host.state = State::Excluded;
            }
            State::Closed if self.job.is_some() && silence >= host.reconnect_delay() => {
                host.reconnects += 1;
                self.open(index);
            }
            _ => {}
        }
    }
}
