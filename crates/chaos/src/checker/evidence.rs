//! What a run has left behind: the histories of its workers, and the page server's log.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use plurix::Ptr;
use plurix_store::{Options, RealDisk, Store, boot_id};
use plurix_wire::wal_record::Record;
use plurix_wire::{ClusterId, CommitId};
use serde::{Deserialize, Serialize};

use super::commit_id;
use crate::history::{Attempt, Entry, HistoryReader};
use crate::tables::Tables;

/// Size of the heap of a run, which its log says nothing of.
pub const HEAP_BYTES: u64 = 1 << 30;

/// What was there before the workers began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialState {
    /// The last commit before.
    pub last_commit: u64,
    /// Where the lists are.
    pub lists: Range<u64>,
    /// The bytes of the heap that only the workers' own transactions change.
    pub workload_ranges: Vec<Range<u64>>,
    /// Where the handles of activities are, by their numbers.
    pub results: Range<u64>,
}

impl InitialState {
    /// The ground of a run whose tables were made at commit `last_commit`.
    #[must_use]
    pub fn new(last_commit: u64, tables: &Tables) -> Self {
        let workload_ranges = tables.workload_ranges().to_vec();
        let bytes = |words: Ptr<[u64]>| words.offset()..words.offset() + words.len() as u64 * 8;
        let results = tables.results;
        Self {
            last_commit,
            lists: bytes(tables.lists),
            workload_ranges,
            results: results.offset()..results.offset() + results.len() as u64 * 8,
        }
    }
}

/// What a run, or a piece of it, has left behind.
#[derive(Debug)]
pub struct Evidence {
    /// The pieces of the histories.
    pub histories: Vec<History>,
    /// The whole log.
    pub records: Vec<Record>,
}

/// A piece of the history of one life of a worker.
#[derive(Debug)]
pub struct History {
    /// Its file.
    pub path: PathBuf,
    /// What it holds.
    pub entries: Vec<Entry>,
}

/// What became of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It was answered that it is this commit.
    Acked(u64),
    /// It changed nothing.
    ReadOnly,
    /// It was answered that it has not happened.
    Failed,
    /// Nobody was answered; the log has it as this commit.
    FoundInWal(u64),
    /// Nobody was answered, and the log does not have it.
    NotInWal,
}

impl Outcome {
    /// Its commit, if it is one.
    #[must_use]
    pub fn number(self) -> Option<u64> {
        match self {
            Self::Acked(number) | Self::FoundInWal(number) => Some(number),
            Self::ReadOnly | Self::Failed | Self::NotInWal => None,
        }
    }
}

impl History {
    /// Its attempts, in order.
    pub fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Attempt(attempt) => Some(attempt),
            _ => None,
        })
    }

    /// When its commits were answered, and their numbers.
    pub fn acks(&self) -> impl Iterator<Item = (u64, u64)> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Done {
                at,
                number: Some(number),
                ..
            } => Some((*at, *number)),
            _ => None,
        })
    }

    /// When an attempt was answered, if it was.
    #[must_use]
    pub fn acked_at(&self, number: u64) -> Option<u64> {
        self.entries_of(number).find_map(|entry| match entry {
            Entry::Done { at, .. } => Some(*at),
            _ => None,
        })
    }

    /// The number that was answered to an attempt.
    #[must_use]
    pub fn acked_commit(&self, attempt: &Attempt) -> Option<u64> {
        self.reply(attempt.number).flatten()
    }

    /// What was answered: nothing, that nothing was changed, or a number.
    fn reply(&self, number: u64) -> Option<Option<u64>> {
        self.entries_of(number).find_map(|entry| match entry {
            Entry::Done { number, .. } => Some(*number),
            _ => None,
        })
    }

    /// The entries of an attempt, which stand together: every later one has a higher number.
    fn entries_of(&self, number: u64) -> impl Iterator<Item = &Entry> {
        let attempt_number = move |entry: &Entry| match entry {
            Entry::Attempt(attempt) => attempt.number,
            Entry::Done { attempt, .. }
            | Entry::Unknown { attempt }
            | Entry::Effect { attempt } => *attempt,
            Entry::Corruption { .. } => 0,
        };
        let first = self
            .entries
            .partition_point(|entry| attempt_number(entry) < number);
        let rest = self.entries[first..].iter();
        rest.take_while(move |entry| attempt_number(entry) == number)
    }

    /// Its attempts with what became of them; `ids` are those of the log.
    pub fn outcomes<'a>(
        &'a self,
        ids: &BTreeMap<CommitId, u64>,
    ) -> impl Iterator<Item = (&'a Attempt, Outcome)> {
        let mut attempts = self.attempts().peekable();
        std::iter::from_fn(move || {
            let attempt = attempts.next()?;
            let is_retried = attempts
                .peek()
                .is_some_and(|next| next.transaction == attempt.transaction);
            let outcome = match self.reply(attempt.number) {
                Some(Some(number)) => Outcome::Acked(number),
                Some(None) => Outcome::ReadOnly,
                None if is_retried || !attempt.completed => Outcome::Failed,
                None if !attempt.writes() => Outcome::ReadOnly,
                None => match ids.get(&commit_id(attempt)) {
                    Some(number) => Outcome::FoundInWal(*number),
                    None => Outcome::NotInWal,
                },
            };
            Some((attempt, outcome))
        })
    }

    /// Whether no later attempt asks under the same id, which one that asked for nothing leaves to
    /// the next.
    #[must_use]
    pub fn has_unique_id(&self, attempt: &Attempt) -> bool {
        let next = self
            .attempts()
            .find(|other| other.number == attempt.number + 1);
        next.is_none_or(|next| commit_id(next) != commit_id(attempt))
    }
}

/// The files of all histories.
#[derive(Debug, Default)]
pub(super) struct HistoryFiles(BTreeMap<PathBuf, HistoryReader>);

impl HistoryFiles {
    /// What has been added to those in `directory`.
    pub(super) fn read_new(&mut self, directory: &Path) -> Result<Vec<History>> {
        for entry in fs::read_dir(directory).context("cannot list the histories")? {
            let path = entry?.path();
            let reader = HistoryReader::new(path.clone());
            self.0.entry(path).or_insert(reader);
        }
        let histories = self.0.values_mut().map(|reader| {
            Ok(History {
                entries: reader.read_new()?,
                path: reader.path().to_owned(),
            })
        });
        histories.collect()
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len() as u64
    }
}

/// All records of the log in `heap`, a copy of a heap's directory: to open it changes it. Checkpoints
/// are left out, so that the log is read from its first record.
pub(super) fn read_wal(heap: &Path) -> Result<Vec<Record>> {
    for name in ["manifest.0", "manifest.1"] {
        let manifest = heap.join(name);
        if manifest.exists() {
            fs::remove_file(manifest)?;
        }
    }
    let options = Options::new(HEAP_BYTES, ClusterId::default(), boot_id()?);
    let mut store = Store::create_or_open(RealDisk::new(heap), options)?;
    let mut records = Vec::new();
    store.replay(|record| {
        records.push(record.clone());
        Ok::<_, std::convert::Infallible>(())
    })?;
    Ok(records)
}
