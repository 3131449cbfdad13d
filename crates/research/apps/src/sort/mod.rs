//! Parallel sample sort of a file. A sample of the keys determines splitters that give each worker
//! about the same number of keys to sort.
//!
//! ```text
//!             read      │ partition      │ gather, sort
//!   worker 0  block ────┼─► 0 │ 1 │ 2 ──┼─► all 0s ─► first part of the result
//!   worker 1  block ────┼─► 0 │ 1 │ 2 ──┼─► all 1s ─► second part
//!   worker 2  block ────┼─► 0 │ 1 │ 2 ──┼─► all 2s ─► third part
//!             sample    │                │
//!                    barrier          barrier
//! ```
//!
//! The samples are taken at regular intervals, and every worker derives the same splitters from
//! them (after Shi and Schaeffer, *Parallel sorting by regular sampling*, JPDC 1992, who sort the
//! blocks first). The splitters affect only the load balance, not the result. Equal keys go to the
//! same worker, so a file with few distinct keys is sorted correctly but with little parallelism.
//!
//! The file contains little-endian 64-bit keys, and [`generate`] creates one. `kernel` contains
//! the sampling and partitioning, and `file` the I/O.

mod digest;
mod file;
mod kernel;
mod team;

use std::fs::File;
use std::path::{Path, PathBuf};

use crate::app::AppError;
use crate::atomic_file::write_file;
use crate::bank::SplitMix64;

pub use digest::{Digest, Outcome};

/// The team program that sorts a file of keys.
#[derive(Debug)]
pub struct Sort {
    input: PathBuf,
    file: File,
    keys: usize,
    /// Total number of workers in the team.
    workers: usize,
}

impl Sort {
    /// Opens the input file for a team of `workers` workers.
    pub fn new(input: &Path, workers: usize) -> Result<Self, AppError> {
        let (file, keys) = file::open(input)?;
        Ok(Self {
            input: input.to_owned(),
            file,
            keys: keys as usize,
            workers,
        })
    }
}

/// Writes a file of `keys` random keys, determined by `seed`.
pub fn generate(path: &Path, keys: u64, seed: u64) -> Result<(), AppError> {
    let mut generator = SplitMix64::new(seed);
    write_file(path, |out| {
        let mut remaining = keys;
        while remaining > 0 {
            let count = remaining.min(file::CHUNK_KEYS as u64);
            let chunk: Vec<u64> = (0..count).map(|_| generator.next_u64()).collect();
            file::write(out, &chunk)?;
            remaining -= count;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use plurix::team::run_on_threads;
    use tempfile::TempDir;

    use super::digest::PartitionSummary;
    use super::*;

    /// Writes `keys` to a file in a temporary directory and opens it.
    fn open(keys: &[u64], workers: u16) -> (TempDir, Sort) {
        let directory = tempfile::tempdir().unwrap();
        let input = directory.path().join("keys");
        write_file(&input, |out| file::write(out, keys)).unwrap();
        (directory, Sort::new(&input, workers.into()).unwrap())
    }

    #[test]
    fn missing_or_misaligned_file_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let input = directory.path().join("keys");
        assert!(matches!(Sort::new(&input, 1), Err(AppError::File { .. })));
        std::fs::write(&input, [0; 15]).unwrap();
        assert!(matches!(Sort::new(&input, 1), Err(AppError::Input(_))));
        std::fs::write(&input, [0; 16]).unwrap();
        assert_eq!(Sort::new(&input, 1).unwrap().keys, 2);
    }

    #[test]
    fn truncated_input_is_detected() {
        let (_directory, sort) = open(&[3, 2, 1, 0], 1);
        let input = File::options().write(true).open(&sort.input);
        input.unwrap().set_len(16).unwrap();
        assert!(run_on_threads(1, &sort).is_err());
    }

    #[test]
    fn generated_keys_match_seed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys");
        let count = file::CHUNK_KEYS as u64 + 3;
        generate(&path, count, 7).unwrap();
        let (file, keys) = file::open(&path).unwrap();
        assert_eq!(keys, count);
        let mut actual = vec![0; keys as usize];
        file::read(&file, 0, &mut actual).unwrap();
        let mut generator = SplitMix64::new(7);
        assert!(actual.iter().all(|&key| key == generator.next_u64()));
    }

    #[test]
    fn result_is_independent_of_thread_count() {
        let mut generator = SplitMix64::new(11);
        let small = [(0, 1), (1, 9), (4, 2), (100, 1), (1000, 10)];
        for (count, largest) in small.into_iter().chain([(20_011, u64::MAX)]) {
            let keys: Vec<u64> = (0..count).map(|_| generator.next_below(largest)).collect();
            let mut sorted = keys.clone();
            sorted.sort_unstable();
            let expected = Outcome::new(Digest::of(&keys), &[PartitionSummary::of(&sorted)]);
            assert!(expected.is_correct());
            for workers in [1, 2, 3, 5, 8] {
                let (_directory, sort) = open(&keys, workers);
                let outcome = run_on_threads(workers, &sort).unwrap()[0];
                assert_eq!(outcome, expected, "by {workers}");
            }
        }
    }
}
