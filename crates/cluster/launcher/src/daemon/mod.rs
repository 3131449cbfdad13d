//! The daemon that runs the agent on each of several hosts, detached from the remote shell. It
//! executes the requests of launchers, and decides when to exit if none is connected.

mod relay;

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use rustix::process::{Signal, set_parent_process_death_signal, setsid};

use crate::agent::site::Site;
use crate::agent::{Agent, server_dirs};
use crate::checkpoint::{self, CheckpointError};
use crate::clock::{ActiveClock, WAIT_MAX};
use crate::cluster::Cluster;
use crate::decisions::stop_signal::{Reaction, StopSignal};
use crate::doctor::{check_resume, examine};
use crate::error::{Context, Error, Result};
use crate::hosts::addresses::{Responder, reach};
use crate::job::{Job, cpus};
use crate::lease::Lease;
use crate::member::{Alert, Failure};
use crate::protocol::{HostInfo, Reply, Request, spawn_writer};
use crate::signals;
use crate::threads::{Sink, sink, spawn};
use relay::is_same_user;
pub use relay::relay;

/// Failure timeout that the daemon uses until it receives a job, which has its own.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of failure timeouts to wait for a new launcher after the connection has closed.
const SHORT_GRACE_TIMEOUTS: u32 = 5;
/// Number of failure timeouts to wait for a silent launcher, or for a cluster without a leader or
/// stations.
const LONG_GRACE_TIMEOUTS: u32 = 30;
/// Deadline for the last messages to reach a launcher before the daemon exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

enum Input {
    Connected(UnixStream),
    /// A request or heartbeat from the launcher with this number.
    Received(u64, Option<Request>),
    /// The outcome of the `Reserve` request of the launcher with this number.
    Reserved(u64, Result<Lease>),
    Closed(u64),
    /// A reply of the agent that runs the job with this id.
    Agent(u64, Reply),
    Checkpointed(Result<(), CheckpointError>),
    Terminate,
}

/// This host's part of a job.
struct Members {
    agent: Agent,
    job: Job,
    cluster: Cluster,
    /// The latest `Stations` and `Retired` replies, for launchers that attach later.
    stations: Option<Reply>,
    retired: Option<Reply>,
    /// When a leader last reported a cluster that has stations.
    status_at: Duration,
    /// When the heap was last not known to be idle.
    busy_at: Duration,
}

struct HeldLease {
    lease: Lease,
    /// The number of the launcher that last used the lease.
    launcher: u64,
}

/// Whether the daemon keeps running after an input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Continue,
    Exit,
}

/// The connection to one launcher, through its relay.
struct Launcher {
    stream: UnixStream,
    replies: Sink<Reply>,
    flushed: Receiver<()>,
    last_seen: Duration,
    /// Set once the launcher has sent [`Request::Hold`].
    is_holding: bool,
}

struct Daemon {
    inputs: Sender<Input>,
    clock: ActiveClock,
    launchers: BTreeMap<u64, Launcher>,
    connections: u64,
    /// When the last message from any launcher arrived.
    last_seen: Duration,
    /// Reserves the page server's port between `Prepare` and `Start`.
    responder: Option<Responder>,
    members: Option<Members>,
    /// The lease on the data directory.
    lease: Option<HeldLease>,
    /// Number of `Reserve` requests that are waiting for a lease.
    contenders: u32,
    stop_signal: Option<StopSignal>,
}

/// Serves launchers until the job is over. Standard input is the listening socket. With `in_step`,
/// the daemon stays inside its Slurm job step, so that it ends with the allocation.
pub fn serve(in_step: bool) -> Result<()> {
    if in_step {
        set_parent_process_death_signal(Some(Signal::TERM)).map_err(io::Error::from)?;
    } else {
        setsid().map_err(io::Error::from)?;
    }
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let (inputs, inbox) = channel();
    let terminate = inputs.clone();
    let accepted = inputs.clone();
    signals::on_signals(signals::stop_signals(), move |_| {
        drop(terminate.send(Input::Terminate))
    })?;
    spawn("plurix-accept", move || {
        for stream in listener.incoming() {
            match stream {
                Ok(stream) if is_same_user(&stream) => {
                    drop(accepted.send(Input::Connected(stream)))
                }
                _ => std::thread::sleep(WAIT_MAX),
            }
        }
    })?;
    let mut daemon = Daemon {
        inputs,
        clock: ActiveClock::new(),
        launchers: BTreeMap::new(),
        connections: 0,
        last_seen: Duration::ZERO,
        responder: None,
        members: None,
        lease: None,
        contenders: 0,
        stop_signal: None,
    };
    let result = daemon.serve(&inbox);
    if let Err(error) = &result {
        daemon.broadcast(&Reply::Failed(Failure::Error(error.to_string())));
    }
    daemon.shut_down(&inbox);
    result
}

impl Daemon {
    /// Stops the members, releases the lease, and delivers the last replies.
    fn shut_down(mut self, inbox: &Receiver<Input>) {
        self.stop_members();
        self.lease = None;
        for input in inbox.try_iter() {
            if let Input::Agent(_, reply) = input {
                self.broadcast(&reply);
            }
        }
        // Connections close only when the process exits, so a launcher that sees the close knows
        // that all members have stopped.
        for launcher in self.launchers.into_values() {
            drop(launcher.replies);
            let _ = launcher.flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }

    /// Handles inputs and timeouts until the daemon should exit.
    fn serve(&mut self, inbox: &Receiver<Input>) -> Result<()> {
        loop {
            let first = inbox.recv_timeout(WAIT_MAX);
            for input in first.into_iter().chain(inbox.try_iter()) {
                if self.handle(input)? == Next::Exit {
                    return Ok(());
                }
            }
            let now = self.clock.now();
            if let Some(members) = &mut self.members
                && let liveness = &members.agent.liveness
                && liveness.has_stations.swap(false, Ordering::Relaxed)
            {
                members.status_at = now;
            }
            self.update_lease(now);
            if self.poll_stop_signal(now)? == Next::Exit || self.is_abandoned(now) {
                return Ok(());
            }
        }
    }

    /// Executes the reaction to a stop signal that is due, if any.
    fn poll_stop_signal(&mut self, now: Duration) -> io::Result<Next> {
        let is_held = self.launchers.values().any(|it| it.is_holding);
        let members = self.members.as_ref().filter(|it| it.job.is_committed);
        let signal = self.stop_signal.as_mut();
        let reaction = signal.and_then(|it| it.poll(now, members.is_some(), is_held));
        match (reaction, members) {
            (Some(Reaction::Report { is_leaving }), _) => {
                self.broadcast(&Reply::Signaled { is_leaving })
            }
            (Some(Reaction::Checkpoint), Some(members)) => {
                let cluster = members.cluster.clone();
                let done = sink(&self.inputs, Input::Checkpointed);
                spawn("plurix-preempt", move || {
                    done(checkpoint::take_if_running(&cluster))
                })?;
            }
            (Some(Reaction::Continue), _) => self.stop_signal = None,
            (Some(Reaction::Exit), _) => return Ok(Next::Exit),
            (None, _) | (Some(Reaction::Checkpoint), None) => {}
        }
        Ok(Next::Continue)
    }

    /// Passes on a reply of the agent for the job `id`.
    fn forward(&mut self, id: u64, reply: &Reply) -> Next {
        let Some(members) = self.members.as_mut().filter(|it| it.job.id == id) else {
            return Next::Continue;
        };
        match reply {
            Reply::Alert(_, Alert::Signaled) => {
                self.stop_signal.get_or_insert_default();
                return Next::Continue;
            }
            Reply::Layout(layout) => _ = members.job.adopt(*layout.clone()),
            Reply::Stations(_) => members.stations = Some(reply.clone()),
            Reply::Retired(_) => members.retired = Some(reply.clone()),
            _ => {}
        }
        self.broadcast(reply);
        match reply {
            Reply::Failed(_) | Reply::Stopped => Next::Exit,
            _ => Next::Continue,
        }
    }

    /// Handles one input event.
    fn handle(&mut self, input: Input) -> Result<Next> {
        if matches!(input, Input::Reserved(..)) {
            self.contenders -= 1;
        }
        match input {
            Input::Connected(stream) => self.attach(stream)?,
            Input::Received(number, request) => {
                self.last_seen = self.clock.now();
                if let Some(launcher) = self.launchers.get_mut(&number) {
                    launcher.last_seen = self.last_seen;
                }
                if let Some(request) = request {
                    return self.execute(number, request);
                }
            }
            Input::Reserved(number, Ok(lease)) => {
                self.lease = Some(HeldLease {
                    lease,
                    launcher: number,
                });
                self.reply(number, Reply::Reserved);
            }
            Input::Reserved(number, Err(Error::InUse(error))) => {
                self.reply(number, Reply::InUse(error.to_string()))
            }
            Input::Reserved(_, Err(error)) => return Err(error),
            Input::Agent(id, reply) => return Ok(self.forward(id, &reply)),
            Input::Checkpointed(result) => {
                if let Err(error) = result {
                    let text = format!("there is no checkpoint after the stop signal: {error}");
                    self.broadcast(&Reply::Warning(text));
                }
                self.stop_signal.get_or_insert_default().is_finished = true;
            }
            Input::Closed(number) => {
                if let Some(launcher) = self.launchers.remove(&number) {
                    // The relay may already have exited.
                    let _ = launcher.stream.shutdown(Shutdown::Both);
                }
            }
            Input::Terminate => self.stop_signal.get_or_insert_default().is_leaving = true,
        }
        Ok(Next::Continue)
    }

    /// Starts to serve a new launcher, and greets it with the job that this host runs, if any.
    fn attach(&mut self, stream: UnixStream) -> io::Result<()> {
        self.connections += 1;
        self.last_seen = self.clock.now();
        let number = self.connections;
        let inputs = self.inputs.clone();
        let reader = BufReader::new(stream.try_clone()?);
        spawn("plurix-requests", move || {
            for line in reader.split(b'\n').map_while(Result::ok) {
                let _ = inputs.send(Input::Received(number, serde_json::from_slice(&line).ok()));
            }
            let _ = inputs.send(Input::Closed(number));
        })?;
        let (replies, flushed) = spawn_writer(stream.try_clone()?)?;
        let launcher = Launcher {
            replies,
            flushed,
            stream,
            last_seen: self.last_seen,
            is_holding: false,
        };
        self.launchers.insert(number, launcher);
        let job = self.members.as_ref().map(|it| &it.job);
        let job = job.filter(|job| job.is_committed).cloned();
        self.reply(number, Reply::Hello(job.map(Box::new)));
        if let Some(stations) = self.members.as_ref().and_then(|it| it.stations.clone()) {
            self.reply(number, stations);
        }
        Ok(())
    }

    /// Executes a request of the launcher `number`.
    fn execute(&mut self, number: u64, request: Request) -> Result<Next> {
        match request {
            Request::Reserve { dir, run } => self.reserve(number, dir.into(), run)?,
            Request::Prepare { dir } => {
                let info = self.prepare(dir.as_ref().map(Path::new))?;
                self.reply(number, Reply::Prepared(info));
            }
            Request::Reach {
                endpoints,
                is_thorough,
            } => self.reply(number, Reply::Reached(reach(&endpoints, is_thorough)?)),
            Request::Examine { endpoints } => {
                self.reply(number, Reply::Examined(examine(&endpoints)?));
            }
            Request::Resume { origin, checkpoint } => {
                self.reply(number, Reply::Resumed(check_resume(&origin, &checkpoint)));
            }
            Request::Start { job, host } => self.start(number, job, host)?,
            Request::Shrink(_) => {
                if let Some(members) = &self.members {
                    (members.agent.requests)(request);
                }
            }
            Request::Kill | Request::Inject(..) => {}
            Request::Signal => return self.handle(Input::Terminate),
            Request::Hold => {
                if let Some(launcher) = self.launchers.get_mut(&number) {
                    launcher.is_holding = true;
                }
            }
            Request::Stop => {
                self.broadcast(&Reply::Stopping);
                return Ok(Next::Exit);
            }
        }
        Ok(Next::Continue)
    }

    /// Stops the current job, reserves a port, and describes this host and its data in `dir`.
    fn prepare(&mut self, dir: Option<&Path>) -> Result<HostInfo> {
        self.stop_members();
        let responder = Responder::start().context("cannot listen on a TCP port")?;
        let mut info = HostInfo {
            endpoint: self.responder.insert(responder).endpoint.clone(),
            cpu: cpus::of_host(),
            replica: None,
            shard_dirs: Vec::new(),
        };
        if let Some(dir) = dir {
            info.replica = server_dirs::newest(dir)?;
            info.shard_dirs = server_dirs::with_shards(dir);
        }
        Ok(info)
    }

    /// Executes [`Request::Start`] for the launcher `number`.
    fn start(&mut self, number: u64, job: Box<Job>, host: usize) -> Result<()> {
        if let Some(dir) = &job.dir {
            self.ensure_lease(number, Path::new(dir), job.lease)?;
        }
        let mut members = match self.members.take_if(|it| it.job.id == job.id) {
            Some(members) => members,
            None => self.replace_members(&job, host)?,
        };
        if job.is_committed {
            let was_committed = std::mem::replace(&mut members.job.is_committed, true);
            if !was_committed && let Some(dir) = &job.dir {
                let current = job.all_servers().map(|it| it.name.clone());
                server_dirs::remove_obsolete(dir.into(), current.collect());
            }
            (members.agent.requests)(Request::Start { job, host });
            self.reply(number, Reply::Committed);
        }
        if let Some(retired) = self.members.insert(members).retired.clone() {
            self.reply(number, retired);
        }
        Ok(())
    }

    /// Stops the current job, and starts an agent for `job` as its host number `host`.
    fn replace_members(&mut self, job: &Job, host: usize) -> Result<Members> {
        self.stop_members();
        // This frees the port for the page server.
        self.responder = None;
        let site = Site::of_daemon(job)?;
        let id = job.id;
        let now = self.clock.now();
        let replies = sink(&self.inputs, move |reply| Input::Agent(id, reply));
        Ok(Members {
            cluster: site.cluster.clone(),
            agent: Agent::spawn(job.clone(), host, site, replies)?,
            job: job.clone(),
            stations: None,
            retired: None,
            status_at: now,
            busy_at: now,
        })
    }

    /// Starts to acquire a lease for the launcher `number`, which has found no job with a quorum.
    /// The remains of a job are stopped, unless another launcher is working on them.
    fn reserve(&mut self, number: u64, dir: PathBuf, run: u64) -> io::Result<()> {
        self.contenders += 1;
        self.update_lease(self.last_seen);
        let replies = self.launchers.get(&number).map(|it| it.replies.clone());
        let inputs = self.inputs.clone();
        spawn("plurix-reserve", move || {
            let report = |text| {
                if let Some(replies) = &replies {
                    replies(Reply::Waiting(text));
                }
            };
            let _ = inputs.send(Input::Reserved(number, Lease::acquire(&dir, run, report)));
        })
    }

    /// Acquires the lease of `run` if this host joins the run late or its agent was restarted.
    fn ensure_lease(&mut self, number: u64, dir: &Path, run: u64) -> Result<()> {
        let lease = match self.lease.take_if(|held| held.lease.run == run) {
            Some(held) => held.lease,
            None => {
                self.stop_members();
                self.lease = None;
                Lease::acquire(dir, run, |text| self.reply(number, Reply::Notice(text)))?
            }
        };
        self.lease = Some(HeldLease {
            lease,
            launcher: number,
        });
        Ok(())
    }

    /// Releases an unused lease, and lets other runs wait for a job that cannot continue.
    fn update_lease(&mut self, now: Duration) {
        let Some(held) = &self.lease else {
            // Without a lease, no launcher is known to be working on the job.
            if self.contenders > 0 {
                self.stop_members();
            }
            return;
        };
        let launcher = self.launchers.get(&held.launcher);
        let silence = launcher.map_or(Duration::MAX, |it| now - it.last_seen);
        if self.contenders > 0 && silence >= SHORT_GRACE_TIMEOUTS * FAILURE_TIMEOUT {
            self.stop_members();
            self.lease = None;
        } else if self.members.is_none() && launcher.is_none() {
            self.lease = None;
        } else {
            let is_running = self.members.as_ref().is_some_and(|members| {
                members.job.is_committed && now - members.status_at < FAILURE_TIMEOUT
            });
            // A launcher that has just failed must not cause the refusal of its successor.
            held.lease
                .set_active(is_running || silence < FAILURE_TIMEOUT / 2);
        }
    }

    fn reply(&self, number: u64, reply: Reply) {
        // A launcher that does not read loses messages rather than blocking the job.
        if let Some(launcher) = self.launchers.get(&number) {
            (launcher.replies)(reply);
        }
    }

    fn broadcast(&self, reply: &Reply) {
        for number in self.launchers.keys() {
            self.reply(*number, reply.clone());
        }
    }

    fn stop_members(&mut self) {
        if let Some(held) = &self.lease {
            held.lease.set_active(false);
        }
        if let Some(members) = self.members.take() {
            members.agent.stop();
        }
    }

    /// Disconnects silent launchers. Returns whether no launcher is attached, and there is no
    /// reason to wait for one any longer.
    fn is_abandoned(&mut self, now: Duration) -> bool {
        let job = self.members.as_ref().map(|it| &it.job);
        let timeout = job.map_or(FAILURE_TIMEOUT, |job| job.settings.failure_timeout);
        // Without a data directory no other launcher can attach and collect the result, so such a
        // job ends with its launcher.
        let outlives_launcher = job.is_some_and(|job| job.is_committed && job.dir.is_some());
        let short = SHORT_GRACE_TIMEOUTS * timeout;
        let long = LONG_GRACE_TIMEOUTS * timeout;
        self.launchers.retain(|_, launcher| {
            let is_alive = now - launcher.last_seen < long;
            if !is_alive {
                let _ = launcher.stream.shutdown(Shutdown::Both);
            }
            is_alive
        });
        let unattended = now - self.last_seen;
        match &mut self.members {
            None => self.launchers.is_empty() && (self.connections > 0 || unattended > short),
            Some(members) if outlives_launcher => {
                let liveness = &members.agent.liveness;
                let wants_idle = unattended > timeout;
                liveness.wants_idle.store(wants_idle, Ordering::Relaxed);
                if !liveness.is_idle.load(Ordering::Relaxed) {
                    members.busy_at = now;
                }
                // Keep a finished job's page servers up for a while, so that the other agents can
                // also see that the job is over.
                let is_over = now - members.busy_at > 2 * timeout;
                let is_blocked = now - members.status_at > long;
                unattended > short && (is_over || is_blocked)
            }
            Some(_) => self.launchers.is_empty() && unattended > short,
        }
    }
}
