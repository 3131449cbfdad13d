//! Tests of masks, which omit stations, faults or events from a run. A masked run is deterministic
//! like any other, and a shrunk failing run still fails.

use plurix_sim::{Mask, Options, Report, RunStats, Target, run};

use crate::seeds::passes;

fn masked(seed: u64, mask: Mask) -> Report {
    passes(Target::Cluster, seed, mask)
}

#[test]
fn masked_runs_pass_and_are_deterministic() {
    for seed in 20..30 {
        let mask = Mask {
            stations: Some(vec![0]),
            faults: Some((0..400).step_by(3).collect()),
            until_event: Some(3000),
            team_size: None,
        };
        let report = masked(seed, mask.clone());
        assert_eq!(report.trace.hash(), masked(seed, mask).trace.hash());
        let injected: u64 = report.stats.faults.values().sum();
        assert!(injected <= report.stats.faults_due.div_ceil(3));
    }
}

#[test]
fn full_mask_does_not_change_the_run() {
    let full = run(5, &Options::default());
    let mask = Mask {
        stations: Some((0..full.stations as u64).collect()),
        faults: Some((0..full.stats.faults_due).collect()),
        until_event: Some(full.stats.events),
        team_size: None,
    };
    assert_eq!(masked(5, mask).trace.hash(), full.trace.hash());
}

#[test]
fn masking_faults_does_not_affect_the_remaining_faults() {
    let full_runs = (1..30).map(|seed| (seed, run(seed, &Options::default()).stats));
    let faulty = Vec::from_iter(full_runs.filter(|(_, full)| full.faults_due > 30).take(3));
    assert_eq!(faulty.len(), 3, "too few seeds have enough faults");
    for (seed, full) in faulty {
        let mut sum = RunStats::default();
        for first in [0, 1] {
            let mask = Mask {
                faults: Some((first..full.faults_due).step_by(2).collect()),
                ..Mask::default()
            };
            sum += &masked(seed, mask).stats;
        }
        assert_eq!(sum.faults, full.faults, "seed {seed}");
    }
}

/// This test needs a failing run, and mutants exist only in builds with debug assertions.
#[cfg(debug_assertions)]
#[test]
fn shrunk_run_is_smaller_and_fails_the_same_way() {
    use plurix_sim::{Mutant, shrink};

    let mut options = Options {
        mutant: Some(Mutant::ForgetHolder),
        ..Options::default()
    };
    let mut reports = (1..).map(|seed| (seed, run(seed, &options)));
    let (seed, failed) = reports
        .find(|(_, report)| report.failure.is_some() && report.stats.events > 300)
        .expect("the seed range is unbounded");
    options.mask = shrink(seed, &options, |runs| runs < 60);
    assert_ne!(options.mask, Mask::default());
    options.retained_events = 20;
    let shrunk = plurix_sim::run_twice(seed, &options);
    let original = failed.failure.unwrap();
    assert!(shrunk.failure.unwrap().is_same_bug(&original));
    assert_eq!(shrunk.trace.lines.len(), 20);
}
