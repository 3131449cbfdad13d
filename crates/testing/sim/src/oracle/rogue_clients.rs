//! A client that violates the protocol receives the correct error and does no harm: no other member
//! loses its incarnation or its connection, and nothing commits.
//!
//! Source: ARCHITECTURE.md, invariant 5.

use plurix_wire::message::{Join, SessionRejection, Status, ToStation};
use plurix_wire::{Incarnation, StationId};

use super::{Result, require};

pub(crate) const ORACLE: &str = "rogue clients";

/// The leader's immediate reply to a rogue client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    Nothing,
    Welcome,
    Status,
    Rejected(SessionRejection),
}

/// Classifies a message from the leader. Returns `None` for batches and other messages that are not
/// immediate replies.
pub(crate) fn classify(message: &ToStation) -> Option<Reply> {
    Some(match message {
        ToStation::Welcome(_) => Reply::Welcome,
        ToStation::Status(_) => Reply::Status,
        ToStation::Rejected(rejection) => Reply::Rejected(*rejection),
        _ => return None,
    })
}

/// Returns the expected reply to `join`. If a disconnected station has the requested ID, also
/// returns that station's incarnation, which the join ends.
pub(crate) fn expected_join_reply(
    before: &Status,
    join: &Join,
    stations_max: u32,
) -> (Reply, Option<Incarnation>) {
    let is_wanted = |number: u32| join.station.is_some_and(|wanted| wanted.0 == number);
    let mut stations = before.stations.iter();
    let holder = stations.find(|station| is_wanted(station.station));
    if let Some(holder) = holder.filter(|holder| holder.connected) {
        let taken = SessionRejection::StationTaken(StationId(holder.station));
        return (Reply::Rejected(taken), None);
    }
    let others = before.stations.len() - usize::from(holder.is_some());
    let ended = holder.map(|holder| Incarnation(holder.incarnation));
    let is_full = others >= stations_max as usize;
    let full = Reply::Rejected(SessionRejection::Full(stations_max));
    (if is_full { full } else { Reply::Welcome }, ended)
}

/// Compares the leader's status `before` and `after` a rogue client's message. Only the
/// incarnations in `own` may have ended.
pub(crate) fn check_others_unaffected(
    before: &Status,
    after: &Status,
    own: [Option<Incarnation>; 2],
) -> Result<()> {
    require!(
        before.commit == after.commit && before.generation == after.generation,
        "a rogue client moved the heap from commit {} to {}",
        before.commit,
        after.commit
    );
    for station in &before.stations {
        let is_own = own.contains(&Some(Incarnation(station.incarnation)));
        let mut remaining = after.stations.iter();
        let still = remaining.find(|now| now.incarnation == station.incarnation);
        require!(
            is_own || still.is_some_and(|now| now.connected == station.connected),
            "a rogue client's message affected station {}",
            station.station
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_wire::message::StationStatus;

    fn status(incarnations: &[u64]) -> Status {
        let station = |&incarnation: &u64| StationStatus {
            incarnation,
            connected: true,
            ..StationStatus::default()
        };
        Status {
            stations: incarnations.iter().map(station).collect(),
            ..Status::default()
        }
    }

    #[test]
    fn only_the_rogue_clients_incarnations_may_end() {
        let (before, after) = (status(&[1, 2]), status(&[1]));
        assert!(check_others_unaffected(&before, &after, [Some(Incarnation(2)), None]).is_ok());
        assert!(check_others_unaffected(&before, &after, [Some(Incarnation(3)), None]).is_err());
        assert!(check_others_unaffected(&after, &before, [None, None]).is_ok());
    }
}
