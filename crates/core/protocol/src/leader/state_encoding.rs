//! Encoding of the leader state that a checkpoint stores with the pages: rollback points, members,
//! unacknowledged commit outcomes, team checkpoints and page servers.
//!
//! ```text
//!  state:  version u32 | rollbacks u32 | (generation u32, number u64) × rollbacks
//!          | members u32 | member × members
//!          | teams u32 | (team u64, number u64, len u32, bytes) × teams    since version 2
//!          | records u64 | len u32 | page servers, as in the log           since version 3
//!  member: station u32 | incarnation u64 | observer u32 | newest u64 | acknowledged u64
//!          | outcomes u32 | (sequence u64, number u64) × outcomes
//! ```
//!
//! All integers are little-endian. The enclosing checkpoint file has a checksum, but the decoder
//! still rejects any malformed state.

use plurix_wire::message::Member;
use plurix_wire::message::team_checkpoint::TeamCheckpoint;
use plurix_wire::server_membership::Servers;
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CommitNumber, CommitSequence, Generation, Incarnation, StationId, TeamId};

use super::Leader;
use super::members::{Link, MemberState};
use super::outcomes::{Outcomes, SavedOutcomes};
use crate::Time;
use crate::state_hash::Unhashed;

const VERSION: u32 = 3;

/// An error decoding the leader state in a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The state was written by a newer version of Plurix.
    #[error(
        "the leader state in the checkpoint has format version {0}, but this program supports \
         only up to version {VERSION}; upgrade Plurix"
    )]
    UnsupportedVersion(u32),
    /// The state is truncated or inconsistent.
    #[error("the leader state in the checkpoint is malformed; roll back to an older checkpoint")]
    Malformed,
}

impl Leader {
    /// Encodes the leader state to store in a checkpoint, for [`start_from`](Self::start_from).
    #[must_use]
    pub fn encode_state(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&(self.rollback_points.len() as u32).to_le_bytes());
        for (generation, number) in &self.rollback_points {
            out.extend_from_slice(&generation.0.to_le_bytes());
            out.extend_from_slice(&number.0.to_le_bytes());
        }
        out.extend_from_slice(&(self.members.len() as u32).to_le_bytes());
        for (_, state) in self.members.iter() {
            let Member {
                station,
                incarnation,
                observer,
            } = state.member;
            let committed = state.outcomes.committed();
            out.extend_from_slice(&station.0.to_le_bytes());
            out.extend_from_slice(&incarnation.0.to_le_bytes());
            out.extend_from_slice(&u32::from(observer).to_le_bytes());
            out.extend_from_slice(&committed.newest.0.to_le_bytes());
            out.extend_from_slice(&committed.acknowledged.0.to_le_bytes());
            out.extend_from_slice(&(committed.window.len() as u32).to_le_bytes());
            for (sequence, number) in committed.window {
                out.extend_from_slice(&sequence.0.to_le_bytes());
                out.extend_from_slice(&number.0.to_le_bytes());
            }
        }
        let checkpoints = self.team_checkpoints.newest();
        out.extend_from_slice(&(checkpoints.len() as u32).to_le_bytes());
        for (team, number, state) in checkpoints {
            out.extend_from_slice(&team.0.to_le_bytes());
            out.extend_from_slice(&number.0.to_le_bytes());
            out.extend_from_slice(&(state.len() as u32).to_le_bytes());
            out.extend_from_slice(state);
        }
        let mut servers = Vec::new();
        self.servers.encode(&mut servers);
        out.extend_from_slice(&self.records.to_le_bytes());
        out.extend_from_slice(&(servers.len() as u32).to_le_bytes());
        out.extend_from_slice(&servers);
        out
    }

    /// Restores the state that [`encode_state`](Self::encode_state) produced at checkpoint position
    /// `stamp`.
    pub(super) fn decode_state(&mut self, stamp: &Stamp, bytes: &[u8]) -> Result<(), StateError> {
        let mut input = Reader(bytes);
        let version = input.u32().ok_or(StateError::Malformed)?;
        if version > VERSION {
            return Err(StateError::UnsupportedVersion(version));
        }
        let mut read = self.read_state(&mut input);
        if version > 1 {
            read = read.and_then(|()| self.read_team_checkpoints(&mut input));
        }
        if version > 2 {
            read = read.and_then(|()| self.read_servers(&mut input));
        }
        let read = read.filter(|()| input.0.is_empty());
        read.filter(|()| self.is_consistent_with(stamp))
            .ok_or(StateError::Malformed)
    }

    /// Checks that nothing in the state is newer than the checkpoint position `stamp`. Otherwise an
    /// incarnation or a commit number could be assigned twice.
    fn is_consistent_with(&self, stamp: &Stamp) -> bool {
        let ascend = self
            .rollback_points
            .windows(2)
            .all(|pair| pair[0].0 < pair[1].0);
        let newest = self
            .rollback_points
            .last()
            .map_or(Generation(0), |(newest, _)| *newest);
        let rollback_points = self
            .rollback_points
            .iter()
            .all(|(_, number)| *number <= stamp.number);
        let members = self.members.iter().all(|(_, state)| {
            let committed = state.outcomes.committed();
            let mut numbers = committed.window.iter().map(|(_, number)| *number);
            state.member.incarnation.term() <= stamp.term
                && numbers.all(|number| number <= stamp.number)
        });
        let checkpoints = self.team_checkpoints.last() <= stamp.number;
        ascend && newest <= stamp.generation && rollback_points && members && checkpoints
    }

    fn read_team_checkpoints(&mut self, input: &mut Reader<'_>) -> Option<()> {
        for _ in 0..input.u32()? {
            let team = TeamId(input.u64()?);
            let number = CommitNumber(input.u64()?);
            let bytes = input.u32()? as usize;
            let state = input.bytes(bytes)?.to_vec();
            self.team_checkpoints
                .insert(team, TeamCheckpoint { number, state });
        }
        Some(())
    }

    fn read_servers(&mut self, input: &mut Reader<'_>) -> Option<()> {
        *self.records = input.u64()?;
        let bytes = input.u32()? as usize;
        *self.servers = Servers::decode(input.bytes(bytes)?)?;
        Some(())
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Option<()> {
        for _ in 0..input.u32()? {
            let generation = Generation(input.u32()?);
            self.rollback_points
                .push((generation, CommitNumber(input.u64()?)));
        }
        for _ in 0..input.u32()? {
            let member = Member {
                station: StationId(input.u32()?),
                incarnation: Incarnation(input.u64()?),
                observer: input.u32()? != 0,
            };
            let mut committed = SavedOutcomes {
                newest: CommitSequence(input.u64()?),
                acknowledged: CommitSequence(input.u64()?),
                window: Vec::new(),
            };
            for _ in 0..input.u32()? {
                let sequence = CommitSequence(input.u64()?);
                committed
                    .window
                    .push((sequence, CommitNumber(input.u64()?)));
            }
            if self
                .members
                .find_by_incarnation(member.incarnation)
                .is_some()
                || self.members.len() >= self.settings.stations_max as usize
            {
                return None;
            }
            let link = Link::Disconnected {
                since: Unhashed::default(),
            };
            let mut state = MemberState::new(member, link, Time(0), CommitNumber(0));
            state.outcomes = Outcomes::restore(committed)?;
            self.members.insert(state);
        }
        Some(())
    }
}

/// The input that remains to be decoded.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn u32(&mut self) -> Option<u32> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u32::from_le_bytes(*bytes))
    }

    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::Settings;
    use plurix_wire::server_membership::{Role, Server};
    use plurix_wire::{Durability, ServerId, Term};

    const STAMP: Stamp = Stamp::new(Generation(2), Term(3), CommitNumber(40));

    fn leader() -> Leader {
        Leader::new(Settings::new(1 << 20, Durability::Memory))
    }

    fn sample() -> Leader {
        let mut leader = leader();
        leader
            .rollback_points
            .push((Generation(2), CommitNumber(40)));
        for name in 1..4 {
            let member = Member {
                station: StationId(name),
                incarnation: Incarnation(u64::from(name) << 32),
                observer: name == 2,
            };
            let link = Link::Disconnected {
                since: Unhashed::default(),
            };
            let mut state = MemberState::new(member, link, Time(0), CommitNumber(0));
            for n in 1..=u64::from(name) {
                let (sequence, number) = (CommitSequence(n), CommitNumber(n * 10));
                state
                    .outcomes
                    .replay(sequence, CommitSequence(n / 2), number);
            }
            leader.members.insert(state);
        }
        for team in 1..3 {
            let checkpoint = TeamCheckpoint {
                number: CommitNumber(30 + team),
                state: vec![7; team as usize],
            };
            leader
                .team_checkpoints
                .insert(TeamId(team << 13), checkpoint);
        }
        *leader.records = 77;
        *leader.servers = Servers {
            all: vec![Server {
                id: ServerId(5),
                role: Role::Voter,
                address: "one:7700".to_owned(),
            }],
            invited: vec!["one:7700".to_owned()],
        };
        leader
    }

    #[test]
    fn state_round_trips() {
        let bytes = sample().encode_state();
        let mut read = leader();
        assert_eq!(read.decode_state(&STAMP, &bytes), Ok(()));
        assert_eq!(read.encode_state(), bytes);
        assert_eq!((read.members.len(), read.rollback_points.len()), (3, 1));
    }

    #[test]
    fn version_1_is_readable() {
        let mut old = leader().encode_state();
        old[0] = 1;
        old.truncate(old.len() - 16);
        assert_eq!(leader().decode_state(&STAMP, &old), Ok(()));
    }

    #[test]
    fn truncated_or_padded_state_is_rejected() {
        let bytes = sample().encode_state();
        for length in 0..bytes.len() {
            let found = leader().decode_state(&STAMP, &bytes[..length]);
            assert_eq!(found, Err(StateError::Malformed), "{length} bytes");
        }
        let longer = [&bytes[..], &[0]].concat();
        assert_eq!(
            leader().decode_state(&STAMP, &longer),
            Err(StateError::Malformed)
        );
    }

    #[test]
    fn newer_version_is_distinguished_from_corruption() {
        let mut bytes = sample().encode_state();
        bytes[0] = 7;
        assert_eq!(
            leader().decode_state(&STAMP, &bytes),
            Err(StateError::UnsupportedVersion(7))
        );
    }

    #[test]
    fn state_newer_than_checkpoint_position_is_rejected() {
        let bytes = sample().encode_state();
        for (generation, term, number) in [(1, 3, 40), (2, 2, 40), (2, 3, 39)] {
            let earlier = Stamp::new(Generation(generation), Term(term), CommitNumber(number));
            let found = leader().decode_state(&earlier, &bytes);
            assert_eq!(found, Err(StateError::Malformed), "{earlier:?}");
        }
    }
}
