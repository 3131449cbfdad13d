//! The reference model: a multi-version heap built from the log. The oracles compare the reads of
//! programs against it. Each rollback starts a new generation, which branches the timeline.
//!
//! ```text
//!   generation 0   c1 c2 c3 c4 c5       a station in generation 0 still sees c4 and c5
//!   generation 1            c4' c5'     rolled back to c3, so c4 and c5 are not visible
//!   generation 2                  c6"   rolled back to c5 of generation 0; sees nothing of 1
//! ```

use std::collections::BTreeMap;

use plurix_wire::team_checkpoint_pages::{StagedTeamCheckpoint, TeamCheckpointPages};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{
    CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, CacheLineNumber, CommitId, CommitNumber,
    CommitSequence, Generation, Incarnation, PageBytes, PageNumber, WriteSet, WriteSetBuilder,
};

/// A commit number on the timeline of a generation. Ordered by generation, then by number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct CommitPoint {
    /// The generation whose timeline the number refers to.
    pub generation: Generation,
    /// The commit number, or zero before the first commit.
    pub number: CommitNumber,
}

impl CommitPoint {
    /// Creates the point of commit `number` on the timeline of `generation`.
    #[must_use]
    pub const fn new(generation: Generation, number: CommitNumber) -> Self {
        Self { generation, number }
    }

    pub(super) fn previous(self) -> Self {
        Self::new(
            self.generation,
            CommitNumber(self.number.0.saturating_sub(1)),
        )
    }
}

impl std::fmt::Display for CommitPoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.generation, self.number)
    }
}

type CacheLine = [u8; CACHE_LINE_BYTES];

/// A version of a cache line: the commit that wrote it, and its contents.
type Version = (CommitPoint, CacheLine);

/// For each generation, its ancestors and the last commit of each that it sees.
type Ancestry = BTreeMap<Generation, BTreeMap<Generation, CommitNumber>>;

/// A commit in the log.
#[derive(Debug)]
pub struct LoggedCommit {
    /// The ID under which the station requested the commit.
    pub id: CommitId,
    /// The bytes that the commit changed.
    pub writes: WriteSet,
}

/// A reference model of the heap that holds every version of every cache line.
#[derive(Debug, Default)]
pub struct Model {
    /// All commits, including those that a rollback abandoned.
    commits: BTreeMap<CommitPoint, LoggedCommit>,
    cache_lines: BTreeMap<CacheLineNumber, Vec<Version>>,
    /// The commit IDs on the current timeline.
    ids: BTreeMap<CommitId, CommitNumber>,
    ancestry: Ancestry,
    newest: CommitPoint,
    /// Pages of an incomplete team checkpoint.
    staged: StagedTeamCheckpoint,
}

impl Model {
    /// Returns the latest commit in the log.
    #[must_use]
    pub fn newest(&self) -> CommitPoint {
        self.newest
    }

    /// Returns the commit number of `id`, if it is on the current timeline.
    #[must_use]
    pub fn number_of(&self, id: CommitId) -> Option<CommitNumber> {
        self.ids.get(&id).copied()
    }

    /// Returns the IDs and numbers of the commits on the current timeline.
    pub(crate) fn ids(&self) -> &BTreeMap<CommitId, CommitNumber> {
        &self.ids
    }

    /// Returns the commit with the number `at.number` on the timeline of `at.generation`.
    #[must_use]
    pub fn commit(&self, at: CommitPoint) -> Option<&LoggedCommit> {
        let ancestors = self.ancestry.get(&at.generation);
        let ancestors = ancestors.into_iter().flat_map(BTreeMap::keys);
        let generations = ancestors.chain([&at.generation]).rev();
        generations
            .map(|generation| CommitPoint::new(*generation, at.number))
            .filter(|written| self.sees(at.generation, *written))
            .find_map(|written| self.commits.get(&written))
    }

    /// Returns whether the commit `written` is on the timeline of `generation`.
    pub(crate) fn sees(&self, generation: Generation, written: CommitPoint) -> bool {
        sees(&self.ancestry, generation, written)
    }

    /// Applies the next log record. Use [`check_order`](super::numbering::check_order) to validate
    /// it first.
    pub fn replay(&mut self, record: &Record) {
        let at = CommitPoint::new(record.stamp.generation, record.stamp.number);
        match &record.body {
            Body::Commit { id, writes, .. } => self.append(at, *id, writes.clone()),
            Body::TeamCheckpointChunk {
                team,
                chunk,
                writes,
            } => self.staged.add(*team, *chunk, writes),
            Body::TeamCheckpoint { team, chunks, .. } => {
                let pages = self.staged.take(*team, *chunks);
                // Pages are only sorted within each station's shard.
                let pages: BTreeMap<_, _> =
                    pages.iter().flat_map(TeamCheckpointPages::iter).collect();
                let mut writes = WriteSetBuilder::new();
                for (page, bytes) in pages {
                    writes.push(page, 0, &bytes);
                }
                // No station requested this commit, so make up an ID from its unique number.
                let id = CommitId::new(Incarnation(0), CommitSequence(at.number.0));
                self.append(at, id, writes.finish());
            }
            Body::Generation if at.generation > self.newest.generation => {
                self.begin_generation(at.generation, at.number);
            }
            _ => {}
        }
    }

    /// Adds a commit to the model.
    pub fn append(&mut self, at: CommitPoint, id: CommitId, writes: WriteSet) {
        for section in writes.sections() {
            for line in section.cache_lines().indices() {
                let number = CacheLineNumber::new(section.page(), line as u32);
                let versions = self.cache_lines.entry(number).or_default();
                let mut before = versions.iter().rev();
                let before =
                    before.find(|(written, _)| sees(&self.ancestry, at.generation, *written));
                let mut bytes = before.map_or([0; CACHE_LINE_BYTES], |(_, bytes)| *bytes);
                let start = line * CACHE_LINE_BYTES;
                for extent in section.extents() {
                    let at = usize::from(extent.offset);
                    let from = at.max(start);
                    let to = (at + extent.bytes.len()).min(start + CACHE_LINE_BYTES);
                    if from < to {
                        bytes[from - start..to - start]
                            .copy_from_slice(&extent.bytes[from - at..to - at]);
                    }
                }
                versions.push((at, bytes));
            }
        }
        self.ids.insert(id, at.number);
        self.commits.insert(at, LoggedCommit { id, writes });
        self.newest = at;
    }

    /// Starts `generation` at `rollback_point`. Later commits stay visible only to older
    /// generations.
    pub fn begin_generation(&mut self, generation: Generation, rollback_point: CommitNumber) {
        self.roll_back(
            generation,
            CommitPoint::new(self.newest.generation, rollback_point),
        );
    }

    /// Starts `generation` at `rollback_point`, which may be on an abandoned timeline. Exactly the
    /// commits that were visible at that point are visible in the new generation.
    pub fn roll_back(&mut self, generation: Generation, rollback_point: CommitPoint) {
        let CommitPoint {
            generation: from,
            number,
        } = rollback_point;
        let mut ancestors = self.ancestry.get(&from).cloned().unwrap_or_default();
        for through in ancestors.values_mut() {
            *through = number.min(*through);
        }
        ancestors.insert(from, number);
        self.ancestry.insert(generation, ancestors);
        self.newest = CommitPoint::new(generation, number);
        let all = self.commits.iter();
        let seen = all.filter(|(at, _)| self.sees(generation, **at));
        self.ids = seen.map(|(at, logged)| (logged.id, at.number)).collect();
    }

    /// Removes the commits of `incarnation` from `first` on. No other station may have observed
    /// them.
    pub(crate) fn undo(&mut self, incarnation: Incarnation, first: CommitNumber) {
        self.remove(|number, id| number >= first && id.incarnation == incarnation);
    }

    /// Removes the commits of the current timeline that `is_lost` selects.
    fn remove(&mut self, is_lost: impl Fn(CommitNumber, CommitId) -> bool) {
        let (ancestry, current) = (&self.ancestry, self.newest.generation);
        let lost = self.commits.extract_if(.., |at, logged| {
            is_lost(at.number, logged.id) && sees(ancestry, current, *at)
        });
        for (written, logged) in lost {
            self.ids.remove(&logged.id);
            for section in logged.writes.sections() {
                for line in section.cache_lines().indices() {
                    let line = CacheLineNumber::new(section.page(), line as u32);
                    let versions = self.cache_lines.get_mut(&line).expect("it was written");
                    versions.retain(|(at, _)| *at != written);
                }
            }
        }
    }

    /// Removes the commits after `number` from the current timeline. No station may have observed
    /// them.
    pub(crate) fn truncate_after(&mut self, number: CommitNumber) {
        self.remove(|written, _| written > number);
        self.newest.number = self.newest.number.min(number);
    }

    /// Returns the last commit before `at` that wrote `line`, or zero if there is none.
    #[must_use]
    pub fn last_writer(&self, line: CacheLineNumber, at: CommitPoint) -> CommitNumber {
        let version = self.version(line, at.previous());
        version.map_or(CommitNumber(0), |(written, _)| written.number)
    }

    /// Returns the version of `line` that is visible at `at`. Versions are sorted by commit point,
    /// so the scan only skips versions that a rollback abandoned.
    fn version(&self, line: CacheLineNumber, at: CommitPoint) -> Option<&Version> {
        let versions = self.cache_lines.get(&line)?;
        let end = versions.partition_point(|(written, _)| *written <= at);
        let mut seen = versions[..end].iter().rev();
        seen.find(|(written, _)| written.number <= at.number && self.sees(at.generation, *written))
    }

    /// Returns the contents of `line` after commit `at`.
    pub(crate) fn cache_line(&self, line: CacheLineNumber, at: CommitPoint) -> CacheLine {
        let version = self.version(line, at);
        version.map_or([0; CACHE_LINE_BYTES], |(_, bytes)| *bytes)
    }

    /// Returns the byte at heap offset `offset` after commit `at`.
    #[must_use]
    pub fn byte(&self, offset: u64, at: CommitPoint) -> u8 {
        let line = self.cache_line(CacheLineNumber(offset / CACHE_LINE_BYTES as u64), at);
        line[(offset % CACHE_LINE_BYTES as u64) as usize]
    }

    /// Returns the contents of `page` after commit `at`.
    #[must_use]
    pub fn page(&self, page: PageNumber, at: CommitPoint) -> Box<PageBytes> {
        let mut bytes = Box::new([0; plurix_wire::PAGE_BYTES]);
        let first = CacheLineNumber::new(page, 0);
        let last = CacheLineNumber::new(page, CACHE_LINES_PER_PAGE as u32 - 1);
        for (line, _) in self.cache_lines.range(first..=last) {
            let start = line.index() * CACHE_LINE_BYTES;
            bytes[start..start + CACHE_LINE_BYTES].copy_from_slice(&self.cache_line(*line, at));
        }
        bytes
    }
}

fn sees(ancestry: &Ancestry, generation: Generation, written: CommitPoint) -> bool {
    if written.generation == generation {
        return true;
    }
    let ancestors = ancestry.get(&generation);
    let through = ancestors.and_then(|ancestors| ancestors.get(&written.generation));
    through.is_some_and(|through| written.number <= *through)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{at, id};
    use super::*;

    fn write(value: u8) -> WriteSet {
        WriteSet::single(PageNumber(0), 60, &[value; 8])
    }

    #[test]
    fn each_generation_sees_its_own_timeline() {
        let mut model = Model::default();
        (1..=3).for_each(|n| model.append(at(0, n), CommitId::default(), write(n as u8)));
        model.begin_generation(Generation(1), CommitNumber(2));
        model.append(at(1, 3), CommitId::default(), write(9));
        for (point, value) in [(at(0, 2), 2), (at(0, 3), 3), (at(1, 2), 2), (at(1, 3), 9)] {
            assert_eq!(model.byte(60, point), value, "{point}");
            assert_eq!(model.byte(67, point), value, "{point}");
        }
        let last_writer = |number| model.last_writer(CacheLineNumber(0), at(1, number)).0;
        assert_eq!([last_writer(4), last_writer(3)], [3, 2]);
    }

    #[test]
    fn can_roll_back_to_an_abandoned_timeline() {
        let mut model = Model::default();
        (1..=4).for_each(|n| model.append(at(0, n), id(n), write(n as u8)));
        model.roll_back(Generation(1), at(0, 2));
        model.append(at(1, 3), id(9), write(9));
        assert_eq!(model.number_of(id(3)), None);
        model.roll_back(Generation(3), at(0, 3));
        model.append(at(3, 4), id(4), write(8));
        let points = [at(0, 4), at(1, 2), at(1, 3), at(3, 3), at(3, 4)];
        assert_eq!(points.map(|point| model.byte(60, point)), [4, 2, 9, 3, 8]);
        let numbers = [3, 4, 9].map(|n| model.number_of(id(n)).map(|number| number.0));
        assert_eq!(numbers, [Some(3), Some(4), None]);
        model.truncate_after(CommitNumber(3));
        assert_eq!(model.byte(60, at(3, 3)), 3);
        assert_eq!(model.byte(60, at(1, 3)), 9);
    }

    #[test]
    fn undo_removes_only_that_incarnations_commits() {
        let mut model = Model::default();
        let by = |incarnation, n| CommitId::new(Incarnation(incarnation), CommitSequence(n));
        model.append(at(0, 1), by(1, 1), write(1));
        let other_page = WriteSet::single(PageNumber(1), 0, &[2; 8]);
        model.append(at(0, 2), by(2, 1), other_page);
        model.append(at(0, 3), by(1, 2), write(3));
        model.undo(Incarnation(1), CommitNumber(2));
        assert_eq!(model.byte(60, at(0, 3)), 1);
        assert_eq!(model.byte(4096, at(0, 3)), 2);
        assert_eq!(model.last_writer(CacheLineNumber(0), at(0, 9)).0, 1);
        assert_eq!(model.number_of(by(1, 2)), None);
    }

    #[test]
    fn truncated_commits_can_be_replaced() {
        let mut model = Model::default();
        (1..=3).for_each(|n| model.append(at(0, n), CommitId::default(), write(n as u8)));
        model.truncate_after(CommitNumber(1));
        model.append(at(0, 2), CommitId::default(), write(7));
        assert_eq!(model.byte(60, at(0, 2)), 7);
        assert_eq!(model.newest(), at(0, 2));
    }
}
