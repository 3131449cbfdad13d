//! The checker's input: the workers' histories and the page server's WAL.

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

/// Heap size of every run. The WAL does not record it.
pub const HEAP_BYTES: u64 = 1 << 30;

/// State of the heap before the workers start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialState {
    /// Number of the last commit before the workers start.
    pub last_commit: u64,
    /// Heap byte range of the append-only lists.
    pub lists: Range<u64>,
    /// Heap byte ranges that only the workload's transactions modify.
    pub workload_ranges: Vec<Range<u64>>,
    /// Heap byte range of the task handles, which are indexed by task number.
    pub results: Range<u64>,
}

impl InitialState {
    /// Describes a heap in which `tables` exist as of `last_commit`.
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

/// The data recorded by a run, or by one round of it.
#[derive(Debug)]
pub struct Evidence {
    /// The new entries of each history.
    pub histories: Vec<History>,
    /// All records of the WAL.
    pub records: Vec<Record>,
}

/// Consecutive entries from the history of one worker process.
#[derive(Debug)]
pub struct History {
    /// Path of the history file.
    pub path: PathBuf,
    /// The entries, in file order.
    pub entries: Vec<Entry>,
}

/// The outcome of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The attempt was acknowledged with this commit number.
    Acked(u64),
    /// The attempt wrote nothing.
    ReadOnly,
    /// The attempt aborted or was rejected.
    Failed,
    /// The attempt received no reply, but the WAL contains it with this commit number.
    FoundInWal(u64),
    /// The attempt received no reply and is not in the WAL.
    NotInWal,
}

impl Outcome {
    /// Returns the commit number if the attempt committed.
    #[must_use]
    pub fn number(self) -> Option<u64> {
        match self {
            Self::Acked(number) | Self::FoundInWal(number) => Some(number),
            Self::ReadOnly | Self::Failed | Self::NotInWal => None,
        }
    }
}

impl History {
    /// Returns the attempts in program order.
    pub fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Attempt(attempt) => Some(attempt),
            _ => None,
        })
    }

    /// Returns the time and number of each acknowledged commit.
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

    /// Returns the time at which attempt `number` was acknowledged, if it was.
    #[must_use]
    pub fn acked_at(&self, number: u64) -> Option<u64> {
        self.entries_of(number).find_map(|entry| match entry {
            Entry::Done { at, .. } => Some(*at),
            _ => None,
        })
    }

    /// Returns the commit number with which `attempt` was acknowledged.
    #[must_use]
    pub fn acked_commit(&self, attempt: &Attempt) -> Option<u64> {
        self.reply(attempt.number).flatten()
    }

    /// Returns `None` without a reply, `Some(None)` for a read-only attempt, or the commit number.
    fn reply(&self, number: u64) -> Option<Option<u64>> {
        self.entries_of(number).find_map(|entry| match entry {
            Entry::Done { number, .. } => Some(*number),
            _ => None,
        })
    }

    /// Returns the entries of attempt `number`. Entries are sorted by attempt number.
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

    /// Returns each attempt with its outcome. `ids` maps the WAL's commit IDs to commit numbers.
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

    /// Returns whether the next attempt has a different commit ID. An attempt that sends no commit
    /// request leaves its ID to the next attempt.
    #[must_use]
    pub fn has_unique_id(&self, attempt: &Attempt) -> bool {
        let next = self
            .attempts()
            .find(|other| other.number == attempt.number + 1);
        next.is_none_or(|next| commit_id(next) != commit_id(attempt))
    }
}

/// Readers for all history files.
#[derive(Debug, Default)]
pub(super) struct HistoryFiles(BTreeMap<PathBuf, HistoryReader>);

impl HistoryFiles {
    /// Returns the new entries of every history in `directory`.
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

/// Reads all WAL records in `heap`, which must be a copy of a heap directory because this modifies
/// it. The manifests are deleted, so that replay ignores checkpoints and starts at the first
/// record.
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
