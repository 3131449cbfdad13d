//! Parsing and scheduling of `--kill`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use plurix_launcher::MemberId;

use crate::units::{format_duration, parse_duration};

/// The target of a `--kill` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victim {
    Member(MemberId),
    /// The page server that is the leader at the time of the kill.
    Leader,
}

/// One parsed `--kill` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KillSpec {
    pub(crate) target: Victim,
    /// Time of the kill, since the program's setup.
    pub(crate) at: Duration,
}

impl FromStr for KillSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("invalid kill '{text}': expected TARGET@TIME, such as 2@1s or leader@500ms");
        let (target, at) = text.split_once('@').ok_or_else(invalid)?;
        let target = match target {
            "leader" => Victim::Leader,
            "server" => Victim::Member(MemberId::Server(0)),
            number => {
                let of_server = number.strip_prefix("server");
                let number = of_server.unwrap_or(number).parse().map_err(|_| invalid())?;
                Victim::Member(match of_server {
                    Some(_) => MemberId::Server(number),
                    None => MemberId::Station(number),
                })
            }
        };
        let at = parse_duration(at)?;
        Ok(Self { target, at })
    }
}

impl fmt::Display for KillSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = format_duration(self.at);
        match self.target {
            Victim::Member(member) => write!(f, "{member} at {at}"),
            Victim::Leader => write!(f, "leader at {at}"),
        }
    }
}

/// The pending kills, sorted so that the next one is last.
#[derive(Debug, Default)]
pub(super) struct KillSchedule(Vec<KillSpec>);

impl KillSchedule {
    pub(super) fn new(mut kills: Vec<KillSpec>) -> Self {
        kills.sort_by_key(|kill| std::cmp::Reverse(kill.at));
        Self(kills)
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.0.last().map(|kill| kill.at)
    }

    /// Removes and returns the next kill if it is due at `now`.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Victim> {
        self.0.pop_if(|kill| kill.at <= now).map(|kill| kill.target)
    }

    /// Describes the pending kills, in chronological order.
    pub(super) fn remaining(&self) -> Vec<String> {
        self.0.iter().rev().map(ToString::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kills_are_due_in_time_order() {
        let kills =
            ["3@2s", "server@500ms", "1@1s", "leader@1500ms"].map(|text| text.parse().unwrap());
        let mut schedule = KillSchedule::new(kills.to_vec());
        let ms = Duration::from_millis;
        assert_eq!(schedule.next_due(), Some(ms(500)));
        assert_eq!(schedule.take_due(ms(400)), None);
        let member = |member| Some(Victim::Member(member));
        assert_eq!(schedule.take_due(ms(1200)), member(MemberId::Server(0)));
        assert_eq!(schedule.take_due(ms(1200)), member(MemberId::Station(1)));
        assert_eq!(schedule.take_due(ms(1200)), None);
        assert_eq!(schedule.remaining().len(), 2);
        assert_eq!(schedule.take_due(ms(1600)), Some(Victim::Leader));
    }

    #[test]
    fn invalid_kill_spec_is_rejected() {
        for text in ["", "2", "2@", "@1s", "two@1s", "2@1", "-1@1s", "serverx@1s"] {
            assert!(text.parse::<KillSpec>().is_err(), "{text}");
        }
    }
}
