//! Is every bug that can be planted found, by which oracle, and in how many seeds? An oracle that
//! finds none is not to be trusted.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::process::ExitCode;

use clap::value_parser;
use plurix_sim::{Mutant, Options, Target, run};
use plurix_wire::mutant;
use serde::Serialize;

use crate::command::{many_seeds, pool};

const MUTANTS_UNAVAILABLE: &str =
    "a release has no bug to plant; use `cargo xtask canaries`, or build without --release";

/// Which bugs to plant, and how often.
#[derive(Debug, clap::Args)]
pub(crate) struct MutationArgs {
    /// Run so many seeds with each bug.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    seeds: u64,
    /// Plant this one alone.
    #[arg(long, value_name = "NAME", value_parser = parse)]
    only: Option<Mutant>,
    /// Go on to the next bug as soon as one is found.
    #[arg(long)]
    first: bool,
    /// Print JSON, one object for each bug.
    #[arg(long)]
    json: bool,
}

/// Who found a bug.
#[derive(Debug, Default, Serialize)]
struct Detection {
    mutant: &'static str,
    seeds: u64,
    found: u64,
    first_seed: Option<u64>,
    /// How often each oracle was the one that noticed.
    oracles: BTreeMap<String, u64>,
}

/// Reads the name of a bug, in a build that has it.
pub(crate) fn parse(name: &str) -> Result<Mutant, String> {
    if !mutant::AVAILABLE {
        return Err(MUTANTS_UNAVAILABLE.to_owned());
    }
    Mutant::from_name(name).ok_or_else(|| {
        let names: Vec<_> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
        format!("there is no such bug; one of {}", names.join(", "))
    })
}

/// Plants each bug, several at once on threads of their own, and prints what was found; fails if one was not.
pub(crate) fn mutation_test(args: &MutationArgs) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(mutant::AVAILABLE, MUTANTS_UNAVAILABLE);
    // An assertion that notices a planted bug has done its work; its trace would drown the table.
    plurix_sim::install_quiet_panic_hook();
    if !args.json {
        println!(
            "{:<20} {:>9} {:>10}  found by",
            "canary", "found in", "first seed"
        );
    }
    let is_wanted = |mutant: &Mutant| args.only.is_none_or(|only| only == *mutant);
    let wanted: Vec<_> = Mutant::ALL.iter().copied().filter(is_wanted).collect();
    let mut detections = Vec::with_capacity(wanted.len());
    let find = |index| Detection::measure(wanted[index as usize], args);
    pool::run(
        0..wanted.len() as u64,
        many_seeds::cores(),
        find,
        |detection| {
            if let Some(detection) = detection {
                match args.json {
                    true => println!("{}", serde_json::json!(detection)),
                    false => println!("{detection}"),
                }
                detections.push(detection);
            }
            ControlFlow::Continue(())
        },
    );
    let missed = detections
        .iter()
        .filter(|detection| detection.found == 0)
        .count();
    if missed > 0 {
        eprintln!("{missed} planted bug(s) were found in no seed: an oracle is blind");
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
        let Self {
            mutant,
            seeds,
            found,
            ..
        } = self;
        let first = self
            .first_seed
            .map_or("-".to_owned(), |seed| seed.to_string());
        let mut oracles: Vec<_> = self.oracles.iter().collect();
        oracles.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        let oracles = oracles
            .iter()
            .map(|(name, count)| format!("{name} {count}"));
        let by = oracles.collect::<Vec<_>>().join(", ");
        let found = format!("{found} of {seeds}");
        write!(f, "{mutant:<20} {found:>9} {first:>10}  {by}")
    }
}
