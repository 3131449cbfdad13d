//! The manifests of each team's most recent checkpoints. This is the only state of team checkpoints
//! that is logged and replicated.

use std::collections::BTreeMap;

use plurix_wire::team_manifest::{LiveShard, Manifest, ManifestUpdate, TeamManifests};
use plurix_wire::{CommitNumber, TeamId};

/// The manifests of all teams that have a checkpoint.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Catalog(BTreeMap<TeamId, TeamManifests>);

impl Catalog {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (TeamId, &TeamManifests)> {
        self.0.iter().map(|(team, manifests)| (*team, manifests))
    }

    pub(crate) fn insert(&mut self, team: TeamId, manifests: TeamManifests) {
        self.0.insert(team, manifests);
    }

    /// Applies the update that was logged as commit `number`.
    pub(super) fn apply(&mut self, team: TeamId, number: CommitNumber, update: ManifestUpdate) {
        self.0.entry(team).or_default().apply(number, update);
    }

    pub(super) fn remove(&mut self, team: TeamId) {
        self.0.remove(&team);
    }

    pub(super) fn get(&self, team: TeamId) -> Option<&TeamManifests> {
        self.0.get(&team)
    }

    /// Iterates over the latest checkpoint of each team.
    pub(super) fn latest(&self) -> impl Iterator<Item = &Manifest> {
        self.0.values().map(|manifests| &manifests.latest)
    }

    /// Returns the shards of a team's latest checkpoint.
    pub(super) fn shards(&self, team: TeamId) -> &[LiveShard] {
        self.get(team).map_or(&[], |it| &it.latest.shards)
    }

    /// Returns the commit number of the most recent checkpoint of any team.
    pub(crate) fn last(&self) -> CommitNumber {
        self.latest().map(|it| it.number).max().unwrap_or_default()
    }

    /// Returns the commit number of a team's latest checkpoint, or zero if it has none.
    pub(super) fn number(&self, team: TeamId) -> CommitNumber {
        self.get(team)
            .map_or(CommitNumber(0), |it| it.latest.number)
    }
}
