//! The event loop of a run: it starts the agents and the coordinator, and ends them gracefully.
//!
//! An *agent* runs the job's page servers and stations on one host. The *coordinator* is the thread
//! of this process (the *launcher*) that sets up the program, prints its output and collects its
//! result. The *view* shows messages and events to the user.
//!
//! A *member* is a page server, which stores the job's heap, or a *station* (a compute process).
//! `remote` holds the connections to the agents, and also receives the `Input`s of other threads.
//! A run that is asked to stop first takes a *final checkpoint*, from which a later run resumes.
//! That requires a *resumable* job: one that takes checkpoints and has a `--dir`.
//! An *unmodified* executable is a program that was not written for Plurix.

mod shutdown;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use plurix::checkpoint::request_final_checkpoint;
use plurix::team::request_checkpoint;
use plurix::{ErrorKind, Interrupt, Status};
use plurix_jobs::Obstacle;
use plurix_jobs::app::{self, App, AppError};
use signal_hook::consts::SIGINT;

use crate::checkpoint::{self, CheckpointError, EXTENDED_TIMEOUT, START_TIMEOUT};
use crate::claim::Claim;
use crate::clock::format_duration;
use crate::cluster::{Cluster, checkpoint_timings};
use crate::config::{Config, Recovery};
use crate::coordinator::{Coordinator, CoordinatorEvent};
use crate::decisions::final_checkpoint::{FinalCheckpoint, Stage, StopCause};
use crate::decisions::obstacles::Obstacles;
use crate::error::{Context, Error, Result, ensure};
use crate::event::{Event, Input, Level, Observer, UserRequest, View};
use crate::hosts::connections::Connections;
use crate::hosts::startup;
use crate::local::Local;
use crate::member::{Alert, MemberId, Report};
use crate::protocol::{Reply, Request};
use crate::signals::{self, IS_STOPPING};
use crate::stall::StallDetector;
use crate::status_probe::{FAST_PERIOD, Probe};
use crate::threads::{Sink, spawn};

/// Exit code for [`Outcome::Preempted`]. HTCondor's examples use the same code for this.
pub const EXIT_PREEMPTED: u8 = 85;
/// Interval between status requests to page servers on this machine.
const LOCAL_PERIOD: Duration = Duration::from_millis(100);
/// Interval between status requests to page servers on other hosts. Each is a TLS handshake.
const REMOTE_PERIOD: Duration = Duration::from_secs(1);

/// How a run has ended.
#[derive(Debug)]
pub enum Outcome {
    /// The program has ended.
    Finished(app::Report),
    /// The job was stopped by a signal, after a final checkpoint.
    Preempted,
    /// The job was stopped by a signal, without a final checkpoint.
    Interrupted,
}

/// Implements `plurix run`: runs `app` on a new cluster, or attaches to the cluster that already
/// runs it, and then shuts that cluster down. Installs handlers for the [stop signals](signals),
/// which end the run after a final checkpoint.
pub fn run(mut config: Config, app: Box<dyn App>, observer: &mut dyn Observer) -> Result<Outcome> {
    let started_at = Instant::now();
    let view = View::new(observer);
    // This may wait for another run to release the data directory. Do it before installing the
    // signal handlers, so that Ctrl-C still ends that wait.
    let local = match config.hosts {
        None => Some(Local::prepare(&config, &view)?),
        Some(_) => None,
    };
    let hosts = config.hosts.take().unwrap_or_default();
    let timeout = config.settings.failure_timeout;
    // In a local run, this has no hosts yet. The local agent is added later as its only one.
    let mut remote = Connections::new(hosts, config.dir.as_deref(), timeout)?;
    forward_stop_signals(remote.inputs.clone())?;
    remote.connect()?;

    let mut run = Run::new(config, view, remote, started_at);
    let result = run.drive(local.as_ref(), app);
    run.view.emit(Instant::now(), Event::Stopping);
    if let Ok(report) = &result {
        run.delete_obsolete_data(report);
    }
    let outcome = run.conclude(result);
    run.shut_down();
    outcome
}

/// Installs handlers for the stop signals, which pass each signal to the run's `inputs`.
fn forward_stop_signals(inputs: Sink<Input>) -> Result<()> {
    signals::on_signals(signals::stop_signals(), move |signal| {
        // Set the flag here, because the run's thread may be blocked writing to standard error.
        IS_STOPPING.store(true, Ordering::Relaxed);
        inputs(Input::Stop(match signal {
            SIGINT => StopCause::Interrupt,
            _ => StopCause::Signal,
        }));
    })?;
    Ok(())
}

/// The state of [`run`].
pub(crate) struct Run<'a> {
    pub(crate) config: Config,
    pub(crate) view: View<'a>,
    pub(crate) remote: Connections,
    pub(crate) stall: StallDetector,
    started_at: Instant,
    final_checkpoint: FinalCheckpoint,
    obstacles: Obstacles,
    program: Program,
}

/// What is known about the program and its coordinator.
#[derive(Default)]
struct Program {
    is_running: bool,
    /// See [`Coordinator::should_stop`].
    should_stop: Arc<AtomicBool>,
    interrupt: Option<Interrupt>,
    /// Number of finished units of work.
    done: u64,
    /// The latest status in which the job was computing.
    computing_status: Option<Box<Status>>,
    result: Option<Result<app::Report>>,
    /// The error that prevents the job's output from being written.
    output_error: Option<AppError>,
}

impl<'a> Run<'a> {
    fn new(config: Config, view: View<'a>, remote: Connections, started_at: Instant) -> Self {
        let has_checkpoints = config.settings.recovery == Recovery::Checkpoint;
        let final_checkpoint = if has_checkpoints && config.dir.is_some() {
            FinalCheckpoint::resumable()
        } else {
            FinalCheckpoint::default()
        };
        // The number of stations whose absence is reported as a fault. A job that shrinks on
        // failure continues without its failed stations, so it requires none.
        let required_stations = if config.settings.shrinks_on_failure {
            0
        } else {
            config.stations
        };
        Self {
            final_checkpoint,
            obstacles: Obstacles::default(),
            stall: StallDetector::new(required_stations),
            program: Program::default(),
            config,
            view,
            remote,
            started_at,
        }
    }

    /// Starts or attaches to the cluster, starts the coordinator thread that sets up `app` and
    /// collects its result, and supervises the run. `local` is set for a run on this machine.
    /// Returns the program's report, or fails with [`Error::Interrupted`] once the run must stop.
    fn drive(&mut self, local: Option<&Local>, mut app: Box<dyn App>) -> Result<app::Report> {
        // `app` is given the data directory only if all stations can access it.
        let (cluster, status_period) = if let Some(local) = local {
            app.set_shared_directory(local.directory()?);
            (self.start_local(local)?, LOCAL_PERIOD)
        } else {
            let cluster = startup::start(self)?;
            // It is known only now whether all hosts see the same data directory.
            if let Some(dir) = self.remote.shared_directory() {
                app.set_shared_directory(dir.to_owned());
            }
            (cluster, REMOTE_PERIOD)
        };
        self.spawn_coordinator(app, &cluster, local.is_some())?;
        self.supervise(&cluster, status_period)
    }

    /// Starts the coordinator thread for `app`. `is_local` is set for a run on this machine.
    fn spawn_coordinator(
        &mut self,
        app: Box<dyn App>,
        cluster: &Cluster,
        is_local: bool,
    ) -> Result<()> {
        // Another launcher can attach to a job on hosts that has a `--dir`. A *claim* in the heap
        // then decides which launcher coordinates the job. Any other job needs no claim.
        let is_attachable = !is_local && self.config.dir.is_some();
        let claim = if self.remote.has_attached {
            Claim::for_attached_job()
        } else {
            Claim::for_started_job()
        };
        let coordinator = Coordinator {
            app,
            cluster: cluster.clone(),
            inputs: self.remote.inputs.clone(),
            has_joined: false,
            claim: is_attachable.then_some(claim),
            // The stations of a resumed job wait until the coordinator has stored the new options.
            resumption: self.remote.job.as_ref().and_then(|it| it.resumption()),
            should_stop: Arc::clone(&self.program.should_stop),
        };
        coordinator.spawn()?;
        self.program.is_running = true;
        Ok(())
    }

    /// The launcher's event loop while the program runs, which returns the program's result. It
    /// serves the user's requests, starts a due final checkpoint, and injects any faults that a
    /// test or benchmark asks for. A probe polls the leader's status every `normal_period`, or
    /// faster while a recovery is being measured.
    fn supervise(&mut self, cluster: &Cluster, normal_period: Duration) -> Result<app::Report> {
        let probe = self.probe(cluster)?;
        let mut current_period = None;
        loop {
            self.serve_user_request(cluster)?;
            self.start_final_checkpoint_if_due(cluster)?;

            let injection = self.view.poll_injection();
            for (pid, fault) in injection.faults {
                // Faults are injected only into local runs, which have one host.
                self.remote.hosts[0].send(Request::Inject(pid, fault));
            }

            let wanted_period = if injection.is_measuring {
                FAST_PERIOD
            } else {
                normal_period
            };
            if current_period != Some(wanted_period) {
                current_period = Some(wanted_period);
                probe.poll_every(wanted_period);
            }

            // Wait at most until the next fault. A result of the program overrides a poll error.
            let polled = self.poll(injection.next.unwrap_or(Duration::MAX));
            if let Some(result) = self.program.result.take() {
                return result;
            }
            let now = polled?;
            self.report_stall(now);
        }
    }

    /// Starts the agent of a run on this machine, and waits until the agent reports `Committed`:
    /// its page servers are ready, and it has started the stations.
    fn start_local(&mut self, local: &Local) -> Result<Cluster> {
        let (job, site) = local.plan(&self.config)?;
        let cluster = site.cluster.clone();
        self.remote.start_local(job, site)?;
        while !matches!(self.remote.hosts[0].answer, Some(Reply::Committed)) {
            let now = self.poll(Duration::MAX)?;
            self.report_stall(now);
        }
        Ok(cluster)
    }

    /// Starts a probe whose results reach [`stall`](Self::stall) and the observer.
    pub(crate) fn probe(&self, cluster: &Cluster) -> Result<Probe> {
        let inputs = self.remote.inputs.clone();
        let report = move |at, status| inputs(Input::Status(at, status));
        Ok(Probe::spawn(cluster.clone(), report)?)
    }

    /// Waits up to `wait` for inputs from the hosts and from other threads, and handles them.
    /// Returns the current time on the connections' clock, which excludes suspensions. Fails if the
    /// run must stop: on request, after its `--timeout`, or because the job cannot continue.
    pub(crate) fn poll(&mut self, wait: Duration) -> Result<Duration> {
        let limit = self.config.timeout.unwrap_or(Duration::MAX);
        let remaining = limit.saturating_sub(self.started_at.elapsed());
        // This handles the inputs that concern the connections, and leaves the rest in `pending`.
        let polled = self.remote.poll(wait.min(remaining));
        let now = self.remote.clock.now();
        for (at, input) in std::mem::take(&mut self.remote.pending) {
            self.handle(now, at, input);
        }
        // Fail only now, so that the messages that explain the error have been shown.
        polled?;
        // A run that was asked to stop ends once its final checkpoint is stored or given up.
        self.final_checkpoint.abandon_if_setup_is_overdue(now);
        if self.final_checkpoint.has_ended() {
            return Err(Error::Interrupted);
        }
        ensure!(
            self.started_at.elapsed() < limit,
            Timeout: "the run timed out after {}; raise --timeout (a run with --dir can be resumed)",
            format_duration(limit)
        );
        Ok(now)
    }

    /// Handles an `input` from a host or another thread, which has arrived `at` that instant:
    /// updates the run's state, and passes events on to the user. `now` is on the connections'
    /// clock.
    fn handle(&mut self, now: Duration, at: Instant, input: Input) {
        match input {
            Input::Event(event) => {
                if let Event::Member(member, _, Report::Started(_)) = event {
                    // A restarted station may be on another host, so forget that it was blocked.
                    self.obstacles.on_start(member);
                }
                self.view.emit(at, event);
            }
            Input::Alert(member, Alert::Blocked(obstacle, reason)) => {
                self.on_blocked(member, obstacle, reason)
            }
            Input::Alert(member, Alert::Signaled) => {
                self.begin_stop(now, StopCause::Reported(member.to_string()))
            }
            Input::Stop(cause) => self.begin_stop(now, cause),
            Input::Status(requested_at, Ok(status)) => {
                self.remember_if_computing(&status);
                self.stall.on_status(now, (*status).clone());
                self.view.emit(at, Event::Status(requested_at, status));
            }
            Input::Status(_, Err(error)) => self.stall.on_error(error.to_string()),
            Input::Coordinator(event) => self.handle_coordinator(now, at, event),
            Input::FinalCheckpoint(result) => self.final_checkpoint.on_checkpoint(result),
            Input::Link(..) => unreachable!("the connections handle their links"),
        }
    }

    /// Handles the report that `station` cannot run the job because of `obstacle`. Ends the run
    /// with an error, or only warns if another host may still run the job.
    fn on_blocked(&mut self, station: MemberId, obstacle: Obstacle, reason: String) {
        let job = self.remote.job.as_ref();
        let station_count = job.map_or(self.config.stations as usize, |it| it.homes.len());
        if let Some(fatal) = self.obstacles.on_report(station, obstacle, station_count) {
            let error = Error::Blocked(fatal, reason);
            self.program.result.get_or_insert(Err(error));
        } else {
            let text = obstacle.describe(&reason);
            self.view.warning(format!("{station}: {text}"));
        }
    }

    /// Under Slurm, keeps `status` if it shows the program computing. A stop signal may there kill
    /// the program before the final checkpoint is requested, and the checkpoint needs an earlier
    /// status to detect the restart.
    fn remember_if_computing(&mut self, status: &Status) {
        if self.remote.config.is_slurm() && is_computing(status) {
            self.program.computing_status = Some(Box::new(status.clone()));
        }
    }

    /// Handles an `event` of the coordinator, the thread that sets up the program, polls its
    /// progress and collects its result. Tracks the program's stage (setup, work, finish), which
    /// determines whether a stop needs a final checkpoint.
    fn handle_coordinator(&mut self, now: Duration, at: Instant, event: CoordinatorEvent) {
        match event {
            CoordinatorEvent::Joined(interrupt) => self.program.interrupt = Some(interrupt),
            // The coordinator holds back the program's output until `_printed` is dropped here.
            CoordinatorEvent::Message(text, _printed) => self.view.print(Level::Warnings, text),
            // The program's setup is complete as of the heap transaction number `commit`.
            CoordinatorEvent::SetUp(commit)
                if self.final_checkpoint.program_stage == Stage::Setup =>
            {
                // The job on the hosts matches this command, so this launcher may now stop it.
                self.remote.may_stop_job = true;
                self.final_checkpoint.program_stage = Stage::Work;
                self.view.emit(at, Event::SetUp(commit));
            }
            // The coordinator repeats the setup after it has had to rejoin the cluster.
            CoordinatorEvent::SetUp(_) => {}
            CoordinatorEvent::Progress(progress, commit) => {
                self.program.done = progress.done;
                // If the job has advanced, forget which stations were unable to run it.
                self.obstacles.on_progress(progress.done);
                self.view.emit(at, Event::Progress(progress, commit));
                if progress.is_finished() {
                    self.final_checkpoint.program_stage = Stage::Finish;
                    self.view.emit(at, Event::WorkDone);
                }
            }
            // Another launcher has taken the job over, so this one must leave it running.
            CoordinatorEvent::Displaced => self.remote.may_stop_job = false,
            CoordinatorEvent::Finished(result) => self.on_coordinator_finished(now, result),
        }
    }

    /// Stores the coordinator's `result`, which ends the event loop. If the job's output cannot be
    /// written, instead saves the job's work in a final checkpoint first, if that is possible.
    fn on_coordinator_finished(&mut self, now: Duration, result: Result<app::Report, AppError>) {
        self.program.is_running = false;
        let can_save = self.final_checkpoint.is_resumable
            && self.final_checkpoint.program_stage == Stage::Work;
        match result {
            Err(output_error @ AppError::File { .. }) if can_save => {
                // `conclude` reports the error.
                self.program.output_error = Some(output_error);
                self.begin_stop(now, StopCause::Output);
            }
            result => self.program.result = Some(result.or_else(add_error_context)),
        }
    }

    /// Begins to stop the run because of `cause`. A resumable job first takes a final checkpoint,
    /// which the event loop requests next. A stop signal that only a host or one of the job's
    /// processes has received is ignored if the job cannot be resumed for lack of `--dir`.
    fn begin_stop(&mut self, now: Duration, cause: StopCause) {
        let is_signal_elsewhere = matches!(cause, StopCause::Reported(_));
        if is_signal_elsewhere && self.config.dir.is_none() {
            return self.view.warning(format_args!(
                "{cause}, but a job without --dir cannot be resumed; to end it, signal plurix run"
            ));
        }
        // Other threads read this flag, for example to stop forwarding the job's input.
        IS_STOPPING.store(true, Ordering::Relaxed);
        let is_checkpoint_newly_wanted = self.final_checkpoint.on_stop(now, &cause);
        if is_checkpoint_newly_wanted {
            // Queue the message, so that it is printed only after the checkpoint has been
            // requested. Printing now could block if standard error is a full pipe.
            let text = format!("taking a final checkpoint; {cause}");
            (self.remote.inputs)(Input::Event(Event::Message(Level::Failures, text)));
        }
    }

    /// Executes the user's next request, if there is one: takes a checkpoint in the background, or
    /// begins to stop the run.
    fn serve_user_request(&mut self, cluster: &Cluster) -> Result<()> {
        match self.view.poll_request() {
            Some(UserRequest::Checkpoint(id)) => {
                let cluster = cluster.clone();
                let inputs = self.remote.inputs.clone();
                spawn("plurix-request", move || {
                    take_requested_checkpoint(id, &cluster, &inputs)
                })?;
            }
            Some(UserRequest::Stop(reason)) => {
                let now = self.remote.clock.now();
                self.begin_stop(now, StopCause::Requested(reason));
            }
            None => {}
        }
        Ok(())
    }

    /// Starts the final checkpoint of a stopping run, if it is due and has not been requested yet.
    /// The checkpoint is awaited on another thread, so that the event loop still handles failures,
    /// and its result arrives as `Input::FinalCheckpoint`.
    fn start_final_checkpoint_if_due(&mut self, cluster: &Cluster) -> Result<()> {
        // `take_request` returns `Some` only once, with the time since the request to stop.
        let Some(waited) = self.final_checkpoint.take_request(self.remote.clock.now()) else {
            return Ok(());
        };
        // Keep the agents running, even if they have received the stop signal too.
        self.remote.defer_agent_exits();
        let cluster = cluster.clone();
        let inputs = self.remote.inputs.clone();
        // A status from before the stop signal reveals whether the program has been restarted.
        let earlier_status = self.program.computing_status.take();
        let timeout = START_TIMEOUT.saturating_sub(waited);
        spawn("plurix-preempt", move || {
            // `take` stores the request in the heap, and waits until the job has served it.
            let earlier = earlier_status.as_deref();
            let result = checkpoint::take(&cluster, request_final_checkpoint, timeout, earlier);
            if result.is_ok() {
                // Pass on a status that includes the new checkpoint before the run ends.
                inputs(Input::status_of(&cluster));
            }
            inputs(Input::FinalCheckpoint(result));
        })?;
        Ok(())
    }

    /// Prints what the run is waiting for, if it has made no progress for a while. A fault of the
    /// cluster is a warning. Without a fault, the program may just be computing.
    fn report_stall(&mut self, now: Duration) {
        let Some(report) = self.stall.take_report(now, self.program.done) else {
            return;
        };
        if self.final_checkpoint.program_stage == Stage::Finish {
            // The work is done, so no progress is expected while the result is being verified.
            return;
        }
        // An unmodified executable reports no progress between its checkpoints.
        let expects_progress = !self.config.is_unmodified;
        if report.is_fault {
            self.view.warning(report.text);
        } else if expects_progress {
            self.view.print(Level::Progress, report.text);
        }
    }
}

/// Takes the checkpoint that the user has requested under `id`. Sends the cluster's new status to
/// the run's `inputs`, and then the result.
fn take_requested_checkpoint(id: u64, cluster: &Cluster, inputs: &Sink<Input>) {
    let mut result = checkpoint::take(cluster, request_checkpoint, EXTENDED_TIMEOUT, None);
    let status = cluster.status();
    // `take` also succeeds if the program has ended, but the user then has no new checkpoint.
    let has_ended = status.as_ref().is_ok_and(|it| !is_computing(it));
    if result.is_ok() && has_ended {
        result = Err(CheckpointError::Ended);
    }
    inputs(Input::Status(Instant::now(), status.map(Box::new)));
    inputs(Input::Event(Event::Checkpointed(id, result)));
}

/// Whether `status` shows that the program is computing. Only then does it report checkpoint
/// timings.
fn is_computing(status: &Status) -> bool {
    checkpoint_timings(status).count() > 0
}

/// Adds context for the user to an error of the coordinator.
fn add_error_context(error: AppError) -> Result<app::Report> {
    match &error {
        AppError::Heap(heap) if matches!(heap.kind(), ErrorKind::ServerUnreachable { .. }) => {
            Err(error).context("the page server did not recover")
        }
        _ => Err(error.into()),
    }
}
