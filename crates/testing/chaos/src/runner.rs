//! Runs a chaos test to completion or to its first failure.
//!
//! ```text
//!   set up ─► round: inject faults ─► repair ─► workers finish ─► check ─┐
//!                ▲                                                       │
//!                └───────────────────────────────────────────────────────┤
//!                           shut down ◄── new station verifies heap ◄────┘
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use plurix::{HeapReport, Station};

use crate::checker::evidence::InitialState;
use crate::checker::{CheckStats, Checker};
use crate::cluster::{Cluster, durability_name};
use crate::final_check;
use crate::plan::Scenario;
use crate::tables::Tables;
use crate::worker::Directive;

/// Maximum time for all workers to finish after the last fault is repaired. A restarted page server
/// is detected within a second, and a station number becomes free after the failure timeout. The
/// rest is margin for loaded machines.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which the runner checks for faults to inject or repair.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Configuration of a chaos run.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Seed for all random choices.
    pub seed: u64,
    /// Total duration of fault injection over all rounds.
    pub duration: Duration,
    /// Duration of fault injection between two checks.
    pub round_duration: Duration,
    /// Number of workers, or `None` to derive it from the seed.
    pub workers: Option<usize>,
    /// Target number of transactions per second and worker.
    pub rate: u64,
    /// Number of page servers.
    pub servers: usize,
    /// Whether nodes run in separate network namespaces.
    pub networks: bool,
    /// Path of the `plurix` executable under test.
    pub plurix: PathBuf,
    /// Directory for the run's files. Must be empty or not exist.
    pub directory: PathBuf,
}

impl Settings {
    /// Returns the number of rounds, which is at least 1.
    #[must_use]
    pub fn rounds(&self) -> u64 {
        let rounds = self.duration.as_secs_f64() / self.round_duration.as_secs_f64();
        (rounds.round() as u64).max(1)
    }

    pub(crate) fn scenario(&self) -> Scenario {
        Scenario::from_seed(self.seed, self.servers, self.networks, self.workers)
    }
}

/// Result of a chaos run.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// Seed of the run.
    pub seed: u64,
    /// Description of the failure, if the run failed.
    pub failure: Option<String>,
    /// Whether a signal interrupted the run.
    pub interrupted: bool,
    /// Whether the page server synced every commit.
    pub durable: bool,
    /// The page server's checkpoint options.
    pub checkpoints: String,
    /// Number of page servers.
    pub servers: usize,
    /// Transport of each worker.
    pub transports: Vec<String>,
    /// Number of rounds checked.
    pub rounds: u64,
    /// Duration of fault injection, in seconds.
    pub seconds: f64,
    /// Longest time that the workers took to finish after a round's faults ended, in milliseconds.
    pub max_recovery_ms: u64,
    /// Number of injected faults that had a target, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of worker processes started, including restarts.
    pub workers_started: u32,
    /// The checker's statistics.
    pub checked: CheckStats,
    /// Number of pages that the final station compared with the WAL.
    pub pages_compared: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = |label: &str, value: &dyn fmt::Display| writeln!(f, "  {label:28} {value}");
        let (seed, servers, seconds, rounds) = (self.seed, self.servers, self.seconds, self.rounds);
        let (stats, faults) = (&self.checked, self.faults.values().sum::<u64>());
        let (durability, workers) = (durability_name(self.durable), self.transports.join(" "));
        let scenario = format!("{seed}, {durability}, page servers {servers}, workers {workers}");
        let faults = format!("{faults} in {seconds:.0} s, {rounds} rounds");
        let attempts = format!("{} ({} failed)", stats.attempts, stats.failed);
        line("seed", &scenario)?;
        line("checkpoints", &self.checkpoints)?;
        line("faults", &faults)?;
        for (fault, count) in &self.faults {
            line(&format!("  {fault}"), count)?;
        }
        line("workers started", &self.workers_started)?;
        line("leader terms", &stats.terms)?;
        line("longest recovery", &format!("{} ms", self.max_recovery_ms))?;
        line("numbering: commits", &stats.commits)?;
        line("serializability: acked", &stats.acked)?;
        line("  unacked, committed", &stats.unknown_committed)?;
        line("  unacked, not committed", &stats.unknown_aborted)?;
        line("opacity: attempts", &attempts)?;
        line("  words read", &stats.words_read)?;
        line("session: strict reads", &stats.strict_reads)?;
        line("list-append: transactions", &stats.lists)?;
        line("bank: audits", &stats.audits)?;
        line("tasks: exactly once", &stats.tasks)?;
        line("convergence: pages", &self.pages_compared)?;
        match &self.failure {
            Some(failure) => writeln!(f, "FAILED: {failure}"),
            None if self.interrupted => writeln!(f, "interrupted"),
            None => writeln!(f, "passed"),
        }
    }
}

/// A run in progress.
struct Run<'a> {
    settings: &'a Settings,
    interrupted: &'a AtomicBool,
    report: &'a mut Report,
}

/// Runs a chaos test. Setting `interrupted` stops it early.
#[must_use]
pub fn run(settings: &Settings, interrupted: &AtomicBool) -> Report {
    let scenario = settings.scenario();
    let name = |transport| format!("{transport:?}").to_lowercase();
    let mut report = Report {
        seed: settings.seed,
        servers: scenario.servers,
        durable: scenario.durable,
        checkpoints: scenario.checkpoints.join(" "),
        transports: scenario.workers.iter().map(name).collect(),
        ..Report::default()
    };
    let mut run = Run {
        settings,
        interrupted,
        report: &mut report,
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
        let mut cluster = Cluster::start(self.settings.clone())?;
        let (tables, initial, heap) = set_up(&mut cluster.observer()?)?;
        fs::write(cluster.files.initial_state(), serde_json::to_vec(&initial)?)?;
        let mut checker = Checker::new(initial);
        cluster.start_workers()?;
        for round in 0..self.settings.rounds() {
            self.run_round(&mut cluster, round)?;
            self.check_round(&mut cluster, &mut checker)?;
            let commits = self.report.checked.commits;
            eprintln!("round {} passed, {commits} commits so far", round + 1);
        }
        let mut station = cluster.observer()?;
        station.latest()?;
        self.report.pages_compared = final_check::compare_with_wal(&mut station, &checker)?;
        final_check::free_and_check_leaks(&mut station, &tables, &checker, &heap)?;
        drop(station);
        cluster.stop(LIVENESS_TIMEOUT)
    }

    /// Runs the workload for one round while injecting faults.
    fn run_round(&mut self, cluster: &mut Cluster, round: u64) -> Result<()> {
        let (seed, duration) = (self.settings.seed, self.settings.round_duration);
        let faults = cluster.scenario.schedule(seed, round, duration);
        let mut faults = faults.iter().peekable();
        cluster.broadcast(Directive::Run);
        let begin = Instant::now();
        while begin.elapsed() < duration {
            ensure!(!self.interrupted.load(Ordering::Acquire), "interrupted");
            while let Some(due) = faults.next_if(|it| it.at <= begin.elapsed()) {
                if cluster.inject(due)? {
                    *self.report.faults.entry(due.fault.name()).or_default() += 1;
                }
            }
            cluster.repair(false)?;
            cluster.archive_wal()?;
            cluster.check_processes()?;
            thread::sleep(POLL_INTERVAL);
        }
        self.report.seconds += begin.elapsed().as_secs_f64();
        Ok(())
    }

    /// Repairs all faults, waits for the workers to finish, and checks the results.
    fn check_round(&mut self, cluster: &mut Cluster, checker: &mut Checker) -> Result<()> {
        let begin = Instant::now();
        cluster.repair(true)?;
        // Pause all workers first, so that none spawns new root tasks while the others drain.
        for directive in [Directive::Pause, Directive::Drain] {
            cluster.broadcast(directive);
            let late = cluster.wait_for_workers(LIVENESS_TIMEOUT)?;
            if !late.is_empty() {
                let (elapsed, name) = (begin.elapsed().as_secs(), directive.as_str());
                bail!("progress: workers {late:?} have not acknowledged '{name}' in {elapsed} s");
            }
        }
        self.report.workers_started = cluster.workers_started();
        let finished = begin.elapsed().as_millis() as u64;
        self.report.max_recovery_ms = self.report.max_recovery_ms.max(finished);
        let status = cluster.files.status()?;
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
        verdict.context("consistency check failed")
    }
}

/// Creates the tables, and records the state of the heap before the workers start.
pub(crate) fn set_up(station: &mut Station) -> Result<(Tables, InitialState, HeapReport)> {
    let tables = Tables::create(station)?;
    let heap = station.check_heap()?;
    let initial = InitialState::new(station.snapshot().0, &tables);
    Ok((tables, initial, heap))
}
