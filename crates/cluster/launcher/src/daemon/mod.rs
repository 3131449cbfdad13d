//! The agent daemon on each host. It executes the requests of launchers (`plurix run` processes),
//! and decides when to exit if none is connected.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel};
use std::time::{Duration, Instant};

use anyhow::Context;

use super::members::Members;
use super::stop_signal::StopSignal;
use super::{is_same_user, replicas};
use crate::pacer::Pacer;
use crate::run::clock::ActiveClock;
use crate::run::hosts::doctor::{check_resume, examine};
use crate::run::hosts::network::{Responder, reach};
use crate::run::hosts::protocol::{HostInfo, Reply, Request, spawn_writer};
use crate::run::lease::{InUse, Lease};
use crate::signals;
use crate::threads::spawn;

const TICK_MIN: Duration = Duration::from_millis(10);
const TICK_MAX: Duration = Duration::from_millis(100);
/// Failure timeout that the daemon uses until it receives a job, which has its own.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of failure timeouts to wait for a new launcher after the connection has closed.
const SHORT_GRACE_TIMEOUTS: u32 = 5;
/// Number of failure timeouts to wait for a silent launcher, or for a cluster without a leader or
/// stations.
const LONG_GRACE_TIMEOUTS: u32 = 30;
/// Time for the last message to reach the launchers before the daemon exits.
const FLUSH_DELAY: Duration = Duration::from_millis(200);

enum Input {
    Connected(UnixStream),
    /// A request or heartbeat from the launcher with this number.
    Received(u64, Option<Request>),
    /// The outcome of the `Reserve` request of the launcher with this number.
    Reserved(u64, anyhow::Result<Lease>),
    Closed(u64),
    Terminate,
}

struct Launcher {
    stream: UnixStream,
    replies: SyncSender<Reply>,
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
    /// The lease on the data directory, and the number of the launcher that last used it.
    lease: Option<(Lease, u64)>,
    stop_signal: Option<StopSignal>,
}

/// Serves launchers on `listener` until the job is over. Must be called on the main thread.
pub(super) fn run(listener: UnixListener) -> anyhow::Result<()> {
    let (inputs, inbox) = channel();
    let (terminate, accepted) = (inputs.clone(), inputs.clone());
    signals::on_signals(signals::stop_signals(), move |_| {
        drop(terminate.send(Input::Terminate))
    })?;
    spawn("plurix-accept", move || {
        for stream in listener.incoming() {
            match stream {
                Ok(stream) if is_same_user(&stream) => {
                    drop(accepted.send(Input::Connected(stream)))
                }
                _ => std::thread::sleep(FLUSH_DELAY),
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
        stop_signal: None,
    };
    let result = daemon.serve(&inbox);
    if let Err(error) = &result {
        daemon.broadcast(&Reply::Failed(crate::format_error_chain(error)));
        std::thread::sleep(FLUSH_DELAY);
    }
    // Connections close only when the process exits, so a launcher that sees the close knows that
    // all members have stopped.
    daemon.stop_members();
    result
}

impl Daemon {
    fn serve(&mut self, inbox: &Receiver<Input>) -> anyhow::Result<()> {
        let (mut pacer, mut woken_at) = (Pacer::new(TICK_MIN, TICK_MAX), Instant::now());
        loop {
            let tick = pacer.pause_after(woken_at.elapsed());
            let mut next = inbox.recv_timeout(tick).ok();
            woken_at = Instant::now();
            while let Some(input) = next {
                if !self.handle(input)? {
                    return Ok(());
                }
                next = inbox.try_recv().ok();
            }
            let now = self.clock.now();
            if let Some(members) = &mut self.members {
                let mut replies = Vec::new();
                let result = members.poll(now, &mut replies);
                replies.iter().for_each(|reply| self.broadcast(reply));
                result?;
            }
            if let Some(members) = self.members.take_if(|it| it.is_drained()) {
                members.leave();
                self.broadcast(&Reply::Left);
                std::thread::sleep(FLUSH_DELAY);
                return Ok(());
            }
            self.update_lease(now);
            if self.poll_stop_signal(now) || self.is_abandoned(now) {
                return Ok(());
            }
        }
    }

    /// Returns whether the daemon should exit because of a stop signal.
    fn poll_stop_signal(&mut self, now: Duration) -> bool {
        if (self.members.as_mut()).is_some_and(|it| std::mem::take(&mut it.is_signaled)) {
            self.stop_signal.get_or_insert_default();
        }
        let is_holding = self.launchers.values().any(|it| it.is_holding);
        let (members, mut replies) = (self.members.as_ref(), Vec::new());
        let handled =
            (self.stop_signal).take_if(|it| it.poll(now, members, is_holding, &mut replies));
        replies.iter().for_each(|reply| self.broadcast(reply));
        handled.is_some_and(|it| it.is_leaving)
    }

    /// Handles one input event. Returns `false` if the daemon should exit.
    fn handle(&mut self, input: Input) -> anyhow::Result<bool> {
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
                self.lease = Some((lease, number));
                self.reply(number, Reply::Reserved);
            }
            Input::Reserved(number, Err(error)) => {
                self.reply(number, Reply::InUse(error.downcast::<InUse>()?.to_string()));
            }
            Input::Closed(number) => {
                if let Some(launcher) = self.launchers.remove(&number) {
                    // The relay may already have exited.
                    let _ = launcher.stream.shutdown(Shutdown::Both);
                }
            }
            Input::Terminate => self.stop_signal.get_or_insert_default().is_leaving = true,
        }
        Ok(true)
    }

    fn attach(&mut self, stream: UnixStream) -> io::Result<()> {
        self.connections += 1;
        self.last_seen = self.clock.now();
        let (number, inputs) = (self.connections, self.inputs.clone());
        let reader = BufReader::new(stream.try_clone()?);
        spawn("plurix-requests", move || {
            for line in reader.split(b'\n').map_while(Result::ok) {
                let _ = inputs.send(Input::Received(number, serde_json::from_slice(&line).ok()));
            }
            let _ = inputs.send(Input::Closed(number));
        })?;
        let launcher = Launcher {
            replies: spawn_writer(stream.try_clone()?)?,
            stream,
            last_seen: self.last_seen,
            is_holding: false,
        };
        self.launchers.insert(number, launcher);
        let job = self.members.as_ref().map(|it| &it.job);
        let job = job.filter(|job| job.is_committed).cloned();
        self.reply(number, Reply::Hello(job.map(Box::new)));
        Ok(())
    }

    /// Executes a request of the launcher `number`. Returns `false` if the daemon should exit.
    fn execute(&mut self, number: u64, request: Request) -> anyhow::Result<bool> {
        match request {
            Request::Reserve { dir, run } => self.reserve(number, dir.into(), run)?,
            Request::Prepare { dir } => {
                self.stop_members();
                let responder = Responder::start().context("cannot listen on a TCP port")?;
                let dir = dir.as_ref().map(Path::new);
                let replica = dir.map(replicas::newest);
                let info = HostInfo {
                    endpoint: self.responder.insert(responder).endpoint.clone(),
                    cpu: crate::executable::native::cpu(),
                    replica: replica.transpose()?.flatten(),
                    shard_dirs: dir.map(replicas::with_shards).unwrap_or_default(),
                };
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
            Request::Start { job, host } => {
                let is_committed = job.is_committed;
                if let Some(dir) = &job.dir {
                    self.ensure_lease(number, Path::new(dir), job.lease)?;
                }
                if self.members.as_ref().is_none_or(|it| it.job.id != job.id) {
                    self.stop_members();
                    self.responder = None;
                    self.members = Some(Members::start(*job, host, self.clock.now())?);
                }
                if is_committed {
                    self.reply(number, Reply::Committed);
                    self.members.iter_mut().for_each(Members::commit);
                }
                if let Some(reason) = self.members.as_ref().and_then(|it| it.retired.clone()) {
                    self.reply(number, Reply::Retired(reason));
                }
            }
            Request::Signal => return self.handle(Input::Terminate),
            Request::Hold => {
                self.launchers
                    .entry(number)
                    .and_modify(|it| it.is_holding = true);
            }
            Request::Stop => {
                self.broadcast(&Reply::Stopping);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Starts to acquire a lease for the launcher `number`, which has found no job with a quorum.
    /// The remains of a job are stopped, unless another launcher is working on them.
    fn reserve(&mut self, number: u64, dir: PathBuf, run: u64) -> io::Result<()> {
        if !self.is_lease_attended(self.last_seen) {
            self.stop_members();
            self.lease = None;
        }
        let replies = self.launchers.get(&number).map(|it| it.replies.clone());
        let inputs = self.inputs.clone();
        spawn("plurix-reserve", move || {
            let report = |text| {
                if let Some(replies) = &replies {
                    let _ = replies.try_send(Reply::Waiting(text));
                }
            };
            let _ = inputs.send(Input::Reserved(number, Lease::acquire(&dir, run, report)));
        })
    }

    /// Acquires the lease of `run` if this host joins the run late or its agent was restarted.
    fn ensure_lease(&mut self, number: u64, dir: &Path, run: u64) -> anyhow::Result<()> {
        let lease = match self.lease.take_if(|(lease, _)| lease.run == run) {
            Some((lease, _)) => lease,
            None => {
                self.stop_members();
                self.lease = None;
                Lease::acquire(dir, run, |text| self.reply(number, Reply::Notice(text)))?
            }
        };
        self.lease = Some((lease, number));
        Ok(())
    }

    /// Whether the launcher that uses the lease is connected and responsive.
    fn is_lease_attended(&self, now: Duration) -> bool {
        let launcher = self
            .lease
            .as_ref()
            .and_then(|(_, it)| self.launchers.get(it));
        launcher.is_some_and(|it| now - it.last_seen < SHORT_GRACE_TIMEOUTS * FAILURE_TIMEOUT)
    }

    /// Releases an unused lease, and lets other runs wait for a job that cannot continue.
    fn update_lease(&mut self, now: Duration) {
        let members = self.members.as_ref();
        self.lease
            .take_if(|(_, it)| members.is_none() && !self.launchers.contains_key(it));
        let is_running =
            members.is_some_and(|it| it.job.is_committed && it.blocked_for(now) < FAILURE_TIMEOUT);
        if let Some((lease, _)) = &self.lease {
            lease.set_active(is_running || self.is_lease_attended(now));
        }
    }

    fn reply(&self, number: u64, reply: Reply) {
        // A launcher that does not read loses messages rather than blocking the job.
        if let Some(launcher) = self.launchers.get(&number) {
            let _ = launcher.replies.try_send(reply);
        }
    }

    fn broadcast(&self, reply: &Reply) {
        for number in self.launchers.keys() {
            self.reply(*number, reply.clone());
        }
    }

    /// Stops this host's processes, and reports a failed final backup to the launchers.
    fn stop_members(&mut self) {
        self.lease.iter().for_each(|(it, _)| it.set_active(false));
        if let Some(error) = self.members.take().and_then(Members::stop) {
            self.broadcast(&Reply::BackupFailed(error));
            std::thread::sleep(FLUSH_DELAY);
        }
    }

    /// Whether no launcher is attached and there is no reason to wait for one any longer.
    fn is_abandoned(&mut self, now: Duration) -> bool {
        let job = self.members.as_ref().map(|it| &it.job);
        let timeout = job.map_or(FAILURE_TIMEOUT, |job| job.failure_timeout);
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
                // Keep a finished job's page servers up for a while, so that the other agents can
                // also see that the job is over.
                let is_over = members.idle_for(now, unattended > timeout) > 2 * timeout;
                let is_blocked = members.blocked_for(now) > long;
                unattended > short && (is_over || is_blocked)
            }
            Some(_) => self.launchers.is_empty() && unattended > short,
        }
    }
}
