//! Starts the processes of a run and restarts them until the program has finished.
//!
//! ```text
//!   page server ready ──► start stations and coordinator ──► setup ──► work ──► finish
//!                              a process that exits is restarted immediately, with the
//!                              same station number or data directory
//! ```

mod fault_injection;
mod hosts;
mod members;
mod preemption;
mod summarize;
mod teardown;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use plurix::net::{Address, Credentials};
use plurix::{ErrorKind, Interrupt};
use plurix_jobs::app::{App, AppError, Progress, Report};

use crate::client::join::observer_options;
use crate::reporter::ready::ServerReady;
use crate::resume_gate::Resumption;
use crate::run::chaos::ChaosSchedule;
use crate::run::claim::Claim;
use crate::run::clock::ActiveClock;
use crate::run::coordinator::Coordinator;
use crate::run::emulation::Emulation;
use crate::run::event::{CoordinatorEvent, Event};
use crate::run::hosts::{Connections, Hosts, Interrupted, Launcher, start};
use crate::run::kill_spec::{KillSchedule, MemberId};
use crate::run::options::Options;
use crate::run::progress::ProgressView;
use crate::run::recovery_times::FaultLog;
use crate::run::run_dir::RunDir;
use crate::run::slot::{self, Slot};
use crate::run::stall::StallDetector;
use crate::run::stats::RunStats;
use crate::run::status_probe::{LOCAL_PERIOD, Probe, leader_first};
use crate::run::summary::Summary;
use crate::run::timeline_recorder::TimelineRecorder;
use crate::threads::lock;
use crate::units::format_duration;
use crate::{output, signals};
use fault_injection::StoppedProcess;
use preemption::Preemption;

/// Maximum time that the event loop sleeps between timer checks.
const TICK: Duration = Duration::from_millis(100);
/// Interval between status requests to page servers on other hosts. Each is a TLS handshake.
const REMOTE_PERIOD: Duration = Duration::from_secs(1);

/// How the run ended.
pub(super) enum Outcome {
    /// The program has ended. The text is the error of a final backup that failed.
    Finished(Box<Summary>, Option<String>),
    Interrupted,
    /// The job was stopped by a signal, after a final checkpoint.
    Preempted,
    /// The job was stopped by a signal after a final checkpoint, but its final backup failed.
    PreemptedWithoutBackup,
}

pub(super) struct Supervisor {
    options: Options,
    program: PathBuf,
    credentials: Credentials,
    run_dir: RunDir,
    persistent_dir: Option<PathBuf>,
    /// The hosts that run the members, unless they run on this machine.
    remote: Option<Connections>,
    emulation: Option<Emulation>,
    events: Sender<Event>,
    inbox: Receiver<Event>,
    slots: BTreeMap<MemberId, Slot>,
    kill_schedule: KillSchedule,
    chaos: Option<ChaosSchedule>,
    faults: FaultLog,
    /// Restarted processes that chaos will kill again, each with the time of that kill.
    repeat_kills: Vec<(Instant, MemberId)>,
    /// The process that chaos has stopped with SIGSTOP.
    stopped: Option<StoppedProcess>,
    /// Polls the cluster's status once the page servers are ready.
    probe: Option<Probe>,
    /// The page servers as of the latest status, once they are running.
    address: Option<Arc<Mutex<Address>>>,
    preemption: Preemption,
    stall: StallDetector,
    active_clock: ActiveClock,
    /// When [`check_health`](Self::check_health) is next due, on `active_clock`.
    next_health_check: Duration,
    recorder: TimelineRecorder,
    view: ProgressView,
    stats: RunStats,
    /// Interrupt handle of the coordinator's station.
    interrupt: Option<Interrupt>,
    is_coordinator_running: bool,
    /// See [`Coordinator::should_stop`].
    stop_coordinator: Arc<AtomicBool>,
    /// Set if the stations are started on an existing heap.
    resumption: Option<Resumption>,
    /// The latest ready message of any page server. `None` until every page server has sent one.
    server: Option<ServerReady>,
    /// The last known leader among the page servers.
    leader: Option<MemberId>,
    /// Set after chaos has deleted a page server's data directory.
    has_lost_disk: bool,
    /// The error message of a page server whose final backup failed.
    backup_error: Option<String>,
    /// An error that a station has reported, and that no restart can fix.
    fatal_error: Option<String>,
    /// The stations whose hosts cannot run the program.
    unsuitable: BTreeSet<MemberId>,
    stages: StageTimes,
    progress: Option<Progress>,
    first_commit: u64,
    commit: u64,
}

/// Times at which the run reached each stage.
struct StageTimes {
    started_at: Instant,
    set_up: Option<Instant>,
    work_done: Option<Instant>,
}

impl Supervisor {
    pub(super) fn start(
        mut options: Options,
        chaos: Option<ChaosSchedule>,
        hosts: Option<Hosts>,
    ) -> anyhow::Result<Self> {
        let started_at = Instant::now();
        let timeline = options.timeline.take();
        timeline.as_ref().map_or(Ok(()), |file| file.check())?;
        let program = std::env::current_exe()
            .map_err(|error| anyhow!("cannot locate the plurix executable: {error}"))?;
        // A run on several hosts keeps nothing on this machine, so it needs no temporary directory.
        let unused = hosts.is_some().then(PathBuf::new);
        let dir = unused.or(options.dir.take());
        let mut run_dir = RunDir::new(dir, options.listen.take(), options.page_servers)?;
        if hosts.is_none() {
            run_dir.reserve()?;
        }
        let resumption = run_dir.has_files().then(|| Resumption {
            id: super::random(),
            stations: options.stations,
        });
        if hosts.is_none() {
            run_dir.check_layout()?;
            run_dir.record_layout()?;
        }
        let (events, inbox) = channel();
        let stop = events.clone();
        signals::on_signals(signals::stop_signals(), move |signal| {
            // The supervisor may be blocked on standard error.
            signals::IS_STOPPING.store(true, Ordering::Relaxed);
            let is_interrupt = signal == signal_hook::consts::SIGINT;
            // The supervisor may already have exited.
            drop(stop.send(Event::Stop { is_interrupt }));
        })?;
        let local = run_dir.is_persistent.then(|| run_dir.heap.clone());
        let persistent_dir = hosts.as_ref().map_or(local, |it| it.dir.clone());
        let timeout = options.settings.failure_timeout;
        let remote = hosts.map(|hosts| Connections::connect(hosts, timeout));
        // With `--on-failure shrink`, failed stations are not expected to rejoin.
        let expected = (!options.shrinks_on_failure()).then_some(options.stations);
        let emulation = Emulation::start(&options)?;
        let credentials = match &emulation {
            Some(emulation) => emulation.credentials()?,
            None => options.settings.credentials()?,
        };
        let mut stats = RunStats::default();
        stats.loses_commits = options.settings.loses_commits();
        Ok(Self {
            emulation,
            remote: remote.transpose()?,
            kill_schedule: KillSchedule::new(std::mem::take(&mut options.kill)),
            chaos,
            faults: FaultLog::default(),
            repeat_kills: Vec::new(),
            stopped: None,
            probe: None,
            address: None,
            preemption: Preemption::default(),
            stall: StallDetector::new(expected.unwrap_or(0)),
            active_clock: ActiveClock::new(),
            next_health_check: Duration::ZERO,
            recorder: TimelineRecorder::new(timeline),
            view: ProgressView::new(options.verbosity()),
            credentials,
            options,
            program,
            run_dir,
            persistent_dir,
            events,
            inbox,
            slots: BTreeMap::new(),
            stats,
            interrupt: None,
            is_coordinator_running: false,
            stop_coordinator: Arc::default(),
            resumption,
            server: None,
            leader: None,
            has_lost_disk: false,
            backup_error: None,
            fatal_error: None,
            unsuitable: BTreeSet::new(),
            stages: StageTimes {
                started_at,
                set_up: None,
                work_done: None,
            },
            progress: None,
            first_commit: 0,
            commit: 0,
        })
    }

    /// Runs `app` to completion and then shuts down all processes.
    pub(super) fn supervise(mut self, app: Box<dyn App>) -> anyhow::Result<Outcome> {
        let result = self.drive(app);
        self.view.clear();
        let wall = self.stages.started_at.elapsed();
        let memory = self.peak_memory();
        if let (Some(remote), Ok(None)) = (&mut self.remote, &result) {
            remote.is_owner = true;
        }
        let result = self.conclude_preemption(result);
        self.shut_down();
        if !matches!(result, Ok(Some(_))) {
            self.report_aborted();
        }
        if let Some(report) = result? {
            let summary = Box::new(self.summary(report, wall, memory));
            let text = summary.to_string();
            self.recorder.write(summary.title(), Some(text));
            return Ok(Outcome::Finished(summary, self.backup_error));
        }
        (self.backup_error.iter()).for_each(output::eprint_line);
        if let Some(heap) = self.persistent_dir() {
            let heap = heap.display();
            self.view.info(format_args!(
                "interrupted; the heap is in {heap}, run the same command to resume"
            ));
        }
        Ok(match self.preemption.is_saved() {
            true if self.backup_error.is_some() => Outcome::PreemptedWithoutBackup,
            true => Outcome::Preempted,
            false => Outcome::Interrupted,
        })
    }

    /// The data directory, if it outlives the run.
    fn persistent_dir(&self) -> Option<&Path> {
        self.persistent_dir.as_deref()
    }

    /// Prints the chaos report and writes the timeline of a run that failed or was interrupted.
    fn report_aborted(&mut self) {
        let report = self.chaos_report().map(|report| report.to_string());
        report.iter().for_each(output::eprint_line);
        let app = &self.options.app_name;
        let stations = self.options.stations;
        let title = format!("{app}, {stations} stations: aborted");
        self.recorder.write(title, report);
    }

    /// Runs the event loop. Returns the program's report, or `None` if the user interrupted the
    /// run.
    fn drive(&mut self, app: Box<dyn App>) -> anyhow::Result<Option<Report>> {
        let mut app = Some(app);
        if let Some(mut remote) = self.remote.take() {
            let started = start(self, &mut remote);
            self.resumption = remote.resumption();
            self.remote = Some(remote);
            let (address, credentials) = match started {
                Err(error) if error.is::<Interrupted>() => return Ok(None),
                started => started?,
            };
            self.credentials = credentials;
            if let Some(app) = app.take() {
                self.start_coordinator(app, address, REMOTE_PERIOD)?;
            }
        } else if self.options.page_servers == 1 {
            self.launch(MemberId::Server(0))?;
        } else {
            for number in 1..=self.options.page_servers {
                self.launch(MemberId::Server(number))?;
            }
        }
        loop {
            match self.inbox.recv_timeout(self.until_due()).ok() {
                Some(Event::Stop { is_interrupt }) => self.on_stop_signal(is_interrupt),
                // A job that has ended meanwhile reports its result.
                Some(Event::FinalCheckpoint(_)) if self.stages.work_done.is_some() => {}
                Some(Event::FinalCheckpoint(result)) => self.preemption.result = Some(result),
                Some(Event::Coordinator(CoordinatorEvent::Finished(result))) => {
                    self.is_coordinator_running = false;
                    match result {
                        Err(error @ AppError::File { .. })
                            if self.stages.set_up.is_some() && self.needs_final_checkpoint() =>
                        {
                            self.preemption.output_error = Some(error);
                            self.preempt("the job's output cannot be written");
                        }
                        result => return Ok(Some(result.map_err(with_hint)?)),
                    }
                }
                Some(Event::Coordinator(event)) => self.handle_coordinator_event(event),
                Some(Event::Probe {
                    requested_at,
                    at,
                    status,
                }) => {
                    self.stats.status(&status);
                    if let Some(mut address) = self.address.as_deref().map(lock) {
                        *address = leader_first(address.clone(), &status);
                    }
                    self.faults.status(requested_at, at, &status);
                    self.observe_commit(at, status.commit);
                    for message in slot::kill_dropped(&mut self.slots, requested_at, &status) {
                        self.view.info(message);
                    }
                    if crate::status::checkpoint_timings(&status).count() > 0 {
                        self.preemption.status = Some(status.clone());
                    }
                    self.stall.on_status(self.active_clock.now(), *status);
                }
                Some(Event::ProbeFailed(error)) => self.stall.on_error(error),
                Some(Event::Process {
                    member,
                    attempt,
                    at,
                    event,
                }) => self.handle_process_event(member, attempt, at, event)?,
                None => {}
            }
            if self.poll_preemption() {
                return Ok(None);
            }
            if self.server.is_some()
                && let Some(app) = app.take()
            {
                self.launch_clients()?;
                self.start_coordinator(app, self.join_address()?, LOCAL_PERIOD)?;
            }
            if let Some(remote) = &mut self.remote {
                let host_events = remote.poll(Duration::ZERO)?;
                self.handle_host_events(host_events);
            }
            if let Some(error) = self.fatal_error.take() {
                bail!(error);
            }
            self.restart_due()?;
            self.inject_due_faults();
            self.check_health();
            self.show_progress();
            self.check_timeout()?;
        }
    }

    /// Starts the coordinator, and a probe that requests the status every `period`.
    fn start_coordinator(
        &mut self,
        app: Box<dyn App>,
        address: Address,
        period: Duration,
    ) -> anyhow::Result<()> {
        let attachable = self.persistent_dir().and(self.remote.as_ref());
        let claim = attachable.map(|it| Claim::new(it.has_attached));
        let coordinator = Coordinator {
            app,
            address: Arc::clone(self.address.insert(Arc::new(Mutex::new(address.clone())))),
            options: observer_options(self.credentials.clone()),
            events: self.events.clone(),
            has_joined: false,
            claim,
            resumption: self.resumption,
            should_stop: Arc::clone(&self.stop_coordinator),
        };
        coordinator.spawn()?;
        self.is_coordinator_running = true;
        if let Some(chaos) = &self.chaos {
            self.view.info(format_args!("chaos seed {}", chaos.seed));
        }
        let probe = Probe::spawn(&address, &self.credentials, period, &self.events)?;
        self.probe = Some(probe);
        Ok(())
    }

    /// Replaces stopped processes, and reports a run that makes no progress.
    fn check_health(&mut self) {
        let now = self.active_clock.now();
        if now < self.next_health_check {
            return;
        }
        self.next_health_check = now + TICK;
        let timeout = self.options.settings.failure_timeout;
        for message in slot::kill_stopped(&mut self.slots, now, timeout) {
            self.view.info(message);
        }
        // Report no stall after the work is done: the coordinator is then verifying the result.
        if self.stages.work_done.is_some() {
            return;
        }
        let done = self.progress.map_or(0, |progress| progress.done);
        match self.stall.check(now, done) {
            Some(report) if report.is_fault => self.view.warning(report.text),
            Some(report) => self.view.detail(report.text),
            None => {}
        }
    }

    fn handle_coordinator_event(&mut self, event: CoordinatorEvent) {
        let now = Instant::now();
        match event {
            CoordinatorEvent::Joined(interrupt) => self.interrupt = Some(interrupt),
            CoordinatorEvent::SetUp(commit) => {
                if let Some(remote) = &mut self.remote {
                    // A successful setup shows that the job on the hosts matches this command, so
                    // this launcher may now stop it.
                    remote.is_owner = true;
                }
                if self.stages.set_up.is_none() {
                    self.stages.set_up = Some(now);
                    self.recorder.begin_stage("work", now);
                    (self.first_commit, self.commit) = (commit, commit);
                }
            }
            CoordinatorEvent::Progress { progress, commit } => {
                self.progress = Some(progress);
                self.observe_commit(now, commit);
            }
            CoordinatorEvent::Status(status) => self.stats.status(&status),
            CoordinatorEvent::WorkDone => {
                self.stages.work_done = Some(now);
                self.recorder.begin_stage("finish", now);
            }
            CoordinatorEvent::Displaced => {
                self.remote.iter_mut().for_each(|it| it.is_owner = false)
            }
            CoordinatorEvent::Finished(_) => {}
        }
    }

    /// Records a commit number. Keeps the maximum, because the coordinator's snapshot may be older
    /// than the leader's.
    fn observe_commit(&mut self, at: Instant, commit: u64) {
        self.commit = self.commit.max(commit);
        self.recorder.commit(at, self.commit);
    }

    fn show_progress(&mut self) {
        if let Some(progress) = &self.progress
            && let Some(since) = self.stages.set_up.map(|at| at.elapsed())
        {
            let restarts = self.stats.restarts_total();
            self.view.update(progress, self.commit, restarts, since);
        }
    }

    fn check_timeout(&self) -> anyhow::Result<()> {
        if let Some(limit) = self.options.timeout
            && self.stages.started_at.elapsed() >= limit
        {
            let limit = format_duration(limit);
            bail!("the run timed out after {limit}; raise --timeout, or use --dir to resume later");
        }
        Ok(())
    }

    /// Returns how long the event loop may sleep if no event arrives.
    fn until_due(&self) -> Duration {
        let now = Instant::now();
        let fault = self.until_next_fault(now);
        let timeout = self.options.timeout;
        let timeout = timeout.map(|limit| limit.saturating_sub(self.stages.started_at.elapsed()));
        let restart = self.slots.values().filter_map(|slot| slot.restart_at).min();
        let restart = restart.map(|at| at.saturating_duration_since(now));
        let due = [fault, timeout, restart].into_iter().flatten();
        due.fold(TICK, Duration::min)
    }

    fn since_set_up(&self, at: Instant) -> Option<Duration> {
        Some(at.saturating_duration_since(self.stages.set_up?))
    }
}

/// Adds context for the user to an error of the coordinator.
fn with_hint(error: AppError) -> anyhow::Error {
    match &error {
        AppError::Heap(heap) if matches!(heap.kind(), ErrorKind::ServerUnreachable { .. }) => {
            anyhow!("the page server did not recover: {error}")
        }
        _ => error.into(),
    }
}
