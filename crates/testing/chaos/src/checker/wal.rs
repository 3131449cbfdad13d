//! Checks the page server's WAL: it is append-only, commit numbers have no gaps, commit IDs are
//! unique, and every commit was requested.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use plurix_sim::oracle::numbering::Numbering;
use plurix_sim::oracle::{CommitPoint, Model, Violation};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CommitId, PageNumber, WriteSet};

use super::evidence::InitialState;
use super::require;

/// State of the incremental WAL check.
#[derive(Debug)]
pub(super) struct WalChecker {
    initial: InitialState,
    /// The records checked so far.
    checked: Vec<Record>,
    pages: BTreeSet<PageNumber>,
}

impl WalChecker {
    pub(super) fn new(initial: InitialState) -> Self {
        Self {
            initial,
            checked: Vec::new(),
            pages: BTreeSet::new(),
        }
    }

    /// Checks that `records` starts with the records checked so far, and returns the remainder.
    pub(super) fn check_prefix<'a>(
        &self,
        records: &'a [Record],
    ) -> Result<&'a [Record], Violation> {
        let known = self.checked.len();
        let mismatch = (0..known).find(|index| records.get(*index) != self.checked.get(*index));
        require!(
            mismatch.is_none(),
            "durability",
            "WAL record {mismatch:?} has changed since the last check"
        );
        Ok(&records[known..])
    }

    /// Maps the commit IDs in `new_records` to their commit numbers.
    pub(super) fn index(&self, new_records: &[Record]) -> BTreeMap<CommitId, u64> {
        let commits = new_records.iter().filter_map(|record| match record.body {
            Body::Commit { id, .. } => Some((id, record.stamp.number.0)),
            _ => None,
        });
        commits.collect()
    }

    /// Pages that commits have changed.
    pub(super) fn pages(&self) -> &BTreeSet<PageNumber> {
        &self.pages
    }

    /// Checks the next record against the commit IDs that workers `requested`. Returns 1 if the
    /// record starts a term, and 0 otherwise.
    pub(super) fn append(
        &mut self,
        model: &Model,
        numbering: &mut Numbering,
        record: &Record,
        requested: &BTreeSet<CommitId>,
    ) -> Result<u64, Violation> {
        let mut terms = 0;
        match &record.body {
            Body::Term => {
                numbering.on_term_begin(record.stamp.term)?;
                terms = 1;
            }
            Body::Commit { id, writes, .. } => {
                // The library's internal transactions are in no history, and must not write
                // workload data.
                numbering.on_commit_requested(*id, writes)?;
                let is_expected =
                    record.stamp.number.0 <= self.initial.last_commit || requested.contains(id);
                let touched = (!is_expected)
                    .then(|| self.workload_overlap(writes))
                    .flatten();
                require!(
                    touched.is_none(),
                    "numbering",
                    "{id} modifies {touched:x?} at {}, but no worker requested it",
                    record.stamp.number
                );
                self.pages.extend(writes.sections().map(|s| s.page()));
            }
            Body::TeamCheckpointChunk { team, .. } | Body::TeamCheckpoint { team, .. } => require!(
                false,
                "numbering",
                "the WAL contains a checkpoint of {team}, but no worker requested one"
            ),
            Body::RetainedCommit { id, .. } => require!(
                false,
                "numbering",
                "the station retained the writes of {id}, but invalidate mode is off"
            ),
            Body::Generation => require!(
                false,
                "durability",
                "{} started with a rollback, although only processes failed",
                record.stamp.generation
            ),
            Body::Joined(_) | Body::Left(_) | Body::CleanShutdown | Body::Servers(_) => {}
        }
        numbering.on_append(model, record)?;
        self.checked.push(record.clone());
        Ok(terms)
    }

    /// Returns the first range in `writes` that overlaps the workload's data.
    fn workload_overlap(&self, writes: &WriteSet) -> Option<Range<u64>> {
        let owned = &self.initial.workload_ranges;
        written_ranges(writes).find(|range| {
            let overlaps = |own: &Range<u64>| own.start < range.end && range.start < own.end;
            owned.iter().any(overlaps)
        })
    }

    /// Adds to `own` the bytes that commit `at` wrote outside the workload's data. The library
    /// writes those bytes, so the history does not record them.
    pub(super) fn add_unrecorded_writes(
        &self,
        model: &Model,
        at: CommitPoint,
        own: &mut BTreeMap<u64, u8>,
    ) {
        let Some(commit) = model.commit(at) else {
            return;
        };
        for section in commit.writes.sections() {
            for extent in section.extents() {
                let start = section.page().offset() + u64::from(extent.offset);
                for (at, byte) in (start..).zip(extent.bytes) {
                    if !self
                        .initial
                        .workload_ranges
                        .iter()
                        .any(|range| range.contains(&at))
                    {
                        own.entry(at).or_insert(*byte);
                    }
                }
            }
        }
    }
}

/// Returns the heap byte ranges that `writes` modifies.
fn written_ranges(writes: &WriteSet) -> impl Iterator<Item = Range<u64>> {
    writes.sections().flat_map(|section| {
        section.extents().map(move |extent| {
            let start = section.page().offset() + u64::from(extent.offset);
            start..start + extent.bytes.len() as u64
        })
    })
}
