//! The daemon that runs the agent on each of several hosts, detached from the remote shell. It
//! executes the requests of launchers, and decides when to exit if none is connected.
//!
//! A *launcher* is a command such as `plurix run`. The *agent* is the daemon's thread that starts
//! and restarts the job's page servers and stations on this host. A job is *committed* once its
//! cluster has fully started. The *lease* reserves the job's data directory for one run. The
//! *relay* is the process that connects a launcher's remote shell to the daemon, and starts the
//! daemon if necessary. A *stop signal*, such as SIGTERM, asks for a checkpoint and an exit.

mod abandonment;
mod launchers;
mod relay;
mod reservation;

use std::io;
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
use crate::decisions::host_signal::{JobState, Reaction, StopSignal};
use crate::directory_lease::{Lease, LeaseState};
use crate::doctor::{check_resume, examine};
use crate::error::{Context, Result};
use crate::hosts::addresses::{Responder, Search, reach};
use crate::job::{Job, mixed_cpus};
use crate::member::{Alert, Failure};
use crate::protocol::{HostInfo, Reply, Request};
use crate::signals;
use crate::threads::{sink, spawn};
use launchers::Launchers;
use relay::is_same_user;
pub use relay::relay;

/// Failure timeout that the daemon uses until it receives a job, which has its own.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of failure timeouts to wait for a new launcher after the connection has closed.
const SHORT_GRACE_TIMEOUTS: u32 = 5;
/// Number of failure timeouts to wait for a silent launcher, or for a cluster without a leader or
/// stations.
const LONG_GRACE_TIMEOUTS: u32 = 30;

enum Input {
    Connected(UnixStream),
    /// A request from the launcher with this id.
    Request(u64, Request),
    Heartbeat(u64),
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

impl HostedJob {
    /// Records that the whole cluster has formed, and informs the agent. `job` is the launcher's
    /// committed description of this job, and `host` is this host's number in it.
    fn commit(&mut self, job: Box<Job>, host: usize) {
        let was_committed = std::mem::replace(&mut self.job.is_committed, true);
        // The new cluster has formed, so the directories of earlier launches can be deleted.
        if !was_committed && let Some(dir) = &job.dir {
            let current = job.all_servers().map(|it| it.name.clone());
            server_dirs::remove_obsolete(dir.into(), current.collect());
        }
        // For the running agent, this request only marks the job as committed.
        (self.agent.requests)(Request::Start { job, host });
    }

    /// Keeps the part of the agent's `reply` that a launcher needs if it attaches later.
    fn remember_for_later_launchers(&mut self, reply: &Reply) {
        match reply {
            // An outdated layout changes nothing, so the result does not matter.
            Reply::Layout(layout) => _ = self.job.adopt(*layout.clone()),
            Reply::Stations(_) => self.stations_reply = Some(reply.clone()),
            Reply::Retired(_) => self.retirement_reply = Some(reply.clone()),
            _ => {}
        }
    }

    /// Sets `stations_seen_at` to `now` if a leader has reported stations to the agent since the
    /// previous call. The daemon's timeouts recognize a live job by that time.
    fn update_stations_seen_time(&mut self, now: Duration) {
        let has_seen_stations = &self.agent.liveness.has_seen_stations;
        if has_seen_stations.swap(false, Ordering::Relaxed) {
            self.stations_seen_at = now;
        }
    }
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

/// How the lifetime of a daemon is tied to the remote shell that has started it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    /// The daemon starts a new session, so that it outlives the SSH connection.
    Detached,
    /// The daemon stays inside its Slurm job step, so that it ends with the allocation.
    SlurmStep,
}

struct Daemon {
    inputs: Sender<Input>,
    clock: ActiveClock,
    launchers: Launchers,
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
pub fn serve(lifetime: Lifetime) -> Result<()> {
    if lifetime == Lifetime::SlurmStep {
        // The parent is the relay, whose exit ends the step. Treat that exit as a stop signal.
        set_parent_process_death_signal(Some(Signal::TERM)).map_err(io::Error::from)?;
    } else {
        // Outlive the SSH connection.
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
        launchers: Launchers::default(),
        port_holder: None,
        hosted: None,
        lease: None,
        pending_reservations: 0,
        stop_signal: None,
    };
    let result = daemon.run_event_loop(&inbox);
    if let Err(error) = &result {
        daemon
            .launchers
            .broadcast(&Reply::Failed(Failure::Error(error.to_string())));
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
        self.stop_job_and_release_lease();
        for input in inbox.try_iter() {
            if let Input::Agent(_, reply) = input {
                self.launchers.broadcast(&reply);
            }
        }
        self.launchers.flush();
    }

    /// The daemon's event loop. Handles the inputs from launchers and from the agent, and checks
    /// the timeouts after each batch. Returns when the daemon should exit: on request, after a stop
    /// signal, or because no launcher has been attached for too long.
    fn run_event_loop(&mut self, inbox: &Receiver<Input>) -> Result<()> {
        loop {
            // Wait briefly for one input, and then handle all that are queued.
            let first = inbox.recv_timeout(WAIT_MAX);
            for input in first.into_iter().chain(inbox.try_iter()) {
                if self.handle(input)? == Next::Exit {
                    return Ok(());
                }
            }

            // Note whether the job is alive, and refresh or release the lease accordingly.
            let now = self.clock.now();
            if let Some(hosted) = &mut self.hosted {
                hosted.update_stations_seen_time(now);
            }
            self.update_lease(now);

            if self.poll_stop_signal(now)? == Next::Exit {
                return Ok(());
            }

            let silence_max = LONG_GRACE_TIMEOUTS * self.failure_timeout();
            self.launchers.disconnect_silent(now, silence_max);
            if self.poll_abandonment(now) == Next::Exit {
                return Ok(());
            }
        }
    }

    /// Executes the next reaction to a stop signal (such as SIGTERM) on this host, if one is due.
    /// [`StopSignal::poll`] decides which, and describes their sequence.
    fn poll_stop_signal(&mut self, now: Duration) -> io::Result<Next> {
        let job_state = self.job_state();
        let Some(signal) = &mut self.stop_signal else {
            return Ok(Next::Continue);
        };
        match signal.poll(now, job_state) {
            None => {}
            Some(Reaction::Report { is_leaving }) => {
                self.launchers.broadcast(&Reply::Signaled { is_leaving })
            }
            Some(Reaction::Checkpoint) => self.spawn_checkpoint()?,
            Some(Reaction::Continue) => self.stop_signal = None,
            Some(Reaction::Exit) => return Ok(Next::Exit),
        }
        Ok(Next::Continue)
    }

    fn job_state(&self) -> JobState {
        if self.launchers.is_any_stopping_job() {
            JobState::LauncherStopsIt
        } else if self.committed_job().is_some() {
            JobState::Running
        } else {
            JobState::NotStarted
        }
    }

    /// Returns this host's part of the job, if the job has fully started. Only then can it take a
    /// checkpoint, or a launcher attach to it.
    fn committed_job(&self) -> Option<&HostedJob> {
        self.hosted.as_ref().filter(|it| it.job.is_committed)
    }

    /// Takes a checkpoint in the background. The result arrives as `Input::Checkpointed`.
    fn spawn_checkpoint(&self) -> io::Result<()> {
        let Some(hosted) = self.committed_job() else {
            return Ok(());
        };
        let cluster = hosted.cluster.clone();
        let send_result = sink(&self.inputs, Input::Checkpointed);
        spawn("plurix-preempt", move || {
            send_result(checkpoint::take_if_running(&cluster))
        })
    }

    /// Handles a `reply` of the agent that runs the job `job_id`, unless the daemon no longer hosts
    /// that job. An alert about a stop signal is left to `poll_stop_signal`, and any other
    /// reply is passed on to all launchers. Returns `Next::Exit` if the agent has failed or ended.
    fn handle_agent_reply(&mut self, job_id: u64, reply: &Reply) -> Next {
        let Some(hosted) = self.hosted.as_mut().filter(|it| it.job.id == job_id) else {
            return Next::Continue;
        };
        if matches!(reply, Reply::Alert(_, Alert::Signaled)) {
            self.begin_handling_stop_signal();
            return Next::Continue;
        }

        hosted.remember_for_later_launchers(reply);
        self.launchers.broadcast(reply);
        match reply {
            Reply::Failed(_) | Reply::Stopped => Next::Exit,
            _ => Next::Continue,
        }
    }

    /// Handles one input from the daemon's other threads, and returns whether the daemon continues.
    fn handle(&mut self, input: Input) -> Result<Next> {
        match input {
            Input::Connected(stream) => self.attach(stream)?,
            Input::Request(launcher_id, request) => {
                self.launchers.mark_seen(launcher_id, self.clock.now());
                return self.execute(launcher_id, request);
            }
            Input::Heartbeat(launcher_id) => {
                self.launchers.mark_seen(launcher_id, self.clock.now())
            }
            Input::Reserved(launcher_id, result) => self.finish_reservation(launcher_id, result)?,
            Input::Agent(job_id, reply) => return Ok(self.handle_agent_reply(job_id, &reply)),
            Input::Checkpointed(result) => {
                if let Err(error) = result {
                    let text = format!("there is no checkpoint after the stop signal: {error}");
                    self.launchers.broadcast(&Reply::Warning(text));
                }
                self.stop_signal
                    .get_or_insert_default()
                    .has_checkpoint_ended = true;
            }
            Input::Closed(launcher_id) => self.launchers.disconnect(launcher_id),
            // The daemon itself was signaled, so it leaves the job after a checkpoint.
            Input::StopSignal => self.begin_handling_stop_signal().is_leaving = true,
        }
        Ok(Next::Continue)
    }

    /// Makes `poll_stop_signal` react to a stop signal, and returns that signal's state. Keeps any
    /// existing state, because several processes may report the same signal.
    fn begin_handling_stop_signal(&mut self) -> &mut StopSignal {
        self.stop_signal.get_or_insert_default()
    }

    /// Registers a launcher that has connected on `stream`, and greets it with the job that this
    /// host runs, if any.
    fn attach(&mut self, stream: UnixStream) -> io::Result<()> {
        let now = self.clock.now();
        let launcher_id = self.launchers.add(stream, self.inputs.clone(), now)?;

        let job = self.committed_job().map(|it| Box::new(it.job.clone()));
        self.launchers.reply(launcher_id, Reply::Hello(job));
        // Repeat the agent's latest list of its stations, which this launcher has missed.
        if let Some(hosted) = &self.hosted
            && let Some(stations) = &hosted.stations_reply
        {
            self.launchers.reply(launcher_id, stations.clone());
        }
        Ok(())
    }

    /// Executes a `request` of the launcher `launcher_id`, and sends any answer to that launcher.
    /// Returns whether the daemon continues.
    fn execute(&mut self, launcher_id: u64, request: Request) -> Result<Next> {
        match request {
            // Acquire the lease in the background. The answer follows when that has ended.
            Request::Reserve { dir, run } => self.reserve(launcher_id, dir.into(), run)?,
            Request::Prepare { dir } => {
                let info = self.prepare(dir.as_ref().map(Path::new))?;
                self.launchers.reply(launcher_id, Reply::Prepared(info));
            }
            // Test at which of their addresses the hosts in `endpoints` can be reached from here.
            Request::Reach {
                endpoints,
                is_thorough,
            } => {
                let search = if is_thorough {
                    Search::Thorough
                } else {
                    Search::Quick
                };
                let reached = reach(&endpoints, search)?;
                self.launchers.reply(launcher_id, Reply::Reached(reached));
            }
            // For `plurix doctor`: check this host, and its connections to `endpoints`.
            Request::Examine { endpoints } => {
                let findings = examine(&endpoints)?;
                self.launchers.reply(launcher_id, Reply::Examined(findings));
            }
            // For `plurix doctor`: resume a test program from a checkpoint of the host `origin`.
            Request::Resume { origin, checkpoint } => {
                let check = check_resume(&origin, &checkpoint);
                self.launchers.reply(launcher_id, Reply::Resumed(check));
            }
            Request::Start { job, host } => self.start_or_commit_job(launcher_id, job, host)?,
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
            Request::Hold => self.launchers.mark_stopping_job(launcher_id),
            Request::Stop => {
                self.launchers.broadcast(&Reply::Stopping);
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
            // The page server directory with the most recent checkpoint, from which a job can
            // resume, and the directories that hold shards (pieces) of checkpoints.
            info.replica = server_dirs::newest(dir)?;
            info.shard_dirs = server_dirs::with_shards(dir);
        }
        Ok(info)
    }

    /// Runs `job` as its host number `host`, at the request of the launcher `launcher_id`, and
    /// replaces any other job. A launcher sends the request twice: first to start the processes,
    /// and then with `is_committed` once the whole cluster has formed. Only the second is
    /// confirmed. A launcher repeats the request on reconnecting.
    fn start_or_commit_job(&mut self, launcher_id: u64, job: Box<Job>, host: usize) -> Result<()> {
        // Hold the lease before any process uses the directory. `job.lease` is the id of the run.
        if let Some(dir) = &job.dir {
            self.ensure_lease(launcher_id, Path::new(dir), job.lease)?;
        }
        let hosted = match self.hosted.take_if(|it| it.job.id == job.id) {
            Some(already_running) => self.hosted.insert(already_running),
            None => {
                let started = self.replace_job(&job, host)?;
                self.hosted.insert(started)
            }
        };

        if job.is_committed {
            hosted.commit(job, host);
            self.launchers.reply(launcher_id, Reply::Committed);
        }
        // The launcher may have missed the report that this host cannot run stations.
        if let Some(retired) = hosted.retirement_reply.clone() {
            self.launchers.reply(launcher_id, retired);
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

    /// Marks the lease as ending, so that other runs wait for it, and stops the job's processes.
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
