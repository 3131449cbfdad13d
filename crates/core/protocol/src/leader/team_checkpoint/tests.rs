//! Tests of the bounds on what the leader remembers about teams.

use super::*;

#[test]
fn evicted_checkpoint_is_reported_as_error_not_as_absent() {
    let mut checkpoints = TeamCheckpoints::default();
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

    // The next leader recovers the same state.
    let mut next = TeamCheckpoints::default();
    for (team, number, state) in checkpoints.newest() {
        let state = state.to_vec();
        next.insert(team, TeamCheckpoint { number, state });
    }
    assert_eq!(next.find(TeamId(1)), evicted);
    assert_eq!(next.find(TeamId(2)), Ok(Some(checkpoint(3))));

    // A team that is still running knows the commit number, and can base its next checkpoint on it.
    assert_eq!(next.number(TeamId(1)), CommitNumber(2));
    next.insert(TeamId(1), checkpoint(teams + 3));
    assert_eq!(next.find(TeamId(1)), Ok(Some(checkpoint(teams + 3))));
}

#[test]
fn bounded_map_evicts_oldest_entry() {
    let mut map = BTreeMap::new();
    let teams = TEAMS_MAX as u64;
    (0..=teams).for_each(|team| insert_bounded(&mut map, TeamId(teams - team), team));
    assert_eq!(map.len(), TEAMS_MAX);
    assert!(!map.contains_key(&TeamId(teams)));
}
