//! Aggregates the results of many seeds into a progress line and a final summary.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use plurix_sim::{CoveragePoint, Report, RunStats, Target};
use serde::Serialize;

use super::now;

/// Interval between progress updates on a terminal. `LOG_INTERVAL` applies to other outputs.
const TERMINAL_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(20);

/// Totals over all completed runs.
#[derive(Debug)]
pub(super) struct Totals {
    seeds: Range<u64>,
    jobs: usize,
    started: Instant,
    printed: Instant,
    done: u64,
    virtual_ns: u64,
    stats: RunStats,
    target: Target,
}

#[derive(Serialize)]
struct Summary<'a> {
    seeds: u64,
    first_seed: u64,
    passed: bool,
    jobs: usize,
    seconds: f64,
    events_per_second: f64,
    virtual_hours: f64,
    virtual_hours_per_minute: f64,
    stats: &'a RunStats,
}

impl Totals {
    pub(super) fn new(seeds: Range<u64>, jobs: usize, target: Target) -> Self {
        let started = now();
        Self {
            target,
            seeds,
            jobs,
            started,
            printed: started,
            done: 0,
            virtual_ns: 0,
            stats: RunStats::default(),
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        now() - self.started
    }

    pub(super) fn add(&mut self, report: &Report) {
        self.done += 1;
        self.virtual_ns += report.virtual_ns;
        self.stats += &report.stats;
    }

    fn summary(&self, failed: bool) -> Summary<'_> {
        let seconds = self.elapsed().as_secs_f64().max(1e-9);
        let hours = self.virtual_ns as f64 / 3.6e12;
        Summary {
            seeds: self.done,
            first_seed: self.seeds.start,
            passed: !failed,
            jobs: self.jobs,
            seconds,
            events_per_second: self.stats.events as f64 / seconds,
            virtual_hours: hours,
            virtual_hours_per_minute: hours * 60.0 / seconds,
            stats: &self.stats,
        }
    }

    /// Prints the final summary.
    pub(super) fn print(&self, failed: bool, json: bool) {
        clear_line();
        let summary = self.summary(failed);
        if json {
            println!("{}", serde_json::json!({ "summary": summary }));
            return;
        }
        let end = if failed {
            "the last one failed"
        } else {
            "all passed"
        };
        let (seeds, from, stats) = (summary.seeds, summary.first_seed, summary.stats);
        println!(
            "{seeds} seeds from {from} in {:.1} s, {} in parallel: {end}",
            summary.seconds, summary.jobs
        );
        println!(
            "  {} events, {:.0} per second; {:.3} virtual hours, {:.2} per real minute",
            stats.events,
            summary.events_per_second,
            summary.virtual_hours,
            summary.virtual_hours_per_minute
        );
        if failed {
            return;
        }
        match self.target {
            Target::Cluster => print_transactions(stats),
            Target::Team => println!("  {} misses, {} bytes sent", stats.misses, stats.bytes),
            Target::Threads => println!("  {} page faults", stats.misses),
            Target::Servers => println!(
                "  {} commits, {} acknowledged, {} reads, {} server exits",
                stats.commits, stats.acknowledged, stats.read_only, stats.leader_exits
            ),
        }
        let kinds = format_counts(&stats.faults_by_kind);
        println!("  {} faults: {kinds}", stats.faults);
        println!("  scripts: {}", format_counts(&stats.scripts));
        println!("  coverage (total hits):");
        let points = match self.target {
            Target::Cluster => CoveragePoint::CLUSTER.to_vec(),
            Target::Team => [CoveragePoint::TEAM, &[CoveragePoint::CheckpointTaken]].concat(),
            Target::Threads => [CoveragePoint::THREADS, &[CoveragePoint::CheckpointTaken]].concat(),
            Target::Servers => {
                let others = [
                    CoveragePoint::CheckpointTaken,
                    CoveragePoint::GenerationRaised,
                ];
                [CoveragePoint::SERVERS, &others].concat()
            }
        };
        for pair in points.chunks(2) {
            let cells = pair.iter().map(|point| {
                let count = stats.coverage.get(point);
                let count = count.map_or("never".to_owned(), u64::to_string);
                format!("{:<30} {count:>9}", point.name())
            });
            println!("    {}", cells.collect::<Vec<_>>().join("    ").trim_end());
        }
    }
}

fn format_counts(counts: &BTreeMap<&'static str, u64>) -> String {
    let kinds = counts.iter().map(|(kind, count)| format!("{kind} {count}"));
    kinds.collect::<Vec<_>>().join(", ")
}

fn print_transactions(stats: &RunStats) {
    println!(
        "  {} transactions: {} commits, {} conflicts, {} read-only, {} aborted, {} lost, \
         {} with unknown outcome; {} misses; {} outbox deliveries; {} collection operations",
        stats.attempts,
        stats.commits,
        stats.conflicts,
        stats.read_only,
        stats.aborts,
        stats.lost,
        stats.unknown,
        stats.misses,
        stats.delivered,
        stats.operations
    );
    println!(
        "  black-box histories: {} valid, {} undecided, {} skipped after a rollback",
        stats.histories_valid, stats.histories_undecided, stats.histories_rolled_back
    );
}

/// Prints the progress line if its interval has elapsed.
pub(super) fn progress_line(totals: &mut Totals, json: bool) {
    let terminal = std::io::stderr().is_terminal();
    let interval = if terminal {
        TERMINAL_REFRESH_INTERVAL
    } else {
        LOG_INTERVAL
    };
    if json || now() - totals.printed < interval {
        return;
    }
    totals.printed = now();
    let of = match totals.seeds.end {
        u64::MAX => String::new(),
        end => format!("/{}", end - totals.seeds.start),
    };
    let summary = totals.summary(false);
    let line = format!(
        "{}{of} seeds: {:.0} events/s, {:.2} virtual hours per minute, {} commits, {} faults",
        totals.done,
        summary.events_per_second,
        summary.virtual_hours_per_minute,
        totals.stats.commits,
        totals.stats.faults
    );
    if terminal {
        eprint!("\r\x1b[K{line}");
    } else {
        eprintln!("{line}");
    }
}

fn clear_line() {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
}
