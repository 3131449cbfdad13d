//! The checker's input: the workers' histories and the page server's WAL.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Result;
use plurix_store::{Options, RealDisk, Store, boot_id};
use plurix_wire::wal_record::Record;
use plurix_wire::{ClusterId, CommitId};
use serde::{Deserialize, Serialize};

use super::commit_id;
use crate::history::{Attempt, Entry};
use crate::tables::{Tables, byte_range};

/// Heap size of every run. The WAL does not record it.
pub(crate) const HEAP_BYTES: u64 = 1 << 30;

/// State of the heap before the workers start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InitialState {
    /// Number of the last commit before the workers start.
    pub(crate) last_commit: u64,
    /// Heap byte range of the append-only lists.
    pub(crate) lists: Range<u64>,
    /// Heap byte ranges that only the workload's transactions modify.
    pub(crate) workload_ranges: Vec<Range<u64>>,
    /// Heap byte range of the task handles, which are indexed by task number.
    pub(crate) results: Range<u64>,
}

impl InitialState {
    /// Describes a heap in which `tables` exist as of `last_commit`.
    pub(crate) fn new(last_commit: u64, tables: &Tables) -> Self {
        Self {
            last_commit,
            lists: byte_range(tables.lists),
            workload_ranges: tables.workload_ranges(),
            results: byte_range(tables.results),
        }
    }
}

/// The data recorded by a run, or by one round of it.
#[derive(Debug)]
pub(crate) struct Evidence {
    /// The new entries of each history.
    pub(crate) histories: Vec<History>,
    /// All records of the WAL.
    pub(crate) records: Vec<Record>,
}

/// Consecutive entries from the history of one worker process.
#[derive(Debug)]
pub(crate) struct History {
    /// Path of the history file.
    pub(crate) path: PathBuf,
    /// The entries, in file order.
    pub(crate) entries: Vec<Entry>,
}

/// The outcome of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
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
    pub(crate) fn number(self) -> Option<u64> {
        match self {
            Self::Acked(number) | Self::FoundInWal(number) => Some(number),
            Self::ReadOnly | Self::Failed | Self::NotInWal => None,
        }
    }
}

impl History {
    /// Returns the attempts in program order.
    pub(crate) fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Attempt(attempt) => Some(attempt),
            _ => None,
        })
    }

    /// Returns the attempts in program order, each with whether its transaction was then retried.
    pub(crate) fn attempts_with_retries(&self) -> impl Iterator<Item = (&Attempt, bool)> {
        let next = self.attempts().skip(1).map(|it| Some(it.transaction));
        let pairs = self.attempts().zip(next.chain([None]));
        pairs.map(|(attempt, next)| (attempt, next == Some(attempt.transaction)))
    }

    /// Returns the time and number of each acknowledged commit.
    pub(crate) fn acks(&self) -> impl Iterator<Item = (u64, u64)> {
        let replies = self.entries.iter().filter_map(Entry::reply);
        replies.filter_map(|(at, number)| Some((at, number?)))
    }

    /// Returns the commit number with which `attempt` was acknowledged.
    pub(crate) fn acked_commit(&self, attempt: &Attempt) -> Option<u64> {
        self.reply(attempt)?.1
    }

    /// Returns the [reply](Entry::reply) to `attempt`, if the worker received one.
    pub(crate) fn reply(&self, attempt: &Attempt) -> Option<(u64, Option<u64>)> {
        // Entries are sorted by attempt number.
        let (entries, number) = (&self.entries, attempt.number);
        let rest = entries[entries.partition_point(|it| it.attempt() < number)..].iter();
        let mut own = rest.take_while(|it| it.attempt() == number);
        own.find_map(Entry::reply)
    }

    /// Returns each attempt with its outcome. `ids` maps the WAL's commit IDs to commit numbers.
    pub(crate) fn outcomes<'a>(
        &'a self,
        ids: &BTreeMap<CommitId, u64>,
    ) -> impl Iterator<Item = (&'a Attempt, Outcome)> {
        self.attempts_with_retries().map(|(attempt, is_retried)| {
            let outcome = match self.reply(attempt) {
                Some((_, Some(number))) => Outcome::Acked(number),
                Some((_, None)) => Outcome::ReadOnly,
                None if is_retried || !attempt.completed => Outcome::Failed,
                None if !attempt.writes() => Outcome::ReadOnly,
                None => match ids.get(&commit_id(attempt)) {
                    Some(number) => Outcome::FoundInWal(*number),
                    None => Outcome::NotInWal,
                },
            };
            (attempt, outcome)
        })
    }

    /// Returns whether the next attempt has a different commit ID. An attempt that sends no commit
    /// request leaves its ID to the next attempt.
    pub(crate) fn has_unique_id(&self, attempt: &Attempt) -> bool {
        let next = self.attempts().find(|it| it.number == attempt.number + 1);
        next.is_none_or(|next| commit_id(next) != commit_id(attempt))
    }
}

impl Evidence {
    /// Returns the time and number of each acknowledged commit in all histories.
    pub(super) fn acks(&self) -> impl Iterator<Item = (u64, u64)> {
        self.histories.iter().flat_map(History::acks)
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
