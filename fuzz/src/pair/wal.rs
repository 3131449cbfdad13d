//! A model of the WAL across leader crashes, and of the heap at every commit of every generation.

use std::collections::BTreeMap;

use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{
    CommitId, CommitNumber, Durability, Generation, PAGE_BYTES, PageNumber, Term, WriteSet,
};

/// All commits visible in one generation, including those inherited from earlier generations.
type Commits = Vec<(CommitId, WriteSet)>;

#[derive(Debug, Default)]
pub(super) struct Log {
    records: Vec<Record>,
    /// Number of records that are on disk.
    synced: usize,
    term: Term,
    pub(super) generation: Generation,
    /// The commits in `records`.
    commits: Commits,
    /// The history that the stations of each generation have seen, including commits that the WAL
    /// has since lost.
    generations: BTreeMap<Generation, Commits>,
}

impl Log {
    pub(super) fn records(&self) -> &[Record] {
        &self.records
    }

    pub(super) fn newest(&self) -> u64 {
        self.commits.len() as u64
    }

    pub(super) fn commits(&self, generation: Generation) -> &[(CommitId, WriteSet)] {
        self.generations.get(&generation).map_or(&[], Vec::as_slice)
    }

    pub(super) fn append(&mut self, record: Record) {
        let stamp = record.stamp;
        assert!(stamp.term >= self.term && stamp.generation >= self.generation);
        self.term = stamp.term;
        match &record.body {
            Body::Commit { id, writes, .. } => {
                assert_eq!(stamp.generation, self.generation);
                let is_duplicate = self.commits.iter().any(|(other, _)| other == id);
                assert!(!is_duplicate, "the id committed twice");
                self.commits.push((*id, writes.clone()));
                let commits = self.generations.entry(self.generation).or_default();
                commits.push((*id, writes.clone()));
            }
            Body::Generation => {
                self.generation = stamp.generation;
                self.generations
                    .insert(stamp.generation, self.commits.clone());
            }
            _ => {}
        }
        assert_eq!(stamp.number.0, self.newest(), "gap in commit numbers");
        self.records.push(record);
    }

    pub(super) fn next_term(&mut self) -> Term {
        self.term = self.term.next();
        self.term
    }

    /// Returns a generation that has never been used.
    pub(super) fn next_generation(&self) -> Generation {
        let newest = self.generations.last_key_value();
        newest.map_or(self.generation, |(newest, _)| *newest).next()
    }

    /// Marks all records as synced, and returns the latest commit.
    pub(super) fn sync(&mut self) -> CommitNumber {
        self.synced = self.records.len();
        CommitNumber(self.newest())
    }

    /// Simulates a power failure. `retained` selects the number of surviving records.
    ///
    /// In memory mode, any record may be lost, so a new generation must follow. In durable mode,
    /// only unsynced records can be lost, and no station has seen those.
    pub(super) fn lose_power(&mut self, retained: u8, durability: Durability) {
        let minimum = match durability {
            Durability::Memory => 0,
            Durability::Durable => self.synced,
        };
        let unsynced = self.records.len() - minimum;
        self.records
            .truncate(minimum + usize::from(retained) % (unsynced + 1));
        let is_commit = |record: &&Record| matches!(record.body, Body::Commit { .. });
        self.commits
            .truncate(self.records.iter().filter(is_commit).count());
        let last = self.records.last();
        self.generation = last.map_or(Generation(0), |record| record.stamp.generation);
        if durability == Durability::Durable {
            self.generations
                .insert(self.generation, self.commits.clone());
        }
    }

    /// Returns `length` bytes at heap offset `offset`, as of commit `number` of `generation`.
    pub(super) fn bytes(
        &self,
        generation: Generation,
        number: CommitNumber,
        offset: u64,
        length: usize,
    ) -> Vec<u8> {
        let page = PageNumber::containing(offset);
        let at = offset as usize % PAGE_BYTES;
        let mut contents = [0; PAGE_BYTES];
        for (_, writes) in &self.commits(generation)[..number.0 as usize] {
            for section in writes.sections().filter(|section| section.page() == page) {
                section.apply(&mut contents);
            }
        }
        contents[at..at + length].to_vec()
    }
}
