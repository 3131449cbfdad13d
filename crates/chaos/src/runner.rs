//! A run from its beginning to its end, or to the first thing that is wrong.
//!
//! ```text
//!   set up ─► round: faults strike ─► faults end ─► everybody finishes ─► judge ─┐
//!                ▲                                                               │
//!                └───────────────────────────────────────────────────────────────┤
//!                                          end in order ◄── new station looks ◄──┘
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use plurix::{HeapReport, Station};
use serde::Serialize;

use crate::checker::evidence::InitialState;
use crate::checker::{CheckStats, Checker};
use crate::cluster::Cluster;
use crate::final_check;
use crate::plan::Scenario;
use crate::tables::Tables;
use crate::topology::Topology;
use crate::worker::Directive;

/// Once nothing is broken any more, everybody must have finished within this time. A page server
/// that comes back is noticed within a second, a number is free again after the silence limit; the
/// rest is for machines that have something else to do.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the conductor looks what is due.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What is to be run.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Decides everything that can be decided.
    pub seed: u64,
    /// How long faults strike, all rounds together.
    pub duration: Duration,
    /// How long they strike before everything is judged.
    pub round_duration: Duration,
    /// How many workers, if not the seed shall decide.
    pub workers: Option<usize>,
    /// Transactions of each worker in a second, about.
    pub rate: u64,
    /// How many page servers there are.
    pub servers: usize,
    /// Whether the last of them only votes.
    pub witness: bool,
    /// Whether machines have networks of their own.
    pub networks: bool,
    /// The command under test.
    pub plurix: PathBuf,
    /// Where the files go; must be empty or not be there.
    pub directory: PathBuf,
}

impl Settings {
    /// How many rounds there are.
    #[must_use]
    pub fn rounds(&self) -> u64 {
        let rounds = self.duration.as_secs_f64() / self.round_duration.as_secs_f64();
        (rounds.round() as u64).max(1)
    }

    pub(crate) fn scenario(&self) -> Scenario {
        Scenario::from_seed(self.seed, self.servers, self.networks, self.workers)
    }
}

/// What a run has come to.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// What was wrong, if anything was.
    pub failure: Option<String>,
    /// Whether the user ended it.
    pub interrupted: bool,
    /// Whether the page server synced every commit.
    pub durable: bool,
    /// How the page server took checkpoints: its options.
    pub checkpoints: String,
    /// How many page servers there were.
    pub servers: usize,
    /// How each worker was connected.
    pub transports: Vec<String>,
    /// Rounds that were judged.
    pub rounds: u64,
    /// How long faults struck, in seconds.
    pub seconds: f64,
    /// The longest time that it took everybody to finish once the faults had ended, in milliseconds.
    pub max_recovery_ms: u64,
    /// Faults that hit something, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Processes that workers were.
    pub workers_started: u32,
    /// What was judged.
    pub checked: CheckStats,
    /// Pages that a new station has compared with the log.
    pub pages_compared: u64,
}

/// A run in progress.
struct Run<'a> {
    settings: &'a Settings,
    interrupted: &'a AtomicBool,
    report: &'a mut Report,
    started: Instant,
    commits: Arc<AtomicU64>,
}

/// Runs what `settings` say; `interrupted` ends it early.
#[must_use]
pub fn run(settings: &Settings, interrupted: &AtomicBool) -> Report {
    let mut report = Report {
        seed: settings.seed,
        ..Report::default()
    };
    let mut run = Run {
        settings,
        interrupted,
        report: &mut report,
        started: Instant::now(),
        commits: Arc::default(),
    };
    if let Err(error) = run.run() {
        report.interrupted = interrupted.load(Ordering::Acquire);
        if !report.interrupted {
            report.failure = Some(format!("{error:#}"));
        }
    }
    report
}

impl Run<'_> {
    fn run(&mut self) -> Result<()> {
        let mut cluster = self.start()?;
        let (tables, initial, heap) = set_up(&mut cluster.observer()?)?;
        fs::write(cluster.files.initial_state(), serde_json::to_vec(&initial)?)?;
        let mut checker = Checker::new(initial);
        self.spawn_commit_monitor(&cluster);
        cluster.start_workers()?;
        for round in 0..self.settings.rounds() {
            self.run_round(&mut cluster, round)?;
            self.check_round(&mut cluster, &mut checker)?;
        }
        let mut station = cluster.observer()?;
        station.latest()?;
        self.report.pages_compared = final_check::compare_with_wal(&mut station, &checker)?;
        final_check::free_and_check_leaks(&mut station, &tables, &checker, &heap)?;
        drop(station);
        cluster.stop(LIVENESS_TIMEOUT)
    }

    fn start(&mut self) -> Result<Cluster> {
        let settings = self.settings;
        let scenario = settings.scenario();
        let topology = if settings.networks {
            let topology = Topology::namespaces(&scenario);
            topology.map_err(|reason| anyhow::anyhow!("no networks: {reason}"))?
        } else {
            Topology::proxied(&scenario)?
        };
        self.report.servers = scenario.servers;
        self.report.durable = scenario.durable;
        self.report.checkpoints = scenario.checkpoints.join(" ");
        let transports = scenario.workers.iter();
        self.report.transports = transports
            .map(|t| format!("{t:?}").to_lowercase())
            .collect();
        Cluster::start(settings.clone(), scenario, topology)
    }

    /// Lets faults strike while the workers work.
    fn run_round(&mut self, cluster: &mut Cluster, round: u64) -> Result<()> {
        let duration = self.settings.round_duration;
        let faults = cluster
            .scenario
            .schedule(self.settings.seed, round, duration);
        let mut faults = faults.iter().peekable();
        cluster.broadcast(Directive::Run);
        let begin = Instant::now();
        let mut last_progress = Instant::now();
        while begin.elapsed() < duration {
            if self.interrupted.load(Ordering::Acquire) {
                bail!("interrupted");
            }
            while let Some(scheduled) = faults.next_if(|scheduled| scheduled.at <= begin.elapsed())
            {
                if cluster.inject(scheduled)? {
                    *self
                        .report
                        .faults
                        .entry(scheduled.fault.name())
                        .or_default() += 1;
                }
            }
            cluster.repair(false)?;
            cluster.archive_wal()?;
            cluster.check_processes()?;
            if last_progress.elapsed() >= Duration::from_secs(1) {
                last_progress = Instant::now();
                self.print_progress(round);
            }
            thread::sleep(POLL_INTERVAL);
        }
        self.report.seconds += begin.elapsed().as_secs_f64();
        Ok(())
    }

    /// Ends all faults, waits until everybody has finished, and judges.
    fn check_round(&mut self, cluster: &mut Cluster, checker: &mut Checker) -> Result<()> {
        let begin = Instant::now();
        cluster.repair(true)?;
        // Nobody spawns anything any more while activities are run to their end.
        for directive in [Directive::Pause, Directive::Drain] {
            cluster.broadcast(directive);
            let late = cluster.wait_for_workers(LIVENESS_TIMEOUT)?;
            let workers: Vec<_> = late.iter().map(|index| index + 1).collect();
            if !late.is_empty() {
                bail!(
                    "progress: {} s after the last fault workers {workers:?} have not come to '{}'",
                    begin.elapsed().as_secs(),
                    directive.as_str()
                );
            }
        }
        self.report.workers_started = cluster.workers_started();
        let finished = begin.elapsed().as_millis() as u64;
        self.report.max_recovery_ms = self.report.max_recovery_ms.max(finished);
        let status = cluster.status()?;
        let connected = status.stations.iter().filter(|s| s.connected).count();
        let members = cluster.scenario.workers.len();
        if connected != members {
            bail!("membership: {connected} stations are connected instead of {members}");
        }
        cluster.copy_heap()?;
        let files = &cluster.files;
        let evidence = checker.collect_evidence(&files.histories(), &files.heap_copy())?;
        let verdict = checker.check(&evidence);
        self.report.checked = checker.stats();
        self.report.rounds += 1;
        verdict.context("the judge")
    }

    /// Keeps count of the commits, which a frozen page server does not tell.
    fn spawn_commit_monitor(&self, cluster: &Cluster) {
        let (commits, files) = (Arc::clone(&self.commits), cluster.files.clone());
        // It ends with the run: nobody else keeps the counter then.
        thread::spawn(move || {
            while Arc::strong_count(&commits) > 1 {
                if let Ok(status) = files.status() {
                    commits.store(status.commit, Ordering::Release);
                }
                thread::sleep(Duration::from_millis(500));
            }
        });
    }

    fn print_progress(&self, round: u64) {
        let faults: u64 = self.report.faults.values().sum();
        let elapsed = self.started.elapsed().as_secs_f64();
        let commits = self.commits.load(Ordering::Acquire);
        let rate = commits as f64 / elapsed;
        eprint!(
            "\r{elapsed:6.0} s  round {:2}  {commits:8} commits, {rate:5.0} a second  {faults:4} faults ",
            round + 1
        );
    }
}

/// Makes the tables, and remembers what the heap was like before the workers came.
pub(crate) fn set_up(station: &mut Station) -> Result<(Tables, InitialState, HeapReport)> {
    let tables = Tables::create(station)?;
    let heap = station.check_heap()?;
    Ok((
        tables,
        InitialState::new(station.snapshot().0, &tables),
        heap,
    ))
}
