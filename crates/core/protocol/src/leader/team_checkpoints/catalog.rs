//! The latest committed checkpoint of each team. The pages themselves are in the heap.

use std::collections::BTreeMap;

use plurix_wire::message::team_checkpoint::{TeamCheckpoint, TeamCheckpointError};
use plurix_wire::{CommitNumber, TeamId};

use super::TEAMS_MAX;

/// The commit number and the state of each team's latest checkpoint.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Catalog {
    newest: BTreeMap<TeamId, CommitNumber>,
    /// The coordinator's state for each team's latest checkpoint, up to `TEAMS_MAX` of them.
    states: BTreeMap<CommitNumber, Vec<u8>>,
}

impl Catalog {
    /// Iterates over the latest checkpoint of each team. The state is empty if it was evicted.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (TeamId, CommitNumber, &[u8])> {
        self.newest.iter().map(|(team, number)| {
            let state = self.states.get(number);
            (*team, *number, state.map_or(&[][..], Vec::as_slice))
        })
    }

    /// Records a team's latest checkpoint.
    ///
    /// Beyond `TEAMS_MAX` teams, the oldest state is evicted but its commit number is retained.
    /// That team then gets an error instead of "no checkpoint", which would be wrong because its
    /// pages are no longer zero.
    pub(crate) fn insert(&mut self, team: TeamId, checkpoint: TeamCheckpoint) {
        if let Some(before) = self.newest.insert(team, checkpoint.number) {
            self.states.remove(&before);
        }
        if !checkpoint.state.is_empty() {
            self.states.insert(checkpoint.number, checkpoint.state);
        }
        if self.states.len() > TEAMS_MAX {
            self.states.pop_first();
        }
    }

    pub(super) fn remove(&mut self, team: TeamId) {
        if let Some(number) = self.newest.remove(&team) {
            self.states.remove(&number);
        }
    }

    /// Returns a team's latest checkpoint, if any. Fails if its state was evicted.
    pub(super) fn find(&self, team: TeamId) -> Result<Option<TeamCheckpoint>, TeamCheckpointError> {
        let Some(number) = self.newest.get(&team).copied() else {
            return Ok(None);
        };
        let state = self.states.get(&number).cloned();
        let checkpoint = state.map(|state| TeamCheckpoint { number, state });
        checkpoint
            .map(Some)
            .ok_or(TeamCheckpointError::BaseMismatch(number))
    }

    /// Returns the commit number of the most recent checkpoint of any team.
    pub(crate) fn last(&self) -> CommitNumber {
        self.newest.values().copied().max().unwrap_or_default()
    }

    pub(super) fn number(&self, team: TeamId) -> CommitNumber {
        self.newest.get(&team).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_checkpoint_is_reported_as_error_not_as_absent() {
        let mut checkpoints = Catalog::default();
        let checkpoint = |number: u64| TeamCheckpoint {
            number: CommitNumber(number),
            state: vec![7],
        };
        let teams = TEAMS_MAX as u64;
        // Team 0 gets the newest checkpoint, and team 1 the oldest.
        (0..teams).for_each(|team| checkpoints.insert(TeamId(team), checkpoint(team + 1)));
        checkpoints.insert(TeamId(0), checkpoint(teams + 1));
        assert_eq!(checkpoints.find(TeamId(1)), Ok(Some(checkpoint(2))));
        checkpoints.insert(TeamId(teams), checkpoint(teams + 2));
        let evicted = Err(TeamCheckpointError::BaseMismatch(CommitNumber(2)));
        assert_eq!(checkpoints.find(TeamId(1)), evicted);
        assert_eq!(checkpoints.find(TeamId(0)), Ok(Some(checkpoint(teams + 1))));
        assert_eq!(checkpoints.find(TeamId(2)), Ok(Some(checkpoint(3))));
        assert_eq!(checkpoints.find(TeamId(teams + 1)), Ok(None));

        // Rebuild the catalog as a new leader would. Lookups must give the same results.
        let mut next = Catalog::default();
        for (team, number, state) in checkpoints.iter() {
            let state = state.to_vec();
            next.insert(team, TeamCheckpoint { number, state });
        }
        assert_eq!(next.find(TeamId(1)), evicted);
        assert_eq!(next.find(TeamId(2)), Ok(Some(checkpoint(3))));

        // Team 1's state was evicted but its commit number was retained, so the team can still base
        // its next checkpoint on that commit.
        assert_eq!(next.number(TeamId(1)), CommitNumber(2));
        next.insert(TeamId(1), checkpoint(teams + 3));
        assert_eq!(next.find(TeamId(1)), Ok(Some(checkpoint(teams + 3))));
    }
}
