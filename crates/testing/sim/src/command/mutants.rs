//! Mutation testing of the oracles: reports which oracles detect each mutant, and in how many
//! seeds. An oracle that detects no mutant cannot be trusted.

use std::collections::BTreeMap;
use std::process::ExitCode;

use plurix_sim::{Mutant, Options, Target, parse_mutant};

use super::pool;

/// Arguments for mutation testing.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Number of seeds to run per mutant.
    #[arg(long, default_value_t = 100, value_name = "N")]
    seeds: u64,
    /// Test only this mutant.
    #[arg(long, value_name = "NAME", value_parser = parse_mutant)]
    only: Option<Mutant>,
    /// Stop testing a mutant at the first seed that detects it.
    #[arg(long)]
    first: bool,
    /// Test only every third mutant, starting with this one.
    #[arg(long, value_name = "0..2", value_parser = clap::value_parser!(u8).range(..3))]
    third: Option<u8>,
}

/// Tests the mutants and prints the results. Fails if any mutant went undetected.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    println!("mutant               first seed  found by");
    let (first, step) = arguments.third.map_or((0, 1), |it| (it.into(), 3));
    let wanted = Mutant::ALL.iter().skip(first).step_by(step);
    let wanted = wanted.filter(|it| arguments.only.is_none_or(|only| only == **it));
    let missed = wanted.filter(|it| !is_detected(**it, arguments)).count();
    if missed > 0 {
        eprintln!("{missed} mutant(s) survived every seed: the oracles have a gap");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs the seeds with `mutant`, and prints the number of detections by each oracle.
fn is_detected(mutant: Mutant, arguments: &Arguments) -> bool {
    let options = Options {
        target: Target::for_mutant(mutant),
        mutant: Some(mutant),
        ..Options::default()
    };
    let (mut oracles, mut first_seed) = (BTreeMap::<_, u64>::new(), None);
    // A few mutants need most of the seeds, so the seeds run in parallel, not the mutants.
    let simulate = |seed| plurix_sim::run(seed, &options);
    pool::run(1..arguments.seeds + 1, simulate, |seed, report| {
        if let Some(failure) = report.failure {
            *oracles.entry(failure.oracle).or_default() += 1;
            first_seed.get_or_insert(seed);
        }
        !arguments.first || first_seed.is_none()
    });
    let first = first_seed.map_or("-".to_owned(), |it| it.to_string());
    println!("{:<20} {first:>10}  {oracles:?}", mutant.name());
    first_seed.is_some()
}
