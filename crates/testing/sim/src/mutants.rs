//! Mutation testing of the oracles: reports which oracles detect each mutant, and in how many
//! seeds. An oracle that detects no mutant cannot be trusted.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::process::ExitCode;

use clap::value_parser;
use plurix_sim::{Mutant, Options, Target, run};
use plurix_wire::mutant;

use crate::command::{pool, seeds};

const MUTANTS_UNAVAILABLE: &str =
    "mutants require debug assertions; use `cargo xtask mutants`, or build without --release";

/// Arguments for mutation testing.
#[derive(Debug, clap::Args)]
pub(crate) struct MutationArgs {
    /// Number of seeds to run per mutant.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    seeds: u64,
    /// Test only this mutant.
    #[arg(long, value_name = "NAME", value_parser = parse)]
    only: Option<Mutant>,
    /// Stop testing a mutant at the first seed that detects it.
    #[arg(long)]
    first: bool,
    /// Test only every third mutant, starting with this one.
    #[arg(long, value_name = "0..2", value_parser = value_parser!(u8).range(..3))]
    third: Option<u8>,
}

/// Detection results for one mutant.
#[derive(Debug, Default)]
struct Detection {
    mutant: &'static str,
    seeds: u64,
    found: u64,
    first_seed: Option<u64>,
    /// Number of detections by each oracle.
    oracles: BTreeMap<String, u64>,
}

/// Parses the name of a mutant. Fails in a build without mutants.
pub(crate) fn parse(name: &str) -> Result<Mutant, String> {
    if !mutant::AVAILABLE {
        return Err(MUTANTS_UNAVAILABLE.to_owned());
    }
    Mutant::from_name(name).ok_or_else(|| {
        let names: Vec<_> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
        format!("unknown mutant; expected one of {}", names.join(", "))
    })
}

/// Tests the mutants and prints the results. The exit code is a failure if any mutant
/// went undetected.
pub(crate) fn mutation_test(args: &MutationArgs) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(mutant::AVAILABLE, MUTANTS_UNAVAILABLE);
    // Mutants are expected to trigger assertions, whose panic messages would bury the table.
    plurix_sim::install_quiet_panic_hook();
    println!("mutant                found in first seed  found by");
    let (first, step) = args.third.map_or((0, 1), |it| (it.into(), 3));
    let wanted = Mutant::ALL.iter().skip(first).step_by(step);
    let mut missed = 0;
    for mutant in wanted.filter(|it| args.only.is_none_or(|only| only == **it)) {
        let detection = Detection::measure(*mutant, args);
        println!("{detection}");
        missed += usize::from(detection.found == 0);
    }
    if missed > 0 {
        eprintln!("{missed} mutant(s) survived every seed: the oracles have a gap");
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

impl Detection {
    fn measure(mutant: Mutant, args: &MutationArgs) -> Self {
        let mut detection = Self {
            mutant: mutant.name(),
            ..Self::default()
        };
        let options = Options {
            target: Target::for_mutant(mutant),
            mutant: Some(mutant),
            ..Options::default()
        };
        // A few mutants need most of the seeds, so the seeds run in parallel, not the mutants.
        let simulate = |seed| (seed, run(seed, &options).failure.map(|it| it.oracle));
        let numbers = 1..args.seeds + 1;
        pool::run(numbers, seeds::cores(), simulate, |(seed, oracle)| {
            detection.seeds = seed;
            if let Some(oracle) = oracle {
                *detection.oracles.entry(oracle).or_default() += 1;
                detection.found += 1;
                detection.first_seed.get_or_insert(seed);
            }
            match args.first && detection.found > 0 {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        });
        detection
    }
}

impl fmt::Display for Detection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.first_seed.map_or("-".to_owned(), |it| it.to_string());
        let mut oracles: Vec<_> = self.oracles.iter().collect();
        oracles.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        let oracles = oracles.iter().map(|(name, hits)| format!("{name} {hits}"));
        let by = oracles.collect::<Vec<_>>().join(", ");
        let found = format!("{} of {}", self.found, self.seeds);
        write!(f, "{:<20} {found:>9} {first:>10}  {by}", self.mutant)
    }
}
