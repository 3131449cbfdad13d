//! The daemon that runs the agent on each of several hosts, detached from the remote shell. It
//! executes the requests of launchers, and decides when to exit if none is connected.

mod abandonment;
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
use crate::error::{Context, Result};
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
    /// A request or heartbeat from the launcher with this id.
    Received(u64, Option<Request>),
    /// The outcome of the `Reserve` request of the launcher with this id.
    Reserved(u64, Result<Lease>),
    Closed(u64),
    /// A reply of the agent that runs the job with this id.
    Agent(u64, Reply),
    Checkpointed(Result<(), CheckpointError>),
    StopSignal,
}

/// This host's part of a job.
struct HostedJob {
    agent: Agent,
    job: Job,
    cluster: Cluster,
    /// The latest `Stations` and `Retired` replies, for launchers that attach later.
    stations_reply: Option<Reply>,
    retirement_reply: Option<Reply>,
    /// When a leader last reported a cluster that has stations.
    stations_seen_at: Duration,
    /// When the heap was last not known to be idle.
    busy_at: Duration,
}

struct HeldLease {
    lease: Lease,
    /// The id of the launcher that last used the lease.
    launcher_id: u64,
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
    is_stopping_job: bool,
}

struct Daemon {
    inputs: Sender<Input>,
    clock: ActiveClock,
    launchers: BTreeMap<u64, Launcher>,
    connection_count: u64,
    /// When the last message from any launcher arrived.
    last_seen: Duration,
    /// Reserves the page server's port between `Prepare` and `Start`.
    port_holder: Option<Responder>,
    hosted: Option<HostedJob>,
    /// The lease on the data directory.
    lease: Option<HeldLease>,
    /// Number of `Reserve` requests that are waiting for a lease.
    pending_reservations: u32,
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
    let signal_sender = inputs.clone();
    signals::on_signals(signals::stop_signals(), move |_| {
        drop(signal_sender.send(Input::StopSignal))
    })?;
    let connection_sender = inputs.clone();
    spawn("plurix-accept", move || {
        accept_loop(&listener, &connection_sender)
    })?;

    let mut daemon = Daemon {
        inputs,
        clock: ActiveClock::new(),
        launchers: BTreeMap::new(),
        connection_count: 0,
        last_seen: Duration::ZERO,
        port_holder: None,
        hosted: None,
        lease: None,
        pending_reservations: 0,
        stop_signal: None,
    };
    let result = daemon.serve(&inbox);
    if let Err(error) = &result {
        daemon.broadcast(&Reply::Failed(Failure::Error(error.to_string())));
    }
    daemon.shut_down(&inbox);
    result
}

/// Accepts connections on `listener` forever, and passes those of this user to the daemon's
/// `inputs`.
fn accept_loop(listener: &UnixListener, inputs: &Sender<Input>) {
    for stream in listener.incoming() {
        match stream {
            Ok(stream) if is_same_user(&stream) => drop(inputs.send(Input::Connected(stream))),
            // Pause after an error or another user's connection, so that this cannot spin.
            _ => std::thread::sleep(WAIT_MAX),
        }
    }
}

impl Daemon {
    /// Ends the daemon: stops the job's processes on this host, releases the lease that reserves
    /// the data directory, and delivers the agent's last replies to the connected launchers.
    fn shut_down(mut self, inbox: &Receiver<Input>) {
        self.stop_job();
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
            if let Some(hosted) = &mut self.hosted
                && let liveness = &hosted.agent.liveness
                && liveness.has_seen_stations.swap(false, Ordering::Relaxed)
            {
                hosted.stations_seen_at = now;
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
        let Some(signal) = &mut self.stop_signal else {
            return Ok(Next::Continue);
        };
        let is_launcher_stopping_job = self.launchers.values().any(|it| it.is_stopping_job);
        // Only a job that has fully started can take a checkpoint.
        let started_job = self.hosted.as_ref().filter(|it| it.job.is_committed);

        match signal.poll(now, started_job.is_some(), is_launcher_stopping_job) {
            None => {}
            Some(Reaction::Report { is_leaving }) => {
                self.broadcast(&Reply::Signaled { is_leaving })
            }
            Some(Reaction::Checkpoint) => {
                if let Some(hosted) = started_job {
                    let cluster = hosted.cluster.clone();
                    let send_result = sink(&self.inputs, Input::Checkpointed);
                    spawn("plurix-preempt", move || {
                        send_result(checkpoint::take_if_running(&cluster))
                    })?;
                }
            }
            Some(Reaction::Continue) => self.stop_signal = None,
            Some(Reaction::Exit) => return Ok(Next::Exit),
        }
        Ok(Next::Continue)
    }

    /// Passes a `reply` of this host's agent on to all launchers, and returns `Next::Exit` if the
    /// agent has ended. Ignores the reply if the agent's job `id` has since been replaced by
    /// another.
    fn forward(&mut self, id: u64, reply: &Reply) -> Next {
        let Some(hosted) = self.hosted.as_mut().filter(|it| it.job.id == id) else {
            return Next::Continue;
        };
        match reply {
            // Start to handle the signal. `poll_stop_signal` reports it to the launchers later.
            Reply::Alert(_, Alert::Signaled) => {
                self.stop_signal.get_or_insert_default();
                return Next::Continue;
            }
            // Remember the state that launchers need if they attach later.
            Reply::Layout(layout) => _ = hosted.job.adopt(*layout.clone()),
            Reply::Stations(_) => hosted.stations_reply = Some(reply.clone()),
            Reply::Retired(_) => hosted.retirement_reply = Some(reply.clone()),
            _ => {}
        }
        self.broadcast(reply);
        match reply {
            Reply::Failed(_) | Reply::Stopped => Next::Exit,
            _ => Next::Continue,
        }
    }

    /// Handles one input from the daemon's other threads, and returns whether the daemon continues.
    fn handle(&mut self, input: Input) -> Result<Next> {
        match input {
            Input::Connected(stream) => self.attach(stream)?,
            Input::Received(launcher_id, request) => {
                self.last_seen = self.clock.now();
                if let Some(launcher) = self.launchers.get_mut(&launcher_id) {
                    launcher.last_seen = self.last_seen;
                }
                // A message without a request is a heartbeat.
                if let Some(request) = request {
                    return self.execute(launcher_id, request);
                }
            }
            Input::Reserved(launcher_id, result) => self.finish_reservation(launcher_id, result)?,
            Input::Agent(id, reply) => return Ok(self.forward(id, &reply)),
            Input::Checkpointed(result) => {
                if let Err(error) = result {
                    let text = format!("there is no checkpoint after the stop signal: {error}");
                    self.broadcast(&Reply::Warning(text));
                }
                self.stop_signal
                    .get_or_insert_default()
                    .has_checkpoint_ended = true;
            }
            Input::Closed(launcher_id) => {
                if let Some(launcher) = self.launchers.remove(&launcher_id) {
                    // The relay may already have exited.
                    let _ = launcher.stream.shutdown(Shutdown::Both);
                }
            }
            // The daemon itself was signaled, so it leaves the job after a checkpoint.
            Input::StopSignal => self.stop_signal.get_or_insert_default().is_leaving = true,
        }
        Ok(Next::Continue)
    }

    /// Starts to serve a launcher that has connected on `stream`: starts the threads that read its
    /// requests and write its replies, and greets it with the job that this host runs, if any.
    fn attach(&mut self, stream: UnixStream) -> io::Result<()> {
        self.connection_count += 1;
        self.last_seen = self.clock.now();
        let launcher_id = self.connection_count;
        let inputs = self.inputs.clone();
        let reader = BufReader::new(stream.try_clone()?);
        spawn("plurix-requests", move || {
            for line in reader.split(b'\n').map_while(Result::ok) {
                // A line that is not a request, such as an empty one, counts as a heartbeat.
                let _ = inputs.send(Input::Received(
                    launcher_id,
                    serde_json::from_slice(&line).ok(),
                ));
            }
            let _ = inputs.send(Input::Closed(launcher_id));
        })?;
        let (replies, flushed) = spawn_writer(stream.try_clone()?)?;
        let launcher = Launcher {
            replies,
            flushed,
            stream,
            last_seen: self.last_seen,
            is_stopping_job: false,
        };
        self.launchers.insert(launcher_id, launcher);

        // A launcher can attach only to a committed job, which is one that has fully started.
        let job = self.hosted.as_ref().map(|it| &it.job);
        let job = job.filter(|job| job.is_committed).cloned();
        self.reply(launcher_id, Reply::Hello(job.map(Box::new)));
        // Repeat the agent's latest list of its stations, which this launcher has missed.
        if let Some(hosted) = &self.hosted
            && let Some(stations) = &hosted.stations_reply
        {
            self.reply(launcher_id, stations.clone());
        }
        Ok(())
    }

    /// Executes a `request` of the launcher `launcher_id`, and sends any answer to that launcher.
    /// Returns whether the daemon continues.
    fn execute(&mut self, launcher_id: u64, request: Request) -> Result<Next> {
        match request {
            Request::Reserve { dir, run } => self.reserve(launcher_id, dir.into(), run)?,
            Request::Prepare { dir } => {
                let info = self.prepare(dir.as_ref().map(Path::new))?;
                self.reply(launcher_id, Reply::Prepared(info));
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
                self.reply(launcher_id, Reply::Reached(reach(&endpoints, search)?));
            }
            Request::Examine { endpoints } => {
                self.reply(launcher_id, Reply::Examined(examine(&endpoints)?));
            }
            Request::Resume { origin, checkpoint } => {
                self.reply(
                    launcher_id,
                    Reply::Resumed(check_resume(&origin, &checkpoint)),
                );
            }
            Request::Start { job, host } => self.start(launcher_id, job, host)?,
            // The agent deletes a finished job's old checkpoints.
            Request::Shrink(_) => {
                if let Some(hosted) = &self.hosted {
                    (hosted.agent.requests)(request);
                }
            }
            // These are sent only to the agent of a local run, which has no daemon.
            Request::Kill | Request::Inject(..) => {}
            // The relay process forwards a stop signal that it has received.
            Request::Signal => return self.handle(Input::StopSignal),
            // The launcher takes the final checkpoint, so a stop signal must not end this daemon.
            Request::Hold => {
                if let Some(launcher) = self.launchers.get_mut(&launcher_id) {
                    launcher.is_stopping_job = true;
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
        self.stop_job();
        // This listener holds the port, and answers the other hosts' connection tests.
        let port_holder = Responder::start().context("cannot listen on a TCP port")?;
        let mut info = HostInfo {
            endpoint: self.port_holder.insert(port_holder).endpoint.clone(),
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

    /// Runs `job` as its host number `host`, at the request of the launcher `launcher_id`, and
    /// replaces any other job. A launcher sends the request twice: first to start the processes,
    /// and then with `is_committed` once the whole cluster has formed. It repeats the request on
    /// reconnecting.
    fn start(&mut self, launcher_id: u64, job: Box<Job>, host: usize) -> Result<()> {
        if let Some(dir) = &job.dir {
            self.ensure_lease(launcher_id, Path::new(dir), job.lease)?;
        }
        let mut hosted = match self.hosted.take_if(|it| it.job.id == job.id) {
            Some(hosted) => hosted,
            None => self.replace_job(&job, host)?,
        };

        if job.is_committed {
            let is_newly_formed = !hosted.job.is_committed;
            hosted.job.is_committed = true;
            // The new cluster has formed, so the directories of earlier launches can be deleted.
            if is_newly_formed && let Some(dir) = &job.dir {
                let current = job.all_servers().map(|it| it.name.clone());
                server_dirs::remove_obsolete(dir.into(), current.collect());
            }
            (hosted.agent.requests)(Request::Start { job, host });
            self.reply(launcher_id, Reply::Committed);
        }

        let hosted = self.hosted.insert(hosted);
        // The launcher may have missed the report that this host cannot run stations.
        if let Some(retired) = hosted.retirement_reply.clone() {
            self.reply(launcher_id, retired);
        }
        Ok(())
    }

    /// Stops the processes of the current job, if any, and starts an agent that runs `job` as its
    /// host number `host`. Returns the state of the new job on this host, for the caller to store.
    fn replace_job(&mut self, job: &Job, host: usize) -> Result<HostedJob> {
        self.stop_job();
        // Free the port that `prepare` has reserved for the page server.
        self.port_holder = None;
        let site = Site::of_daemon(job)?;
        let id = job.id;
        let now = self.clock.now();
        let replies = sink(&self.inputs, move |reply| Input::Agent(id, reply));
        Ok(HostedJob {
            cluster: site.cluster.clone(),
            agent: Agent::spawn(job.clone(), host, site, replies)?,
            job: job.clone(),
            stations_reply: None,
            retirement_reply: None,
            stations_seen_at: now,
            busy_at: now,
        })
    }

    fn reply(&self, launcher_id: u64, reply: Reply) {
        // A launcher that does not read loses messages rather than blocking the job.
        if let Some(launcher) = self.launchers.get(&launcher_id) {
            (launcher.replies)(reply);
        }
    }

    fn broadcast(&self, reply: &Reply) {
        for launcher_id in self.launchers.keys() {
            self.reply(*launcher_id, reply.clone());
        }
    }

    fn stop_job(&mut self) {
        if let Some(held) = &self.lease {
            held.lease.set_state(LeaseState::Ending);
        }
        if let Some(hosted) = self.hosted.take() {
            hosted.agent.stop();
        }
    }

    /// Returns the failure timeout of the current job, or the default without a job.
    fn failure_timeout(&self) -> Duration {
        let hosted = self.hosted.as_ref();
        hosted.map_or(FAILURE_TIMEOUT, |it| it.job.settings.failure_timeout)
    }
}
