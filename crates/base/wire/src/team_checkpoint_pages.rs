//! Storage of a team checkpoint's published pages in the WAL. All other pages are only in
//! [shards](crate::message::shards).
//!
//! The pages may not fit in one record, so they are logged in chunks. The chunks take effect only
//! when the final `TeamCheckpoint` record confirms that all of them are present.
//!
//! ```text
//!   chunk 0 ─ chunk 1 ─ (other commits) ─ chunk 2 ─ TeamCheckpoint of 3 chunks    applied
//!   chunk 0 ─ chunk 1 ─ crash or station failure ─ …                              discarded
//! ```
//!
//! Only one team checkpoint is written at a time. Each write set section holds a full page without
//! its trailing zeros.

use crate::ids::{PAGE_BYTES, PageBytes, PageNumber, TeamId};
use crate::write_set::{WriteSet, WriteSetBuilder};

/// Encodes `pages`, which must be in ascending order, as one chunk.
pub fn encode<'a>(pages: impl IntoIterator<Item = (PageNumber, &'a PageBytes)>) -> WriteSet {
    let mut writes = WriteSetBuilder::new();
    for (page, bytes) in pages {
        let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        writes.push(page, 0, &bytes[..=last]);
    }
    writes.finish()
}

/// The chunks of an incomplete team checkpoint that a WAL reader has collected so far.
#[derive(Debug, Clone, Default, Hash)]
pub struct StagedTeamCheckpoint {
    team: TeamId,
    chunks: Vec<WriteSet>,
}

impl StagedTeamCheckpoint {
    /// Adds the next chunk. The first chunk of a checkpoint discards any previously staged
    /// checkpoint, which must have been aborted.
    pub fn add(&mut self, team: TeamId, chunk: u32, writes: &WriteSet) {
        if chunk == 0 || team != self.team || chunk as usize != self.chunks.len() {
            *self = Self::default();
        }
        if chunk as usize == self.chunks.len() {
            self.team = team;
            self.chunks.push(writes.clone());
        }
    }

    /// Returns `true` if chunks of an incomplete checkpoint are staged.
    #[must_use]
    pub fn is_in_progress(&self) -> bool {
        !self.chunks.is_empty()
    }

    /// Clears the staged chunks and returns their pages. Returns `None` unless exactly `chunks`
    /// chunks of `team` were staged. A checkpoint with zero chunks is always complete.
    pub fn take(&mut self, team: TeamId, chunks: u32) -> Option<TeamCheckpointPages> {
        let staged = std::mem::take(self);
        if chunks == 0 {
            // This checkpoint has no chunks, so drop any staged ones, which belong to another.
            return Some(TeamCheckpointPages(Vec::new()));
        }
        let is_complete = staged.team == team && staged.chunks.len() == chunks as usize;
        is_complete.then_some(TeamCheckpointPages(staged.chunks))
    }
}

/// The published pages of a complete team checkpoint.
#[derive(Debug)]
pub struct TeamCheckpointPages(Vec<WriteSet>);

impl TeamCheckpointPages {
    /// Iterates over the pages with their full contents.
    pub fn iter(&self) -> impl Iterator<Item = (PageNumber, PageBytes)> + '_ {
        let sections = self.0.iter().flat_map(WriteSet::sections);
        sections.map(|section| {
            let mut bytes = [0; PAGE_BYTES];
            section.apply(&mut bytes);
            (section.page(), bytes)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEAM: TeamId = TeamId(3);

    fn chunk(page: u32, value: u8) -> WriteSet {
        let mut bytes = [0; PAGE_BYTES];
        bytes[70] = value;
        encode([
            (PageNumber(page), &bytes),
            (PageNumber(page + 1), &[0; PAGE_BYTES]),
        ])
    }

    fn pages(staged: &mut StagedTeamCheckpoint, chunks: u32) -> Option<Vec<(u32, u8)>> {
        let pages = staged.take(TEAM, chunks)?;
        let values = pages.iter().map(|(page, bytes)| (page.0, bytes[70]));
        Some(values.collect())
    }

    #[test]
    fn checkpoint_is_taken_only_when_complete() {
        let mut staged = StagedTeamCheckpoint::default();
        staged.add(TEAM, 0, &chunk(1, 7));
        // A new first chunk replaces the aborted checkpoint.
        staged.add(TEAM, 0, &chunk(1, 8));
        staged.add(TEAM, 1, &chunk(5, 9));
        let expected = vec![(1, 8), (2, 0), (5, 9), (6, 0)];
        assert_eq!(pages(&mut staged.clone(), 2), Some(expected));
        assert_eq!(pages(&mut staged.clone(), 3), None);
        assert_eq!(staged.take(TeamId(4), 2).map(drop), None, "wrong team");
        assert_eq!(pages(&mut staged, 2), None, "already taken");
        staged.add(TEAM, 1, &chunk(5, 9));
        assert_eq!(pages(&mut staged, 1), None, "the first chunk is missing");
        assert_eq!(pages(&mut staged, 0), Some(Vec::new()));
    }
}
