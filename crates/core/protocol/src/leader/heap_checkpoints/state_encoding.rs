//! Encoding of the leader state that a checkpoint stores with the pages: rollback points, members,
//! unacknowledged commit outcomes, team checkpoints and page servers.
//!
//! ```text
//!  state:  version u32 | rollbacks u32 | (generation u32, number u64) × rollbacks
//!          | members u32 | member × members
//!          | teams u32 | (team u64, number u64, len u32, bytes) × teams
//!          | records u64 | len u32 | page servers, as in the log
//!  member: station u32 | incarnation u64 | observer u32 | latest u64 | acknowledged u64
//!          | outcomes u32 | (sequence u64, number u64) × outcomes
//! ```
//!
//! All integers are little-endian. The enclosing checkpoint file has a checksum, but the decoder
//! still rejects any malformed state.

use plurix_wire::message::Member;
use plurix_wire::message::shards::ShardRef;
use plurix_wire::server_membership::Servers;
use plurix_wire::team_manifest::TeamManifests;
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CommitNumber, CommitSequence, Generation, Incarnation, StationId, TeamId};

use crate::leader::log::SavedLog;
use crate::leader::sequencer::{Outcomes, SavedOutcomes};
use crate::leader::team_checkpoints::Catalog;

const VERSION: u32 = 3;

/// An error decoding the leader state in a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The state was written by another version of Plurix.
    #[error(
        "the leader state in the checkpoint has format version {0}, but this build reads only \
         version {VERSION}; use the version of Plurix that wrote it"
    )]
    UnsupportedVersion(u32),
    /// The state is truncated or inconsistent.
    #[error("the leader state in the checkpoint is malformed; roll back to an older checkpoint")]
    Malformed,
}

/// The leader state that was decoded from a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct SavedState {
    pub(crate) log: SavedLog,
    pub(crate) members: Vec<(Member, Outcomes)>,
    pub(crate) teams: Catalog,
}

/// Encodes the parts of a [`SavedState`].
pub(crate) fn encode(log: &SavedLog, members: &[(Member, Outcomes)], teams: &Catalog) -> Vec<u8> {
    let mut out = Vec::new();
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&(log.rollback_points.len() as u32).to_le_bytes());
    for (generation, number) in &log.rollback_points {
        out.extend_from_slice(&generation.0.to_le_bytes());
        out.extend_from_slice(&number.0.to_le_bytes());
    }
    out.extend_from_slice(&(members.len() as u32).to_le_bytes());
    for (member, outcomes) in members {
        let committed = outcomes.committed();
        out.extend_from_slice(&member.station.0.to_le_bytes());
        out.extend_from_slice(&member.incarnation.0.to_le_bytes());
        out.extend_from_slice(&u32::from(member.observer).to_le_bytes());
        out.extend_from_slice(&committed.newest.0.to_le_bytes());
        out.extend_from_slice(&committed.acknowledged.0.to_le_bytes());
        out.extend_from_slice(&(committed.window.len() as u32).to_le_bytes());
        for (sequence, number) in committed.window {
            out.extend_from_slice(&sequence.0.to_le_bytes());
            out.extend_from_slice(&number.0.to_le_bytes());
        }
    }
    let checkpoints = teams.iter();
    out.extend_from_slice(&(checkpoints.len() as u32).to_le_bytes());
    for (team, manifests) in checkpoints {
        let (number, state) = (manifests.latest.number, manifests.to_bytes());
        out.extend_from_slice(&team.0.to_le_bytes());
        out.extend_from_slice(&number.0.to_le_bytes());
        out.extend_from_slice(&(state.len() as u32).to_le_bytes());
        out.extend_from_slice(&state);
    }
    let mut servers = Vec::new();
    log.servers.encode(&mut servers);
    out.extend_from_slice(&log.records.to_le_bytes());
    out.extend_from_slice(&(servers.len() as u32).to_le_bytes());
    out.extend_from_slice(&servers);
    out
}

/// Returns the shards of each team's latest checkpoint, given the leader `state` of a heap
/// checkpoint.
///
/// # Errors
/// [`StateError`] if the state cannot be decoded.
pub fn required_shards(state: &[u8]) -> Result<Vec<ShardRef>, StateError> {
    let teams = SavedState::parse(state, u32::MAX)?.teams;
    let shards = teams.iter().flat_map(|(_, it)| &it.latest.shards);
    Ok(shards.map(|live| live.shard).collect())
}

impl SavedState {
    /// Decodes the state of the checkpoint at position `stamp`, which may list up to `members_max`
    /// members.
    pub(crate) fn decode(stamp: Stamp, bytes: &[u8], members_max: u32) -> Result<Self, StateError> {
        let state = Some(Self::parse(bytes, members_max)?);
        let state = state.filter(|state| state.is_consistent_with(stamp));
        state.ok_or(StateError::Malformed)
    }

    fn parse(bytes: &[u8], members_max: u32) -> Result<Self, StateError> {
        let mut input = Reader(bytes);
        let version = input.u32().ok_or(StateError::Malformed)?;
        if version != VERSION {
            return Err(StateError::UnsupportedVersion(version));
        }
        let state = Self::read(&mut input, members_max);
        let state = state.filter(|_| input.0.is_empty());
        state.ok_or(StateError::Malformed)
    }

    /// Checks that nothing in the state is newer than the checkpoint position `stamp`. Otherwise an
    /// incarnation or a commit number could be assigned twice.
    fn is_consistent_with(&self, stamp: Stamp) -> bool {
        let points = &self.log.rollback_points;
        let ascend = points.windows(2).all(|pair| pair[0].0 < pair[1].0);
        let points = points
            .iter()
            .all(|(generation, number)| *generation <= stamp.generation && *number <= stamp.number);
        let members = self.members.iter().all(|(member, outcomes)| {
            let window = outcomes.committed().window;
            member.incarnation.term() <= stamp.term
                && window.iter().all(|(_, number)| *number <= stamp.number)
        });
        ascend && points && members && self.teams.last() <= stamp.number
    }

    fn read(input: &mut Reader<'_>, members_max: u32) -> Option<Self> {
        let mut state = Self::default();
        for _ in 0..input.u32()? {
            let point = (Generation(input.u32()?), CommitNumber(input.u64()?));
            state.log.rollback_points.push(point);
        }
        for _ in 0..input.u32().filter(|count| *count <= members_max)? {
            let (member, outcomes) = input.member()?;
            let mut known = state.members.iter();
            if known.any(|(known, _)| known.incarnation == member.incarnation) {
                return None;
            }
            state.members.push((member, outcomes));
        }
        for _ in 0..input.u32()? {
            let team = TeamId(input.u64()?);
            let number = CommitNumber(input.u64()?);
            let manifests = TeamManifests::from_bytes(number, input.bytes()?)?;
            state.teams.insert(team, manifests);
        }
        state.log.records = input.u64()?;
        state.log.servers = Servers::decode(input.bytes()?)?;
        Some(state)
    }
}

/// The input that remains to be decoded.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_le_bytes(*self.0.split_off(..4)?.first_chunk()?))
    }

    /// Reads a length and that many bytes.
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let count = self.u32()? as usize;
        self.0.split_off(..count)
    }

    fn u64(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(*self.0.split_off(..8)?.first_chunk()?))
    }

    fn member(&mut self) -> Option<(Member, Outcomes)> {
        let (station, incarnation) = (StationId(self.u32()?), Incarnation(self.u64()?));
        let member = Member::new(station, incarnation, self.u32()? != 0);
        let mut committed = SavedOutcomes {
            newest: CommitSequence(self.u64()?),
            acknowledged: CommitSequence(self.u64()?),
            window: Vec::new(),
        };
        for _ in 0..self.u32()? {
            let outcome = (CommitSequence(self.u64()?), CommitNumber(self.u64()?));
            committed.window.push(outcome);
        }
        Some((member, Outcomes::restore(committed)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::{Leader, Settings};
    use plurix_wire::server_membership::{Role, Server};
    use plurix_wire::{Durability, ServerId, Term};

    const STAMP: Stamp = Stamp::new(Generation(2), Term(3), CommitNumber(40));

    fn error(stamp: Stamp, bytes: &[u8]) -> Option<StateError> {
        SavedState::decode(stamp, bytes, 3).err()
    }

    fn sample() -> Vec<u8> {
        let members = [1, 2, 3].map(|id| {
            let member = Member::new(StationId(id), Incarnation(u64::from(id) << 32), id == 2);
            let mut outcomes = Outcomes::default();
            for n in 1..=u64::from(id) {
                let (sequence, number) = (CommitSequence(n), CommitNumber(n * 10));
                outcomes.replay(sequence, CommitSequence(n / 2), number);
            }
            (member, outcomes)
        });
        let mut teams = Catalog::default();
        for team in 1..3 {
            let mut manifests = TeamManifests::default();
            manifests.latest.number = CommitNumber(30 + team);
            manifests.latest.state = vec![7; team as usize];
            teams.insert(TeamId(team << 13), manifests);
        }
        let log = SavedLog {
            rollback_points: vec![(Generation(2), CommitNumber(40))],
            records: 77,
            servers: Servers {
                all: vec![Server::new(ServerId(5), Role::Voter, "one:7700")],
                invited: vec!["one:7700".to_owned()],
            },
        };
        encode(&log, &members, &teams)
    }

    #[test]
    fn state_round_trips() {
        let mut leader = Leader::new(Settings::new(1 << 20, Durability::Memory));
        assert_eq!(leader.start_from(STAMP, &sample(), []), Ok(()));
        assert_eq!(leader.encode_state(), sample());
        assert_eq!(leader.status(crate::Time(0)).stations.len(), 3);
        assert_eq!(leader.rollback_point(), CommitNumber(40));
    }

    #[test]
    fn truncated_or_padded_state_is_rejected() {
        let bytes = sample();
        for length in 0..bytes.len() {
            let found = error(STAMP, &bytes[..length]);
            assert_eq!(found, Some(StateError::Malformed), "{length} bytes");
        }
        let longer = [&bytes[..], &[0]].concat();
        assert_eq!(error(STAMP, &longer), Some(StateError::Malformed));
    }

    #[test]
    fn newer_version_is_distinguished_from_corruption() {
        let mut bytes = sample();
        bytes[0] = 7;
        let found = error(STAMP, &bytes);
        assert_eq!(found, Some(StateError::UnsupportedVersion(7)));
    }

    #[test]
    fn state_newer_than_checkpoint_position_is_rejected() {
        for (generation, term, number) in [(1, 3, 40), (2, 2, 40), (2, 3, 39)] {
            let earlier = Stamp::new(Generation(generation), Term(term), CommitNumber(number));
            let found = error(earlier, &sample());
            assert_eq!(found, Some(StateError::Malformed), "{earlier:?}");
        }
    }
}
