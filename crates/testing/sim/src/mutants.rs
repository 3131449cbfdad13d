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

/// Tests the mutants in parallel and prints the results. The exit code is a failure if any mutant
/// went undetected.
pub(crate) fn mutation_test(args: &MutationArgs) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(mutant::AVAILABLE, MUTANTS_UNAVAILABLE);
    // Mutants are expected to trigger assertions, whose panic messages would bury the table.
    plurix_sim::install_quiet_panic_hook();
    println!("mutant                found in first seed  found by");
    let is_wanted = |mutant: &Mutant| args.only.is_none_or(|only| only == *mutant);
    let wanted: Vec<_> = Mutant::ALL.iter().copied().filter(is_wanted).collect();
    let mut missed = 0;
    let find = |index| Detection::measure(wanted[index as usize], args);
    let print = |detection: Detection| {
        println!("{detection}");
        missed += usize::from(detection.found == 0);
        ControlFlow::Continue(())
    };
    pool::run(0..wanted.len() as u64, seeds::cores(), find, print);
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
        for seed in 1..=args.seeds {
            detection.seeds = seed;
            if let Some(failure) = run(seed, &options).failure {
                *detection.oracles.entry(failure.oracle).or_default() += 1;
                detection.found += 1;
                detection.first_seed.get_or_insert(seed);
                if args.first {
                    break;
                }
            }
        }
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
