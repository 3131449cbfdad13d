//! Runs every fuzz target without libFuzzer, on the regression inputs, the committed seeds, and
//! deterministic pseudo-random inputs.

use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::{env, fs};

use plurix_fuzz::mutate::{self, SplitMix64};
use plurix_fuzz::{TARGETS, Target};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of generated inputs per target.
const INPUTS: u64 = 2_000;
/// Memory limit of the test. No input of a few kilobytes may cause allocations of this size.
const MEMORY_BYTES_MAX: u64 = 1 << 30;

/// Limits the data segment, so that an excessive allocation aborts the test.
fn limit_memory() {
    let limit = Rlimit {
        current: Some(MEMORY_BYTES_MAX),
        maximum: getrlimit(Resource::Data).maximum,
    };
    setrlimit(Resource::Data, limit).expect("a limit can be lowered");
}

/// Returns the files in the directory `kind` for `target`, sorted by name.
fn files(kind: &str, target: &Target) -> Vec<(PathBuf, Vec<u8>)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(kind);
    let Ok(entries) = fs::read_dir(directory.join(target.name)) else {
        return Vec::new();
    };
    let mut files: Vec<_> = entries
        .map(|entry| entry.expect("the directory can be listed").path())
        .map(|path| (path.clone(), fs::read(path).expect("the file is readable")))
        .collect();
    files.sort();
    files
}

#[test]
fn regressions_and_corpus_pass() {
    limit_memory();
    for target in TARGETS {
        for kind in ["regressions", "corpus"] {
            for (path, bytes) in files(kind, target) {
                println!("{}", path.display());
                (target.check)(&bytes);
            }
        }
    }
}

#[test]
fn corpus_is_up_to_date() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        let corpus = files("corpus", target);
        assert_eq!(corpus.len(), seeds.len(), "{}", target.name);
        for (name, bytes) in seeds {
            let found = corpus.iter().find(|(path, _)| path.ends_with(name));
            let stale = found.is_none_or(|(_, found)| *found != bytes);
            assert!(
                !stale,
                "corpus/{}/{name} is stale: cargo run -p plurix-fuzz --example seeds",
                target.name
            );
        }
    }
}

#[test]
fn corpus_mutations_pass() {
    limit_memory();
    for (index, target) in TARGETS.iter().enumerate() {
        let seeds: Vec<Vec<u8>> = (target.seeds)().into_iter().map(|(_, seed)| seed).collect();
        for number in 0..INPUTS {
            let mut random = SplitMix64::new((index as u64) << 32 | number);
            let input = mutate::input(&mut random, &seeds, target.input_bytes_max);
            if catch_unwind(|| (target.check)(&input)).is_err() {
                let path = env::temp_dir().join(format!("plurix-{}-{number}", target.name));
                fs::write(&path, input).expect("the failing input can be saved");
                panic!(
                    "move {} to fuzz/regressions/{}",
                    path.display(),
                    target.name
                );
            }
        }
    }
}
