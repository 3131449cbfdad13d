//! Tests of masks, which omit stations, faults or events from a run. A masked run is deterministic
//! like any other, and a shrunk failing run still fails.

use std::collections::BTreeMap;

use plurix_sim::{Mask, Options, Report, run};

fn masked(seed: u64, mask: Mask) -> Report {
    let options = Options {
        mask,
        ..Options::default()
    };
    run(seed, &options)
}

#[test]
fn masked_runs_pass_and_are_deterministic() {
    for seed in 20..30 {
        let mask = Mask {
            stations: Some([0].into_iter().collect()),
            faults: Some((0..400).step_by(3).collect()),
            until_event: Some(3000),
            team_size: None,
        };
        let report = masked(seed, mask.clone());
        assert_eq!(report.failure, None, "--seed {seed}{mask}");
        assert_eq!(report.trace_hash, masked(seed, mask).trace_hash);
        assert!(report.stats.faults <= report.fault_count.div_ceil(3));
    }
}

#[test]
fn full_mask_does_not_change_the_run() {
    let full = run(5, &Options::default());
    let mask = Mask {
        stations: Some((0..full.stations as u64).collect()),
        faults: Some((0..full.fault_count).collect()),
        until_event: Some(full.stats.events),
        team_size: None,
    };
    assert_eq!(masked(5, mask).trace_hash, full.trace_hash);
}

#[test]
fn masking_faults_does_not_affect_the_remaining_faults() {
    let full_runs = (1..30).map(|seed| run(seed, &Options::default()));
    let faulty = full_runs.filter(|full| full.fault_count > 30);
    let faulty: Vec<Report> = faulty.take(3).collect();
    assert_eq!(faulty.len(), 3, "too few seeds have enough faults");
    for full in faulty {
        let (even, odd): (Vec<u64>, Vec<u64>) = (0..full.fault_count).partition(|s| s % 2 == 0);
        let mut sum: BTreeMap<&str, u64> = BTreeMap::new();
        for half in [even, odd] {
            let mask = Mask {
                faults: Some(half.into_iter().collect()),
                ..Mask::default()
            };
            for (kind, count) in masked(full.seed, mask).stats.faults_by_kind {
                *sum.entry(kind).or_default() += count;
            }
        }
        assert_eq!(sum, full.stats.faults_by_kind, "seed {}", full.seed);
    }
}

/// This test needs a failing run, and mutants exist only in builds with debug assertions.
#[cfg(debug_assertions)]
#[test]
fn shrunk_run_is_smaller_and_fails_the_same_way() {
    use plurix_sim::{Mutant, shrink};

    let options = Options {
        mutant: Some(Mutant::ForgetHolder),
        ..Options::default()
    };
    let mut reports = (1..).map(|seed| run(seed, &options));
    let failed = reports
        .find(|report| report.failure.is_some() && report.stats.events > 300)
        .expect("the seed range is unbounded");
    let (seed, before) = (failed.seed, failed.clone());
    let shrunk = shrink(failed, &options, |runs| runs < 60);
    let again = Options {
        mask: shrunk.mask.clone(),
        ..options
    };
    let again = run(seed, &again);
    assert_eq!(again.trace_hash, shrunk.trace_hash);
    let (one, other) = (before.failure.as_ref(), again.failure.as_ref());
    assert!(one.is_some_and(|one| other.is_some_and(|other| one.is_same_bug(other))));
    assert_ne!(shrunk.mask, before.mask);
}
