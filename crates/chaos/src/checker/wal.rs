//! The page server's log as it grows: what it had it still has, its numbers are dense, no id is in
//! it twice, and nothing is in it that nobody asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use plurix_sim::oracle::numbering::Numbering;
use plurix_sim::oracle::{CommitPoint, Model, Violation};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CommitId, PageNumber, WriteSet};

use super::demand;
use super::evidence::InitialState;

/// What has been judged of the log.
#[derive(Debug)]
pub(super) struct WalChecker {
    initial: InitialState,
    /// The records that were judged.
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

    /// The records that are new; the others must be those that were there.
    pub(super) fn check_prefix<'a>(
        &self,
        records: &'a [Record],
    ) -> Result<&'a [Record], Violation> {
        let known = self.checked.len();
        let mismatch = (0..known).find(|index| records.get(*index) != self.checked.get(*index));
        demand!(
            mismatch.is_none(),
            "durability",
            "record {mismatch:?} of the log is not what it was"
        );
        Ok(&records[known..])
    }

    /// The commits of `new_records`, by id.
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

    /// Judges the next record; `asked` are the ids under which workers asked. Returns how many
    /// terms it began.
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
                // The station's own transactions are in no history; their bytes are the library's.
                numbering.on_commit_requested(*id, writes)?;
                let is_expected =
                    record.stamp.number.0 <= self.initial.last_commit || requested.contains(id);
                let touched = (!is_expected)
                    .then(|| self.workload_overlap(writes))
                    .flatten();
                demand!(
                    touched.is_none(),
                    "numbering",
                    "{id} changes {touched:x?} at {}, but no worker asked for it",
                    record.stamp.number
                );
                self.pages.extend(writes.sections().map(|s| s.page()));
            }
            Body::TeamCheckpointChunk { team, .. } | Body::TeamCheckpoint { team, .. } => demand!(
                false,
                "numbering",
                "{team} has a recovery line, but no worker asked for one"
            ),
            Body::RetainedCommit { id, .. } => demand!(
                false,
                "numbering",
                "the bytes of {id} stayed with its station, though the page server is to have them"
            ),
            Body::Generation => demand!(
                false,
                "durability",
                "{} begins although only processes died",
                record.stamp.generation
            ),
            Body::Joined(_) | Body::Left(_) | Body::CleanShutdown | Body::Servers(_) => {}
        }
        numbering.on_append(model, record)?;
        self.checked.push(record.clone());
        Ok(terms)
    }

    /// Bytes of the workers' own that `writes` changes.
    fn workload_overlap(&self, writes: &WriteSet) -> Option<Range<u64>> {
        let owned = &self.initial.workload_ranges;
        written_ranges(writes).find(|range| {
            let overlaps = |own: &Range<u64>| own.start < range.end && range.start < own.end;
            owned.iter().any(overlaps)
        })
    }

    /// Adds to what an attempt wrote what the library wrote for it, outside the workers' own, which
    /// nobody wrote down.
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

/// The bytes that a write set changes.
fn written_ranges(writes: &WriteSet) -> impl Iterator<Item = Range<u64>> {
    writes.sections().flat_map(|section| {
        section.extents().map(move |extent| {
            let start = section.page().offset() + u64::from(extent.offset);
            start..start + extent.bytes.len() as u64
        })
    })
}
