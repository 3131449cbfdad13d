//! Prints the counters, faults and coverage points of one or more runs.

use std::collections::BTreeMap;

use plurix_sim::CoveragePoint::{CheckpointTaken, GenerationRaised};
use plurix_sim::{CoveragePoint, RunStats, Target};

pub(super) fn print(target: Target, stats: &RunStats) {
    match target {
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
    let points = match target {
        Target::Cluster => CoveragePoint::CLUSTER.to_vec(),
        Target::Team => [CoveragePoint::TEAM, &[CheckpointTaken]].concat(),
        Target::Threads => [CoveragePoint::THREADS, &[CheckpointTaken]].concat(),
        Target::Servers => [CoveragePoint::SERVERS, &[CheckpointTaken, GenerationRaised]].concat(),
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
