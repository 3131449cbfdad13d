//! Additional checks of the mutants (injected bugs). `cargo xtask mutants` verifies that the
//! simulator detects each of them.
#![cfg(debug_assertions)]

use plurix_sim::{Mutant, Options, run};

const SEEDS: u64 = 300;

/// The black-box checker detects these mutants without relying on commit numbers.
#[test]
#[ignore = "takes minutes"]
fn black_box_checker_alone_detects_mutants() {
    for mutant in [
        Mutant::SkipReadValidation,
        Mutant::AcceptRejected,
        Mutant::InstallPastSnapshot,
        Mutant::LoseMerge,
        Mutant::ForgetHolder,
        Mutant::ServeNewer,
    ] {
        let options = Options {
            mutant: Some(mutant),
            black_box_only: true,
            ..Options::default()
        };
        let found = (1..=SEEDS).any(|seed| {
            let failure = run(seed, &options).failure;
            failure.is_some_and(|failure| failure.oracle == "black box")
        });
        assert!(found, "{mutant:?} was not detected in {SEEDS} seeds");
    }
}

#[test]
fn seeds_pass_without_a_mutant() {
    for seed in 1..20 {
        assert_eq!(run(seed, &Options::default()).failure, None, "seed {seed}");
    }
}
