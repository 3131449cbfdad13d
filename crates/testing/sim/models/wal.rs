//! The page server's write-ahead log (WAL), which is also the ground truth for the invariants: the
//! heap at a commit is defined by the records up to that commit.

use plurix_wire::message::Member;
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{
    CommitId, CommitNumber, Incarnation, PAGE_BYTES, PageBytes, PageNumber, Term, WriteSet,
};

use crate::memory::Cell;

/// All WAL records, of which a prefix is on disk.
#[derive(Debug, Clone, Hash, Default)]
pub(crate) struct Wal {
    pub(crate) records: Vec<Record>,
    /// Number of records that survive a power failure.
    pub(crate) synced: usize,
    /// The current term. It is persisted before the leader sends any message.
    pub(crate) term: Term,
}

impl Wal {
    fn commits(&self) -> impl Iterator<Item = (CommitNumber, CommitId, &WriteSet)> {
        self.records.iter().filter_map(|record| match &record.body {
            Body::Commit { id, writes, .. } => Some((record.stamp.number, *id, writes)),
            _ => None,
        })
    }

    /// Returns the number of the latest commit.
    pub(crate) fn number(&self) -> CommitNumber {
        number_of(&self.records)
    }

    /// Returns the number of the latest commit that survives a power failure.
    pub(crate) fn synced_number(&self) -> CommitNumber {
        number_of(&self.records[..self.synced])
    }

    pub(crate) fn number_of(&self, id: CommitId) -> Option<CommitNumber> {
        self.commits()
            .find_map(|(number, logged_id, _)| (logged_id == id).then_some(number))
    }

    /// Returns the number of the latest commit of `incarnation`.
    pub(crate) fn last_commit_of(&self, incarnation: Incarnation) -> Option<CommitNumber> {
        let commits = self.commits();
        let own = commits.filter(|(_, id, _)| id.incarnation == incarnation);
        own.map(|(number, ..)| number).last()
    }

    /// Returns the members as of the last record.
    pub(crate) fn members(&self) -> Vec<Member> {
        let mut members: Vec<Member> = Vec::new();
        for record in &self.records {
            match record.body {
                Body::Joined(member) => members.push(member),
                Body::Left(left) => members.retain(|member| member.incarnation != left),
                _ => {}
            }
        }
        members
    }

    /// Returns the value of `cell` at commit `at`.
    pub(crate) fn value(&self, cell: Cell, at: CommitNumber) -> u64 {
        let bytes = &self.page(cell.page, at)[cell.offset()..][..8];
        u64::from_le_bytes(bytes.try_into().expect("eight bytes"))
    }

    /// Returns whether every cell in `reads` had the given value at commit `at`.
    pub(crate) fn explains(&self, reads: &[(Cell, u64)], at: CommitNumber) -> bool {
        let mut reads = reads.iter();
        reads.all(|&(cell, value)| self.value(cell, at) == value)
    }

    /// Returns the contents of `page` at commit `at`.
    pub(crate) fn page(&self, page: PageNumber, at: CommitNumber) -> PageBytes {
        let mut bytes = [0; PAGE_BYTES];
        for (_, _, writes) in self.commits().take_while(|(number, ..)| *number <= at) {
            for section in writes.sections().filter(|section| section.page() == page) {
                section.apply(&mut bytes);
            }
        }
        bytes
    }
}

fn number_of(records: &[Record]) -> CommitNumber {
    records.last().map_or(CommitNumber(0), |it| it.stamp.number)
}
