//! The daemon that runs the agent on each of several hosts, detached from the remote shell. It
//! executes the requests of launchers, and decides when to exit if none is connected.

mod relay;
mod reservation;

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use rustix::process::{Signal, set_parent_process_death_signal, setsid};

use crate::agent::site::Site;
use crate::agent::{Agent, server_dirs};
use crate::checkpoint::{self, CheckpointError};
use crate::clock::{ActiveClock, WAIT_MAX};
use crate::cluster::Cluster;
use crate::decisions::host_signal::{Reaction, StopSignal};
use crate::directory_lease::{Lease, LeaseState};
use crate::doctor::{check_resume, examine};
use crate::error::{Context, Error, Result};
use crate::hosts::addresses::{Responder, Search, reach};
use crate::job::{Job, mixed_cpus};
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

/// Runs the daemon that manages a job's processes on this host, for the launchers (`plurix run`)
/// that connect to it. Returns when the job is over. Standard input is the listening socket.
///
/// With `in_step`, the daemon stays inside its Slurm job step, so that it ends with the allocation.
/// Otherwise it starts a new session, so that it outlives the SSH connection.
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
                // Pause after an error or another user's connection, so that this cannot spin.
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
    /// Ends the daemon: stops the job's processes on this host, releases the lease that reserves
    /// the data directory, and delivers the agent's last replies to the connected launchers.
    fn shut_down(mut self, inbox: &Receiver<Input>) {
        self.stop_members();
        self.lease = None;
        for input in inbox.try_iter() {
            if let Input::Agent(_, reply) = input {
                self.broadcast(&reply);
            }
        }
        // Dropping `replies` makes the writer thread send its queue and end, which `flushed`
        // awaits. The connections close only when the process exits, so a launcher that sees the
        // close knows that the job's processes have stopped.
        for launcher in self.launchers.into_values() {
            drop(launcher.replies);
            let _ = launcher.flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }

    /// The daemon's event loop. Handles the inputs from launchers and from the agent, and checks
    /// the timeouts after each batch. Returns when the daemon should exit: on request, after a stop
    /// signal, or because no launcher has been attached for too long.
    fn serve(&mut self, inbox: &Receiver<Input>) -> Result<()> {
        loop {
            let first = inbox.recv_timeout(WAIT_MAX);
            for input in first.into_iter().chain(inbox.try_iter()) {
                if self.handle(input)? == Next::Exit {
                    return Ok(());
                }
            }

            let now = self.clock.now();
            // The agent sets this flag whenever a leader reports stations. Record the time, by
            // which the timeouts below recognize a job that is still alive.
            if let Some(members) = &mut self.members
                && let liveness = &members.agent.liveness
                && liveness.has_stations.swap(false, Ordering::Relaxed)
            {
                members.status_at = now;
            }
            self.update_lease(now);
            if self.poll_stop_signal(now)? == Next::Exit {
                return Ok(());
            }
            self.disconnect_silent_launchers(now);
            if self.poll_abandonment(now) == Next::Exit {
                return Ok(());
            }
        }
    }

    /// Executes the next step, if one is due, in handling a stop signal (such as SIGTERM) on this
    /// host: reports the signal to the launchers, takes a checkpoint in the background, and finally
    /// exits or continues.
    fn poll_stop_signal(&mut self, now: Duration) -> io::Result<Next> {
        // A holding launcher takes the final checkpoint and stops the job itself.
        let is_held = self.launchers.values().any(|it| it.is_holding);
        // Only a job that has fully started can take a checkpoint.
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

    /// Passes a `reply` of this host's agent on to all launchers, and returns `Next::Exit` if the
    /// agent has ended. Ignores the reply if the agent's job `id` has since been replaced by
    /// another.
    fn forward(&mut self, id: u64, reply: &Reply) -> Next {
        let Some(members) = self.members.as_mut().filter(|it| it.job.id == id) else {
            return Next::Continue;
        };
        match reply {
            // Start to handle the signal. `poll_stop_signal` reports it to the launchers later.
            Reply::Alert(_, Alert::Signaled) => {
                self.stop_signal.get_or_insert_default();
                return Next::Continue;
            }
            // Remember the state that launchers need if they attach later.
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

    /// Handles one input from the daemon's other threads, and returns whether the daemon continues.
    /// In the inputs, `number` identifies the connection of a launcher.
    fn handle(&mut self, input: Input) -> Result<Next> {
        // An attempt to acquire the lease on the data directory has ended, whatever its outcome.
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
                // A message without a request is a heartbeat.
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
            // The daemon itself was signaled, so it leaves the job after a checkpoint.
            Input::Terminate => self.stop_signal.get_or_insert_default().is_leaving = true,
        }
        Ok(Next::Continue)
    }

    /// Starts to serve a launcher that has connected on `stream`: starts the threads that read its
    /// requests and write its replies, and greets it with the job that this host runs, if any.
    fn attach(&mut self, stream: UnixStream) -> io::Result<()> {
        self.connections += 1;
        self.last_seen = self.clock.now();
        let number = self.connections;
        let inputs = self.inputs.clone();
        let reader = BufReader::new(stream.try_clone()?);
        spawn("plurix-requests", move || {
            for line in reader.split(b'\n').map_while(Result::ok) {
                // A line that is not a request, such as an empty one, counts as a heartbeat.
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

        // A launcher can attach only to a committed job, which is one that has fully started.
        let job = self.members.as_ref().map(|it| &it.job);
        let job = job.filter(|job| job.is_committed).cloned();
        self.reply(number, Reply::Hello(job.map(Box::new)));
        if let Some(stations) = self.members.as_ref().and_then(|it| it.stations.clone()) {
            self.reply(number, stations);
        }
        Ok(())
    }

    /// Executes a `request` of the launcher whose connection has the id `number`, and sends any
    /// answer to that launcher. Returns whether the daemon continues.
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
            } => {
                let search = if is_thorough {
                    Search::Thorough
                } else {
                    Search::Quick
                };
                self.reply(number, Reply::Reached(reach(&endpoints, search)?));
            }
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
            // These are sent only to the agent of a local run, which has no daemon.
            Request::Kill | Request::Inject(..) => {}
            // The relay process forwards a stop signal that it has received.
            Request::Signal => return self.handle(Input::Terminate),
            // The launcher takes the final checkpoint, so a stop signal must not end this daemon.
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

    /// Prepares this host for a new cluster: stops the current job, and reserves a TCP port for a
    /// page server. Returns what the launcher needs to plan the cluster: this host's addresses and
    /// CPU, and the data that earlier runs have left in the data directory `dir`.
    fn prepare(&mut self, dir: Option<&Path>) -> Result<HostInfo> {
        self.stop_members();
        // The responder holds the port, and answers the other hosts' connection tests.
        let responder = Responder::start().context("cannot listen on a TCP port")?;
        let mut info = HostInfo {
            endpoint: self.responder.insert(responder).endpoint.clone(),
            cpu: mixed_cpus::of_host(),
            replica: None,
            shard_dirs: Vec::new(),
        };
        if let Some(dir) = dir {
            info.replica = server_dirs::newest(dir)?;
            info.shard_dirs = server_dirs::with_shards(dir);
        }
        Ok(info)
    }

    /// Runs `job` as its host number `host`, at the request of the launcher `number`, and replaces
    /// any other job. A launcher sends the request twice: first to start the processes, and then
    /// with `is_committed` once the whole cluster has formed. It repeats the request on
    /// reconnecting.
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
            // The new cluster has formed, so the directories of earlier launches can be deleted.
            if !was_committed && let Some(dir) = &job.dir {
                let current = job.all_servers().map(|it| it.name.clone());
                server_dirs::remove_obsolete(dir.into(), current.collect());
            }
            (members.agent.requests)(Request::Start { job, host });
            self.reply(number, Reply::Committed);
        }

        let members = self.members.insert(members);
        // The launcher may have missed the report that this host cannot run stations.
        if let Some(retired) = members.retired.clone() {
            self.reply(number, retired);
        }
        Ok(())
    }

    /// Stops the processes of the current job, if any, and starts an agent that runs `job` as its
    /// host number `host`. Returns the state of the new job on this host, for the caller to store.
    fn replace_members(&mut self, job: &Job, host: usize) -> Result<Members> {
        self.stop_members();
        // The responder has reserved the page server's port, so drop it to free the port.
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
            held.lease.set_state(LeaseState::Ending);
        }
        if let Some(members) = self.members.take() {
            members.agent.stop();
        }
    }

    /// Returns the failure timeout of the current job, or the default without a job.
    fn failure_timeout(&self) -> Duration {
        let members = self.members.as_ref();
        members.map_or(FAILURE_TIMEOUT, |it| it.job.settings.failure_timeout)
    }

    /// Closes the connections of the launchers that have sent no heartbeat for a long time.
    fn disconnect_silent_launchers(&mut self, now: Duration) {
        let silence_max = LONG_GRACE_TIMEOUTS * self.failure_timeout();
        self.launchers.retain(|_, launcher| {
            let is_alive = now - launcher.last_seen < silence_max;
            if !is_alive {
                // The connection may already be closed.
                let _ = launcher.stream.shutdown(Shutdown::Both);
            }
            is_alive
        });
    }

    /// Decides whether the daemon exits because no launcher attends to it any longer. A fully
    /// started job with a data directory continues without a launcher until it is finished or
    /// blocked. Any other job gets only a short grace period for its launcher to reconnect.
    fn poll_abandonment(&mut self, now: Duration) -> Next {
        let job = self.members.as_ref().map(|it| &it.job);
        let timeout = self.failure_timeout();
        // Without a data directory no other launcher can attach and collect the result, so such a
        // job ends with its launcher.
        let outlives_launcher = job.is_some_and(|job| job.is_committed && job.dir.is_some());
        let short_grace = SHORT_GRACE_TIMEOUTS * timeout;
        let long_grace = LONG_GRACE_TIMEOUTS * timeout;
        let unattended = now - self.last_seen;

        let is_abandoned = match &mut self.members {
            // Without a job, wait only for the first launcher, and only briefly.
            None => self.launchers.is_empty() && (self.connections > 0 || unattended > short_grace),
            Some(members) if outlives_launcher => {
                // Without a launcher, have the agent check whether the heap has unfinished work.
                let liveness = &members.agent.liveness;
                let wants_idle = unattended > timeout;
                liveness.wants_idle.store(wants_idle, Ordering::Relaxed);
                if !liveness.is_idle.load(Ordering::Relaxed) {
                    members.busy_at = now;
                }
                // Keep a finished job's page servers up for a while, so that the other agents can
                // also see that the job is over.
                let is_over = now - members.busy_at > 2 * timeout;
                // For a long time, no leader has reported any station.
                let is_blocked = now - members.status_at > long_grace;
                unattended > short_grace && (is_over || is_blocked)
            }
            Some(_) => self.launchers.is_empty() && unattended > short_grace,
        };
        if is_abandoned {
            Next::Exit
        } else {
            Next::Continue
        }
    }
}
