//! The agent of one host: a thread that drives a [`Supervisor`]. It turns the output and exits of
//! processes into events, and executes the supervisor's commands. It sleeps until the next event or
//! deadline.
//!
//! A *member* is a station or a page server, and runs as a child process. The agent's *replies* go
//! to the *launchers*, which are commands such as `plurix run`. The *layout* is the job's current
//! list of hosts and page servers.
//!
//! A *station* computes, and a *page server* stores the *heap*, the cluster's shared memory. If the
//! job has several hosts, each agent runs in a *daemon*, which exits once the job seems abandoned.
//! A `Sink` is a function that sends a message to another thread.

mod presence;
mod process;
pub(crate) mod server_dirs;
pub(crate) mod site;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix::Status;
use plurix_jobs::Prestarted;
use rustix::process::Signal;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::admin::MembershipChange;
use crate::checkpoint::{self, CheckpointError};
use crate::clock::ActiveClock;
use crate::cluster::Cluster;
use crate::decisions::voter_replacement::{Action, next_action};
use crate::decisions::{Command, Event, StartMode, Supervisor, Task, TaskOutcome};
use crate::error::{Result, ensure};
use crate::job::{HostState, Job, agent_number};
use crate::member::{Alert, EXIT_FATAL, ExitCause, Failure, Fault, MemberId, Report};
use crate::protocol::{Reply, Request};
use crate::signals::SHUT_DOWN;
use crate::status_probe::Probe;
use crate::threads::{Sink, sink, spawn};
use presence::Presence;
use process::Process;
use site::Site;

/// Deadline for the checkpoint of a handover, which has to wait for the end of a phase.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const FIRST_STATION: MemberId = MemberId::Station(1);

/// The handle of a running agent. Its last reply is [`Reply::Stopped`].
pub(crate) struct Agent {
    pub(crate) requests: Sink<Request>,
    pub(crate) liveness: Arc<JobLiveness>,
    thread: JoinHandle<()>,
}

/// What a daemon needs to know to decide whether its job is still alive.
#[derive(Debug, Default)]
pub(crate) struct JobLiveness {
    /// Set whenever a leader reports a cluster that has stations.
    pub(crate) has_seen_stations: AtomicBool,
    /// Set by the daemon while it needs `is_idle`.
    pub(crate) should_check_idle: AtomicBool,
    /// Whether the heap holds no unfinished work.
    pub(crate) is_idle: AtomicBool,
}

impl JobLiveness {
    /// Sets `has_seen_stations` if `status` lists a working station, as opposed to an observer.
    /// That shows the daemon that the job is alive, even if no launcher is attached.
    fn record_stations(&self, status: &Status) {
        if status.stations.iter().any(|it| !it.observer) {
            self.has_seen_stations.store(true, Ordering::Relaxed);
        }
    }
}

enum Input {
    Request(Request),
    Event(Event),
    Line(MemberId, String),
    /// A process has closed its output, which means that it has exited.
    Closed(MemberId),
    Status(Instant, plurix::Result<Box<Status>>),
    Notice(String),
}

/// The fields that the agent needs of a member's JSON lines.
#[derive(Deserialize)]
struct JsonLine {
    ready: Option<IgnoredAny>,
    #[serde(default)]
    addresses: Vec<String>,
}

impl Agent {
    /// Starts the agent of host number `host`: a thread that starts, restarts and stops the page
    /// servers and stations of `job` on this host. `site` provides their executable, directory and
    /// keys. The agent reports to `replies`, and its last reply is `Reply::Stopped`.
    pub(crate) fn spawn(job: Job, host: usize, site: Site, replies: Sink<Reply>) -> Result<Self> {
        // If `SIGCHLD` stayed ignored, the kernel would discard the members' exit statuses.
        crate::signals::retain_exit_statuses()?;

        // The agent has one inbox. It gets the launchers' requests, the inputs from its own helper
        // threads, and the cluster's status from the probe, a thread that polls the leader.
        let (sender, inbox) = channel();
        let requests = sink(&sender, Input::Request);
        let inputs = sink(&sender, |input| input);
        let report_status = move |at, status| drop(sender.send(Input::Status(at, status)));
        let liveness = Arc::<JobLiveness>::default();
        let mut driver = Driver {
            probe: Probe::spawn(site.cluster.clone(), report_status)?,
            supervisor: Supervisor::new(job, host),
            processes: BTreeMap::new(),
            first_station: None,
            presence: None,
            final_commit: None,
            liveness: Arc::clone(&liveness),
            replies: replies.clone(),
            host,
            site,
            inputs,
        };

        // On several hosts, the agent joins the cluster too, so that the loss of its host is
        // detected.
        if !driver.supervisor.job().is_local {
            driver.join_cluster(Some(agent_number(host)))?;
        }

        // All processes are started from this thread. They get their parent-death signal when it
        // ends, so they do not outlive even an agent that panics.
        let thread = std::thread::Builder::new().name("plurix-agent".to_owned());
        let thread = thread.spawn(move || {
            if catch_unwind(AssertUnwindSafe(|| driver.run(&inbox))).is_err() {
                let text = "the agent panicked; this is a bug";
                replies(Reply::Failed(Failure::Error(text.to_owned())));
            }
            replies(Reply::Stopped);
        })?;
        Ok(Self {
            requests,
            liveness,
            thread,
        })
    }

    /// Shuts the members down, and waits until they have exited.
    pub(crate) fn stop(self) {
        (self.requests)(Request::Stop);
        // The thread has reported its own panic.
        let _ = self.thread.join();
    }
}

/// The state of an agent's thread.
struct Driver {
    supervisor: Supervisor,
    host: usize,
    site: Site,
    processes: BTreeMap<MemberId, Process>,
    /// The process that will serve as [`FIRST_STATION`] once the page servers are ready.
    first_station: Option<Prestarted>,
    probe: Probe,
    presence: Option<Presence>,
    /// The argument of [`Request::Shrink`].
    final_commit: Option<u64>,
    liveness: Arc<JobLiveness>,
    inputs: Sink<Input>,
    replies: Sink<Reply>,
}

impl Driver {
    /// The agent's event loop. Passes each event to the supervisor, a state machine without I/O
    /// that decides which of the job's processes run on this host, and executes the commands that
    /// it returns. Ends when the supervisor orders the exit.
    fn run(mut self, inbox: &Receiver<Input>) {
        // This clock excludes the time during which this process is suspended.
        let mut clock = ActiveClock::new();
        loop {
            let Some(event) = self.next_event(inbox, &mut clock) else {
                continue;
            };
            for command in self.supervisor.handle(clock.now(), event) {
                match command {
                    Command::Start(member) => self.start(member),
                    // Also send SIGCONT, because a suspended process would not handle the signal.
                    Command::ShutDown(member) => self.signal(member, &[SHUT_DOWN, Signal::CONT]),
                    Command::Kill(member) => self.signal(member, &[Signal::KILL]),
                    Command::PollStatus(period) => self.probe.poll_every(period),
                    Command::Run(task) => self.spawn_task(task),
                    Command::Reply(reply) => {
                        self.update_cluster_access(&reply);
                        self.reply(reply);
                    }
                    Command::Exit => return self.delete_unneeded_data(),
                }
            }
        }
    }

    /// Returns a tick if the supervisor's deadline has passed. Otherwise waits for an input until
    /// then, and returns its event, if it has one.
    fn next_event(&mut self, inbox: &Receiver<Input>, clock: &mut ActiveClock) -> Option<Event> {
        let Some(time_left) = self.supervisor.deadline().checked_sub(clock.now()) else {
            return Some(self.tick());
        };
        let input = inbox.recv_timeout(time_left).ok()?;
        self.handle_input(input, clock.now())
    }

    /// Returns the event for an expired deadline, which lists the suspended members.
    fn tick(&self) -> Event {
        let processes = self.processes.iter();
        let suspended = processes.filter(|(_, process)| process.is_suspended());
        Event::Tick(suspended.map(|(member, _)| *member).collect())
    }

    /// Handles an `input` from another thread. Returns an event if the supervisor must make a
    /// decision about it. `now` is the time on the supervisor's clock.
    fn handle_input(&mut self, input: Input, now: Duration) -> Option<Event> {
        match input {
            Input::Event(event) => Some(event),
            Input::Request(request) => self.handle_request(request),
            Input::Line(member, line) => self.handle_line(member, line),
            Input::Closed(member) => self.reap(member),
            Input::Status(requested_at, Ok(status)) => {
                self.liveness.record_stations(&status);
                // Convert the time of the request to the supervisor's clock.
                let age = requested_at.elapsed();
                Some(Event::Status(now.saturating_sub(age), status))
            }
            // The probe repeats a failed status request.
            Input::Status(_, Err(_)) => None,
            Input::Notice(text) => {
                self.reply(Reply::Notice(text));
                None
            }
        }
    }

    /// Handles a launcher's `request`. Returns an event if the supervisor must act on it.
    fn handle_request(&mut self, request: Request) -> Option<Event> {
        match request {
            // The agent already runs the job. A launcher repeats the request to announce that the
            // job is *committed*, which means that its cluster has fully started.
            Request::Start { job, .. } => job.is_committed.then_some(Event::Committed),
            Request::Kill => Some(Event::Kill),
            Request::Stop => {
                // The peak memory use can be read only while the processes still exist.
                for (member, process) in &self.processes {
                    self.reply(Reply::Memory(*member, process.peak_bytes().unwrap_or(0)));
                }
                Some(Event::Stop)
            }
            Request::Inject(pid, fault) => {
                if let Some(process) = self.processes.values_mut().find(|it| it.pid() == pid) {
                    process.inject(fault);
                }
                None
            }
            Request::Shrink(commit) => {
                // The job has finished at `commit`. `delete_unneeded_data` deletes the older
                // checkpoints after the page servers have stopped.
                self.final_commit = Some(commit);
                None
            }
            // The daemon handles the other requests.
            _ => None,
        }
    }

    /// Sends the launchers a `line` of output from the process of `member` (a station or page
    /// server). A line is an alert in JSON, another JSON message, or plain text. Returns
    /// `Event::Ready` if the line announces that the member is ready.
    fn handle_line(&mut self, member: MemberId, line: String) -> Option<Event> {
        if let Ok(alert) = serde_json::from_str(&line) {
            self.reply(Reply::Alert(member, alert));
            return None;
        }
        match serde_json::from_str::<JsonLine>(&line) {
            Ok(json) if json.ready.is_some() => {
                self.handle_ready_line(member, line, &json.addresses);
                Some(Event::Ready(member))
            }
            Ok(_) => {
                self.reply(Reply::Member(member, Report::Line(line)));
                None
            }
            Err(_) => {
                // The last line of plain text serves as the error message if the process exits.
                self.processes.get_mut(&member)?.last_line.clone_from(&line);
                self.reply(Reply::Member(member, Report::Line(line)));
                None
            }
        }
    }

    /// Handles the `line` with which `member` announces that it is ready and listens at
    /// `addresses`: forwards the line to the launchers, and notes the address.
    fn handle_ready_line(&mut self, member: MemberId, line: String, addresses: &[String]) {
        // When a replicated job resumes, one page server first runs alone (*seeding*), only to
        // forget the Raft peers of the earlier run. It restarts as soon as it is ready, so the
        // launchers must not consider it ready yet.
        if self.supervisor.start_mode() != StartMode::Seeding {
            self.reply(Reply::Member(member, Report::Line(line)));
        }
        // This matters only for a local, unreplicated page server, whose port the OS may choose.
        self.site
            .learn_server_address(self.supervisor.job(), member, addresses);
    }

    /// Reaps the exited process of `member`, and returns the event that reports the exit to the
    /// supervisor. If fault injection has killed a page server to simulate a disk loss, also
    /// deletes that server's directory, before the server can be restarted.
    fn reap(&mut self, member: MemberId) -> Option<Event> {
        let mut process = self.processes.remove(&member)?;
        let cause = process.wait();
        // A process normally survives a stop signal such as SIGTERM, and reports it. This one died
        // before it had installed its handler, so report the signal on its behalf.
        if let ExitCause::StopSignal(_) = cause {
            self.reply(Reply::Alert(member, Alert::Signaled));
        }
        if process.fault == Some(Fault::LoseDisk) {
            self.simulate_disk_loss(member);
        }
        // The launcher adds the prefix again when it displays the message.
        let message = process.last_line.trim_start_matches("error: ");
        Some(Event::Exited(member, cause, message.to_owned()))
    }

    /// Deletes the directory of `member`, if it is a page server, and notifies the launchers.
    fn simulate_disk_loss(&self, member: MemberId) {
        let Some(server) = self.supervisor.job().server(member) else {
            return;
        };
        let dir = self.site.dir_of(server);
        let text = match std::fs::remove_dir_all(&dir) {
            Ok(()) => format!(
                "simulating disk loss of {member}: deleted {}",
                dir.display()
            ),
            Err(error) => format!("cannot simulate disk loss of {member}: {error}"),
        };
        self.reply(Reply::Notice(text));
    }

    /// Starts the process of `member` (a station or page server), and reports its pid to the
    /// launchers. If the process cannot be started, the supervisor instead receives an exit with
    /// the fatal exit code, so that it does not try again.
    fn start(&mut self, member: MemberId) {
        let job = self.supervisor.job();
        let mode = self.supervisor.start_mode();
        let command = self.site.command(job, member, mode);
        let prestarted = self.first_station.take_if(|_| member == FIRST_STATION);
        match command.and_then(|it| Process::start(member, it, prestarted, self.inputs.clone())) {
            Ok(process) => {
                self.reply(Reply::Member(member, Report::Started(process.pid())));
                self.processes.insert(member, process);
                self.prestart_first_station();
            }
            Err(error) => {
                let cause = ExitCause::Code(EXIT_FATAL.into());
                let event = Event::Exited(member, cause, error.to_string());
                (self.inputs)(Input::Event(event));
            }
        }
    }

    /// Lets the first station of a resumed local job load while its page servers are starting.
    fn prestart_first_station(&mut self) {
        let job = self.supervisor.job();
        if job.is_local && job.is_resumed && !job.is_committed && self.first_station.is_none() {
            let command = self.site.command(job, FIRST_STATION, StartMode::Normal);
            // The regular start reports a failure.
            self.first_station = command.ok().and_then(|it| process::prestart(it).ok());
        }
    }

    fn signal(&self, member: MemberId, signals: &[Signal]) {
        if let Some(process) = self.processes.get(&member) {
            for signal in signals {
                process.signal(*signal);
            }
        }
    }

    /// Sends `reply` to the launchers.
    fn reply(&self, reply: Reply) {
        (self.replies)(reply);
    }

    /// Adapts the agent's session or the known page servers if the supervisor's `reply` announces
    /// that this host can no longer run stations (`Retired`), or a new `Layout`.
    fn update_cluster_access(&mut self, reply: &Reply) {
        match reply {
            // The other hosts take this host's stations over once its `agent_number` has left the
            // cluster, so rejoin under an arbitrary number (`None`). Ignore a failure, because the
            // new session only watches for layout changes.
            Reply::Retired(_) => _ = self.join_cluster(None),
            // The supervisor has already applied the layout to its job.
            Reply::Layout(_) => self.site.cluster.learn(self.supervisor.job().address()),
            _ => {}
        }
    }

    /// Replaces the agent's session by one with the station number `number`, or with any.
    fn join_cluster(&mut self, number: Option<u32>) -> Result<()> {
        self.presence = None;
        let cluster = self.site.cluster.clone();
        let liveness = Arc::clone(&self.liveness);
        let presence = Presence::spawn(cluster, number, liveness, self.inputs.clone())?;
        self.presence = Some(presence);
        Ok(())
    }

    /// Runs `task`, a slow operation on the cluster, on a new thread, so that the agent stays
    /// responsive. The supervisor always receives `Event::Finished`, even if no thread can start.
    fn spawn_task(&self, task: Task) {
        let job = self.supervisor.job().clone();
        let host = self.host;
        let cluster = self.site.cluster.clone();
        let inputs = self.inputs.clone();
        let run = move || {
            let outcome = run_task(task, job, host, &cluster);
            inputs(Input::Event(Event::Finished { task, outcome }));
        };
        if spawn("plurix-task", run).is_err() {
            let outcome = TaskOutcome::Failed;
            (self.inputs)(Input::Event(Event::Finished { task, outcome }));
        }
    }

    /// Frees disk space after this host's page servers have stopped. If the host has been drained
    /// (removed from the job), deletes their directories. If the job has ended with `final_commit`,
    /// deletes only the shards and the old checkpoints. Otherwise keeps everything for a resume.
    fn delete_unneeded_data(&self) {
        let job = self.supervisor.job();
        for server in job.all_servers().filter(|it| it.host == self.host) {
            let dir = self.site.dir_of(server);
            if job.states[self.host] == HostState::Drained {
                server_dirs::remove_drained(&self.site.dir, server);
            } else if let Some(commit) = self.final_commit
                && let Err(error) = server_dirs::shrink(&dir, commit)
            {
                let dir = dir.display();
                let text = format!("cannot delete the old checkpoints in {dir}: {error}");
                self.reply(Reply::Warning(text));
            }
        }
    }
}

/// Executes a blocking operation on the cluster for the agent on `host`: the checkpoint before a
/// station moves to another host, the redistribution of the jobs' workers over the stations after
/// such a move, or a change of the page servers that vote in Raft.
/// The supervisor repeats a task that has failed.
fn run_task(task: Task, job: Job, host: usize, cluster: &Cluster) -> TaskOutcome {
    let is_ok = match task {
        Task::Checkpoint => {
            let request = plurix::team::request_checkpoint;
            let result = checkpoint::take(cluster, request, HANDOVER_TIMEOUT, None);
            // A job that has failed has no work to lose, so its stations may move without a
            // checkpoint.
            matches!(result, Ok(()) | Err(CheckpointError::JobFailed))
        }
        Task::Rebalance => {
            let station = cluster.join();
            station.is_ok_and(|mut station| plurix_jobs::rebalance(&mut station).is_ok())
        }
        Task::Voters(action) => change_voters(action, job, host, cluster).is_ok(),
    };
    if is_ok {
        TaskOutcome::Succeeded
    } else {
        TaskOutcome::Failed
    }
}

/// Executes one step in replacing a lost Raft voter: `Replace` makes the page server on `host` a
/// voter in the job's layout, and `Invite` and `Remove` change the Raft membership to match.
///
/// The agent may have chosen `action` from an outdated layout, for example after a partition. The
/// step is therefore executed only if the latest layout and status still call for it.
/// Otherwise `Replace` fails, and the other steps succeed without an effect.
fn change_voters(action: Action, mut job: Job, host: usize, cluster: &Cluster) -> Result<()> {
    let mut station = cluster.join()?;
    let status = cluster.status()?;
    // `job` contains the layout, from which `next_action` derives the step that is needed now.
    let is_due = |job: &Job| next_action(job, host, &status) == Some(action);

    let (server_host, change) = match action {
        Action::Invite(server_host) => (server_host, MembershipChange::Add),
        Action::Remove(server_host) => (server_host, MembershipChange::Remove),
        Action::Replace(lost_host) => {
            // This step changes only the layout. `update` applies the closure to the latest layout
            // in the heap, in a transaction.
            return job.update(&mut station, |latest| {
                ensure!(is_due(latest), Refused: "the layout has changed");
                latest.replace_voter(lost_host, host);
                Ok(())
            });
        }
    };

    // The other steps change only the Raft membership. First catch up with all commits, so that
    // `refresh` loads the latest layout into `job`.
    station.latest()?;
    station.transaction(|tx| job.refresh(tx))?;
    if let Some(server) = job.server_on(server_host)
        && is_due(&job)
    {
        cluster.change_servers(&server.endpoint(), change)?;
    }
    Ok(())
}
