//! Seeds that must pass for clusters and teams, one long run under faults, and an offline check of
//! 100,000 commits.
//!
//! Any change to plan generation changes what a seed does, so seeds make poor regression tests.
//! Bugs that seeds have found are covered by tests of the state machines instead: session, stream,
//! cache and team bugs in `crates/core/protocol/tests/leader_and_station.rs`, `team.rs` and
//! `leader/update_streams/`, and the generation that was started twice in
//! `crates/storage/store/tests/crash.rs`.

use std::ops::Range;

use plurix_sim::oracle::{Attempt, CommitPoint, Model, opacity, serializability};
use plurix_sim::{CoveragePoint, Fault, Mask, Options, Report, RunStats, Target, run};
use plurix_wire::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PageNumber, WriteSet,
};

const COMMITS: u64 = 100_000;

pub(crate) fn passes(target: Target, seed: u64, mask: Mask) -> Report {
    let options = Options {
        target,
        mask,
        ..Options::default()
    };
    let report = run(seed, &options);
    let mask = &options.mask;
    assert_eq!(report.failure, None, "{target:?} --seed {seed}{mask}");
    report
}

/// Runs `seeds`, asserts that they pass and together reach all `points`, and returns their totals.
fn covers(target: Target, seeds: Range<u64>, points: &[CoveragePoint]) -> RunStats {
    let mut totals = RunStats::default();
    for seed in seeds {
        totals += &passes(target, seed, Mask::default()).stats;
    }
    for point in points {
        let is_reached = totals.coverage.contains_key(point);
        assert!(is_reached, "never reached: {point:?}");
    }
    totals
}

#[test]
#[ignore = "slow"]
fn slow_cluster_seeds_pass() {
    for seed in 1000..1100 {
        let report = passes(Target::Cluster, seed, Mask::default());
        assert!(report.stats.commits > 0);
    }
}

#[test]
fn untouched_page_is_held_for_the_waiting_worker() {
    passes(Target::Team, 52448, Mask::default());
}

#[test]
fn team_of_130_stations_recovers() {
    let mask = Mask {
        team_size: Some(130),
        ..Mask::default()
    };
    let coverage = passes(Target::Team, 2, mask).stats.coverage;
    assert!(coverage.contains_key(&CoveragePoint::TeamCheckpointRestored));
}

#[test]
fn team_seeds_pass() {
    covers(Target::Team, 1000..1300, &[CoveragePoint::CheckpointTaken]);
}

#[test]
#[ignore = "slow"]
fn slow_team_seeds_pass_and_cover_all_edge_cases() {
    let points = [CoveragePoint::TEAM, &[CoveragePoint::CheckpointTaken]].concat();
    // It takes 3000 seeds to hit the rare loss of a checkpoint that a team restarted from.
    let injected = covers(Target::Team, 1000..4000, &points).faults;
    let ordinary = [
        Fault::CrashStation,
        Fault::GiveUp,
        Fault::FreezeStation,
        Fault::ForgeMessage,
    ];
    for fault in [&ordinary, Fault::SILENT, Fault::STORE].concat() {
        let fault = format!("{fault:?}");
        assert!(injected.contains_key(&fault), "never injected: {fault}");
    }
}

#[test]
#[ignore = "slow"]
fn slow_replicated_server_seeds_pass_and_cover_all_edge_cases() {
    covers(Target::Servers, 1000..1300, CoveragePoint::SERVERS);
}

#[test]
fn thread_seeds_pass_and_cover_all_edge_cases() {
    covers(Target::Threads, 1000..1100, CoveragePoint::THREADS);
}

#[test]
fn same_seed_gives_the_same_run() {
    for (target, seeds) in [
        (Target::Cluster, 3..8),
        (Target::Team, 1..20),
        (Target::Servers, 1..5),
        (Target::Threads, 1..5),
    ] {
        let all = || {
            let run = |seed| passes(target, seed, Mask::default());
            let reports = seeds.clone().map(run);
            let runs = reports.map(|it| (it.trace.hash(), it.stats));
            runs.collect::<Vec<_>>()
        };
        let runs = all();
        assert_eq!(runs, all());
        assert!(runs.windows(2).all(|pair| pair[0].0 != pair[1].0));
    }
}

#[test]
fn masked_team_seeds_pass() {
    for seed in 1..60 {
        let mask = Mask {
            stations: Some(vec![0, 2]),
            faults: Some((0..6).step_by(2).collect()),
            until_event: Some(20 * seed),
            team_size: None,
        };
        passes(Target::Team, seed, mask);
    }
}

/// CI runs ten times as many commits, in an optimized build.
#[test]
#[ignore = "slow"]
fn slow_ten_thousand_commits_under_faults() {
    let options = Options {
        commits: COMMITS / 10,
        ..Options::default()
    };
    let report = run(5, &options);
    assert_eq!(report.failure, None);
    assert!(report.stats.commits >= COMMITS / 10);
    assert!(!report.stats.faults.is_empty());
}

/// Each commit reads the previous commit's write to one register. All are checked afterward.
#[test]
fn oracles_check_a_hundred_thousand_commits_offline() {
    let at = |number| CommitPoint::new(Generation(0), CommitNumber(number));
    let id = |number| CommitId::new(Incarnation(1), CommitSequence(number));
    let mut model = Model::default();
    for number in 1..=COMMITS {
        let writes = WriteSet::single(PageNumber(0), 0, &number.to_le_bytes());
        model.append(at(number), id(number), writes);
    }
    for number in 1..=COMMITS {
        let mut attempt = Attempt {
            at: at(number - 1),
            acknowledged_before: at(number - 1),
            id: Some(id(number)),
            ..Attempt::default()
        };
        let seen = (number - 1).to_le_bytes();
        assert_eq!(opacity::check_read(&model, &attempt, 0..8, &seen), Ok(()));
        attempt.reads.push(0..8);
        attempt.writes.extend((0..8).zip(number.to_le_bytes()));
        let verdict = serializability::check_commit(&model, &attempt, at(number));
        assert_eq!(verdict, Ok(()));
    }
}
