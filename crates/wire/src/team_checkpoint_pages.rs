//! Pages of a recovery line in the log. They are more than one record takes, so they come in pieces, which change
//! nothing until the record of the line itself says that all of them are there.
//!
//! ```text
//!   LinePages 0 ─ LinePages 1 ─ (commits of others) ─ LinePages 2 ─ RecoveryLine of 3 pieces
//!   LinePages 0 ─ LinePages 1 ─ a crash, or a station lost ─ …        forgotten
//! ```
//!
//! One line is written at a time. A section holds a whole page, but for the zeros at its end.

use crate::ids::{PAGE_BYTES, PageBytes, PageNumber, TeamId};
use crate::write_set::{WriteSet, WriteSetBuilder};

/// The pages as they are written into the log; they ascend.
pub fn encode<'a>(pages: impl IntoIterator<Item = (PageNumber, &'a PageBytes)>) -> WriteSet {
    let mut writes = WriteSetBuilder::new();
    for (page, bytes) in pages {
        let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        writes.push(page, 0, &bytes[..=last]);
    }
    writes.finish()
}

/// What a reader of the log has seen of a line that is not complete.
#[derive(Debug, Clone, Default, Hash)]
pub struct StagedTeamCheckpoint {
    team: TeamId,
    chunks: Vec<WriteSet>,
}

impl StagedTeamCheckpoint {
    /// Takes the next piece. The first one of a line takes the place of another line, which has come to
    /// nothing.
    pub fn add(&mut self, team: TeamId, chunk: u32, writes: &WriteSet) {
        if chunk == 0 || team != self.team || chunk as usize != self.chunks.len() {
            *self = Self::default();
        }
        if chunk as usize == self.chunks.len() {
            self.team = team;
            self.chunks.push(writes.clone());
        }
    }

    /// Whether there are pieces of a line that is not complete.
    #[must_use]
    pub fn is_in_progress(&self) -> bool {
        !self.chunks.is_empty()
    }

    /// The pages of a line that is complete with this many pieces; `None` if they are not there. Nothing is
    /// staged any more.
    pub fn take(&mut self, team: TeamId, chunks: u32) -> Option<TeamCheckpointPages> {
        let mut staged = std::mem::take(self);
        if chunks == 0 {
            // What was staged is of another one.
            staged = Self {
                team,
                ..Self::default()
            };
        }
        let is_complete = staged.team == team && staged.chunks.len() == chunks as usize;
        is_complete.then_some(TeamCheckpointPages(staged.chunks))
    }
}

/// All pages of a line.
#[derive(Debug)]
pub struct TeamCheckpointPages(Vec<WriteSet>);

impl TeamCheckpointPages {
    /// Each page, with all of its bytes.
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
        Some(
            pages
                .iter()
                .map(|(page, bytes)| (page.0, bytes[70]))
                .collect(),
        )
    }

    #[test]
    fn checkpoint_is_taken_only_when_complete() {
        let mut staged = StagedTeamCheckpoint::default();
        staged.add(TEAM, 0, &chunk(1, 7));
        // It came to nothing.
        staged.add(TEAM, 0, &chunk(1, 8));
        staged.add(TEAM, 1, &chunk(5, 9));
        let expected = vec![(1, 8), (2, 0), (5, 9), (6, 0)];
        assert_eq!(pages(&mut staged.clone(), 2), Some(expected));
        assert_eq!(pages(&mut staged.clone(), 3), None);
        assert_eq!(staged.take(TeamId(4), 2).map(drop), None, "another team's");
        assert_eq!(pages(&mut staged, 2), None, "it is taken once");
        staged.add(TEAM, 1, &chunk(5, 9));
        assert_eq!(pages(&mut staged, 1), None, "the first piece is missing");
        assert_eq!(pages(&mut staged, 0), Some(Vec::new()));
    }
}
