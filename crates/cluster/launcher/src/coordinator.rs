//! The coordinator of a run: an observer station that sets up the program, polls its progress, and
//! collects its result.
//!
//! It runs on a thread of `plurix run` (the *launcher*), and reports to the *run*, which is that
//! command's event loop. A *session* lasts from joining the cluster until the connection is lost.
//!
//! The program is an `App`, whose state is in the heap. Stations that were started on an existing
//! heap wait at the *resume gate*, a value in the heap, until the coordinator opens it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use plurix::platform::{IDLE_PERIOD, until_tick};
use plurix::{ErrorKind, Interrupt, Station};
use plurix_jobs::app::{App, AppError, Progress, Report};

use crate::claim::Claim;
use crate::cluster::{Cluster, observer_options};
use crate::event::Input;
use crate::join::{is_leader_unreachable, is_lost_session, is_shutdown, join};
use crate::resume_gate::{self, Resumption};
use crate::threads::{Sink, spawn};

/// Interval between two polls that move a program's bulk data.
const STREAMING_INTERVAL: Duration = Duration::from_millis(1);
/// Bounds of the interval between two other polls. More frequent ones would delay a restore.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(4);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(20);
/// After this long without a commit, the coordinator waits for one instead of polling.
const IDLE_AFTER: Duration = Duration::from_millis(50);
/// Maximum number of sessions. The coordinator rejoins each time that it loses its session.
const MAX_SESSIONS: u32 = 100;

/// Whether a session of the coordinator has resumed the program of an earlier command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SessionKind {
    /// The command's first session, which has found the program in the heap.
    Resuming,
    /// A session that has set up a new program, or that replaces a lost session.
    Ordinary,
}

/// The workers of a resumed job, and the stations that are available to them.
struct Placement {
    workers: u64,
    stations: u32,
}

impl Placement {
    /// Returns a phrase like " with 8 workers on 2 stations", or an empty one for a single worker.
    fn phrase(self) -> String {
        let Self { workers, stations } = self;
        if workers <= 1 {
            return String::new();
        }
        let used_stations = u64::min(workers, stations.into());
        let plural = if used_stations == 1 { "" } else { "s" };
        format!(" with {workers} workers on {used_stations} station{plural}")
    }
}

pub(crate) enum CoordinatorEvent {
    /// The coordinator has joined the cluster, and this handle interrupts it.
    Joined(Interrupt),
    /// A line that must precede the program's output. Dropping the sender confirms it.
    Message(String, Sender<()>),
    /// The program's setup is complete as of this commit.
    SetUp(u64),
    /// The program's progress as of a commit.
    Progress(Progress, u64),
    /// Another launcher coordinates the job, so this one must leave it running.
    Displaced,
    Finished(Result<Report, AppError>),
}

pub(crate) struct Coordinator {
    pub(crate) app: Box<dyn App>,
    pub(crate) cluster: Cluster,
    pub(crate) inputs: Sink<Input>,
    /// Whether an earlier session has reached the setup stage.
    pub(crate) has_joined: bool,
    /// Set if other launchers can attach to the job.
    pub(crate) claim: Option<Claim>,
    /// Set if the stations were started on an existing heap.
    pub(crate) resumption: Option<Resumption>,
    /// Makes the coordinator poll the progress one last time, which prints the job's output.
    pub(crate) should_stop: Arc<AtomicBool>,
}

impl Coordinator {
    /// Runs the coordinator on a new thread. Its last event is [`CoordinatorEvent::Finished`].
    pub(crate) fn spawn(mut self) -> std::io::Result<()> {
        spawn("plurix-coordinator", move || {
            let outcome = catch_unwind(AssertUnwindSafe(|| self.run_with_retries()));
            let panicked = AppError::Input("the program panicked; this is a bug".to_owned());
            self.send(CoordinatorEvent::Finished(outcome.unwrap_or(Err(panicked))));
        })
    }

    /// Sets up the program, waits for it to finish, and returns its report. If the session with the
    /// cluster is lost, its page server shuts down, or the leader is unreachable, joins again and
    /// starts over, for up to `MAX_SESSIONS` sessions. This is safe because all progress is in the
    /// heap and every stage is idempotent.
    fn run_with_retries(&mut self) -> Result<Report, AppError> {
        for _ in 1..MAX_SESSIONS {
            match self.run_session() {
                Err(AppError::Heap(error)) if is_lost_session(&error) || is_shutdown(&error) => {}
                // The cluster has a leader that only this machine cannot reach. Retry, because
                // failing would stop a healthy job. The run reports the wait.
                Err(AppError::Heap(error)) if is_leader_unreachable(&error) => {}
                result => return result,
            }
        }
        // The last attempt, whose error is final.
        self.run_session()
    }

    /// Joins the cluster as an observer, sets up or resumes the program, waits until the stations
    /// have finished it, and returns its report. The caller repeats this after a lost session.
    fn run_session(&mut self) -> Result<Report, AppError> {
        let mut options = observer_options(self.cluster.credentials.clone());
        options.cache_bytes = self.app.cache_bytes();
        let mut station = join(&self.cluster.address(), &options, |_| {})?;
        self.send(CoordinatorEvent::Joined(station.interrupt_handle()));
        // Catch up with the cluster, so that the following reads see all earlier commits.
        station.latest()?;
        self.ensure_sole_launcher(&mut station)?;

        let kind = self.classify_session(&mut station)?;
        self.has_joined = true;

        // Create the program's state, or reuse the existing one with this command's options.
        self.app.setup(&mut station)?;
        let placement = self.apply_resume_options(&mut station)?;
        if kind == SessionKind::Resuming {
            let phrase = placement.map(Placement::phrase).unwrap_or_default();
            self.print(&format!(
                "resuming the job{phrase}; use a new --dir to start over"
            ));
        }

        // Let the stations of a resumed job start only now, because the message above may go to a
        // file that they will roll back.
        self.release_resumed_stations(&mut station)?;
        let commit = station.snapshot().0;
        self.send(CoordinatorEvent::SetUp(commit));

        self.await_program(&mut station, kind)?;
        // Give the run the cluster's status as of the end of the work.
        (self.inputs)(Input::status_of(&self.cluster));
        // Verify the result, as of the latest commit, and write the output.
        station.latest()?;
        self.app.finish(&mut station)
    }

    /// Determines whether the session that has just begun resumes the program of an earlier
    /// command. Call this before the program's setup.
    fn classify_session(&self, station: &mut Station) -> Result<SessionKind, AppError> {
        // A program that has been set up has a root (a named object) in the heap.
        let root = self.app.root();
        let is_program_in_heap = station.roots()?.iter().any(|found| found.name == root);
        // Report a resumed run only if an earlier command started it, not when this coordinator
        // merely rejoins after a lost session.
        if is_program_in_heap && !self.has_joined {
            Ok(SessionKind::Resuming)
        } else {
            Ok(SessionKind::Ordinary)
        }
    }

    /// Lets the stations of a resumed job start. They wait until the [`resume_gate`] is open.
    fn release_resumed_stations(&self, station: &mut Station) -> Result<(), AppError> {
        if let Some(Resumption { id, .. }) = self.resumption
            && !resume_gate::is_open(station, id)?
        {
            resume_gate::open(station, id)?;
        }
        Ok(())
    }

    /// Polls the program's progress, and reports each change to the run, until the program has
    /// finished. Prints a note if a resumed program had finished before the first poll. Fails if
    /// another launcher takes the job over, and with `Interrupted` if the run stops first.
    fn await_program(&mut self, station: &mut Station, kind: SessionKind) -> Result<(), AppError> {
        let start = Instant::now();
        let mut changed_at = start;
        let mut reported = None;
        loop {
            if self.should_stop.load(Ordering::Acquire) {
                self.poll_last_time(station)?;
                return Err(plurix::Error::from(ErrorKind::Interrupted).into());
            }
            self.ensure_sole_launcher(station)?;
            let progress = self.app.progress(station)?;

            let is_first_poll = reported.is_none();
            // Any new commit counts as a change, even if `progress` is the same.
            let commit = station.snapshot().0;
            if reported != Some((progress, commit)) {
                reported = Some((progress, commit));
                changed_at = Instant::now();
                self.send(CoordinatorEvent::Progress(progress, commit));
            }
            if progress.is_finished() {
                if kind == SessionKind::Resuming && is_first_poll {
                    self.print("that run had already finished: this is its stored result");
                }
                return Ok(());
            }

            self.pause_between_polls(station, start, changed_at)?;
        }
    }

    /// Catches up with the cluster, and polls the progress only for its side effect of printing the
    /// job's output so far. Then notifies the program that no further poll follows.
    fn poll_last_time(&mut self, station: &mut Station) -> Result<(), AppError> {
        station.latest()?;
        self.ensure_sole_launcher(station)?;
        self.app.progress(station)?;
        self.app.interrupt(station)
    }

    /// Waits until the program's progress should be polled again. Polling began at `start`, and
    /// last saw a change of the heap at `changed_at`.
    ///
    /// `until_tick` shortens a wait to end at a multiple of its period on the system clock, so that
    /// all polling threads disturb the workers at the same time.
    fn pause_between_polls(
        &mut self,
        station: &mut Station,
        start: Instant,
        changed_at: Instant,
    ) -> Result<(), AppError> {
        // The polls themselves move a streaming program's bulk data, so poll often.
        if self.app.is_streaming() {
            std::thread::sleep(STREAMING_INTERVAL);
            return Ok(());
        }

        // While the heap is idle, block until it changes or a timeout passes.
        if changed_at.elapsed() >= IDLE_AFTER {
            let has_changed = station.wait_for_update(until_tick(IDLE_PERIOD))?;
            if !has_changed {
                return Ok(());
            }
        }

        // The heap is busy, or has just become so. Sleep, because a wake-up for every commit would
        // slow down the workers. The period grows with the run time, so that the end of a short run
        // is noticed soon.
        let period = (start.elapsed() / 16).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        std::thread::sleep(until_tick(period));
        Ok(())
    }

    /// Acquires or renews the claim, which is this launcher's exclusive right to coordinate the job
    /// and print its output. If another launcher has the claim, informs the run, so that it leaves
    /// the job running, and fails.
    fn ensure_sole_launcher(&mut self, station: &mut Station) -> Result<(), AppError> {
        let Some(claim) = &mut self.claim else {
            // No other launcher can attach to this job.
            return Ok(());
        };
        if claim.acquire_or_defend(station)? {
            return Ok(());
        }
        self.send(CoordinatorEvent::Displaced);
        let text = "another 'plurix run' is attached to this job and prints its output; to \
                    continue here, stop that command and repeat this one";
        Err(AppError::Input(text.to_owned()))
    }

    /// Applies this command's placement and checkpoint options to a resumed job, whose stations
    /// wait at the [`resume_gate`] until that is done. Returns the new placement, if options were
    /// applied to a job with a fixed number of workers.
    fn apply_resume_options(
        &mut self,
        station: &mut Station,
    ) -> Result<Option<Placement>, AppError> {
        let Some(Resumption { id, stations }) = self.resumption else {
            // The stations were started on a new heap.
            return Ok(None);
        };
        // An open gate means that the stations already run, so their options must not change.
        if resume_gate::is_open(station, id)? {
            return Ok(None);
        }
        let fixed_workers = self.app.resume(station, stations)?;
        Ok(fixed_workers.map(|workers| Placement { workers, stations }))
    }

    /// Has the run print `text`, and waits until it has done so.
    fn print(&self, text: &str) {
        let (sender, printed) = channel();
        self.send(CoordinatorEvent::Message(text.to_owned(), sender));
        let _ = printed.recv();
    }

    fn send(&self, event: CoordinatorEvent) {
        (self.inputs)(Input::Coordinator(event));
    }
}
