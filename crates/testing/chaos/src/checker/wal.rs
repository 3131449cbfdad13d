//! Checks the page server's WAL: it is append-only, commit numbers have no gaps, commit IDs are
//! unique, and every commit was requested.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use plurix_sim::fail;
use plurix_sim::oracle::numbering::Numbering;
use plurix_sim::oracle::{Model, Violation};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CommitId, PageNumber, WriteSet};

use super::evidence::InitialState;

/// State of the incremental WAL check.
#[derive(Debug, Default)]
pub(super) struct WalChecker {
    pub(super) initial: InitialState,
    /// The records checked so far.
    checked: Vec<Record>,
    /// The pages that commits have changed.
    pub(super) pages: BTreeSet<PageNumber>,
}

impl WalChecker {
    /// Checks that `wal` starts with the records checked so far, and returns the remainder.
    pub(super) fn check_prefix<'a>(&self, wal: &'a [Record]) -> Result<&'a [Record], Violation> {
        let known = self.checked.len();
        if let Some(index) = (0..known).find(|index| wal.get(*index) != self.checked.get(*index)) {
            fail!(in "durability", "WAL record {index} has changed or is lost");
        }
        Ok(&wal[known..])
    }

    /// Checks the next record against the commit IDs that workers `requested`.
    pub(super) fn append(
        &mut self,
        model: &Model,
        numbering: &mut Numbering,
        record: &Record,
        requested: &BTreeSet<CommitId>,
    ) -> Result<(), Violation> {
        let stamp = &record.stamp;
        match &record.body {
            Body::Term => numbering.on_term_begin(stamp.term)?,
            Body::Commit { id, writes, .. } => {
                numbering.on_commit_requested(*id, writes)?;
                // A commit that is in no history must be an internal transaction of the library,
                // and those never write the workload's data.
                if stamp.number.0 > self.initial.last_commit
                    && !requested.contains(id)
                    && let Some(range) = self.workload_overlap(writes)
                {
                    fail!(in "numbering", "{id} modifies {range:x?}, but no worker requested it");
                }
                self.pages.extend(writes.sections().map(|s| s.page()));
            }
            Body::TeamCheckpointChunk { .. }
            | Body::TeamCheckpoint { .. }
            | Body::RetainedCommit { .. } => {
                fail!(in "numbering", "the workload cannot have caused the record at {stamp:?}")
            }
            Body::Generation => fail!(in "durability", "a rollback, but only processes failed"),
            Body::Joined(_) | Body::Left(_) | Body::CleanShutdown | Body::Servers(_) => {}
        }
        numbering.on_append(model, record)?;
        self.checked.push(record.clone());
        Ok(())
    }

    /// Returns the first range in `writes` that overlaps the workload's data.
    fn workload_overlap(&self, writes: &WriteSet) -> Option<Range<u64>> {
        let owned = &self.initial.workload_ranges;
        let mut ranges = extents(writes).map(|(start, bytes)| start..start + bytes.len() as u64);
        ranges.find(|range| {
            let overlaps = |own: &Range<u64>| own.start < range.end && range.start < own.end;
            owned.iter().any(overlaps)
        })
    }

    /// Adds to `recorded` the bytes of `writes` that are outside the workload's data. The library
    /// writes those bytes, so the history does not record them.
    pub(super) fn add_unrecorded(&self, writes: &WriteSet, recorded: &mut BTreeMap<u64, u8>) {
        let owned = &self.initial.workload_ranges;
        for (at, byte) in extents(writes).flat_map(|(start, bytes)| (start..).zip(bytes)) {
            if !owned.iter().any(|range| range.contains(&at)) {
                recorded.entry(at).or_insert(*byte);
            }
        }
    }
}

/// Maps the commit IDs in `records` to their commit numbers.
pub(super) fn commit_numbers(records: &[Record]) -> BTreeMap<CommitId, u64> {
    let commits = records.iter().filter_map(|record| match record.body {
        Body::Commit { id, .. } => Some((id, record.stamp.number.0)),
        _ => None,
    });
    commits.collect()
}

/// Returns the heap offset and the bytes of each contiguous write in `writes`.
pub(super) fn extents(writes: &WriteSet) -> impl Iterator<Item = (u64, &[u8])> {
    writes.sections().flat_map(|section| {
        let page = section.page().offset();
        let extents = section.extents();
        extents.map(move |extent| (page + u64::from(extent.offset), extent.bytes))
    })
}
