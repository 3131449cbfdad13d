//! Tests of the bounds on what the leader remembers about teams.

use super::*;

#[test]
fn the_oldest_line_of_very_many_is_forgotten_and_not_taken_for_none() {
    let mut lines = RecoveryLines::default();
    let line = |number: u64| RecoveryLine {
        number: CommitNumber(number),
        state: vec![7],
    };
    let teams = TEAMS_MAX as u64;
    // The first team has the newest line, and the second one the oldest.
    (0..teams).for_each(|team| lines.insert(TeamId(team), line(team + 1)));
    lines.insert(TeamId(0), line(teams + 1));
    assert_eq!(lines.find(TeamId(1)), Ok(Some(line(2))));
    lines.insert(TeamId(teams), line(teams + 2));
    let forgotten = Err(LineRefusal::OtherLine(CommitNumber(2)));
    assert_eq!(lines.find(TeamId(1)), forgotten);
    assert_eq!(lines.find(TeamId(0)), Ok(Some(line(teams + 1))));
    assert_eq!(lines.find(TeamId(2)), Ok(Some(line(3))));
    assert_eq!(lines.find(TeamId(teams + 1)), Ok(None));

    // What the next leader has of it is the same.
    let mut next = RecoveryLines::default();
    for (team, number, state) in lines.newest() {
        let state = state.to_vec();
        next.insert(team, RecoveryLine { number, state });
    }
    assert_eq!(next.find(TeamId(1)), forgotten);
    assert_eq!(next.find(TeamId(2)), Ok(Some(line(3))));

    // Who has gone on from it still has its number, and adds the next line to it.
    assert_eq!(next.number(TeamId(1)), CommitNumber(2));
    next.insert(TeamId(1), line(teams + 3));
    assert_eq!(next.find(TeamId(1)), Ok(Some(line(teams + 3))));
}

#[test]
fn the_oldest_note_of_very_many_is_forgotten() {
    let mut notes = BTreeMap::new();
    let teams = TEAMS_MAX as u64;
    (0..=teams).for_each(|team| keep(&mut notes, TeamId(teams - team), team));
    assert_eq!(notes.len(), TEAMS_MAX);
    assert!(!notes.contains_key(&TeamId(teams)));
}
