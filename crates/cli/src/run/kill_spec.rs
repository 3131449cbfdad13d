//! Who is killed when.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::units::{format_duration, parse_duration};

/// A process of the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum MemberId {
    /// By its number, from 1; 0 if it is the only one.
    Server(u32),
    /// By its number, from 1.
    Station(u32),
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(0) => f.write_str("page server"),
            Self::Server(number) => write!(f, "page server {number}"),
            Self::Station(number) => write!(f, "station {number}"),
        }
    }
}

impl MemberId {
    pub(super) fn is_server(self) -> bool {
        matches!(self, Self::Server(_))
    }
}

/// Who is to be killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victim {
    Member(MemberId),
    /// Whichever page server leads then.
    Leader,
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(member) => member.fmt(f),
            Self::Leader => f.write_str("leader"),
        }
    }
}

/// A planned death.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KillSpec {
    pub(crate) target: Victim,
    /// After the program was set up.
    pub(crate) at: Duration,
}

impl FromStr for KillSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("'{text}' is no plan; write it like 2@1s, leader@1s or server@500ms");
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
        write!(f, "{} at {}", self.target, format_duration(self.at))
    }
}

/// The kills still to come, the next one last.
#[derive(Debug)]
pub(super) struct KillSchedule(Vec<KillSpec>);

impl KillSchedule {
    pub(super) fn new(mut kills: Vec<KillSpec>) -> Self {
        kills.sort_by_key(|kill| std::cmp::Reverse(kill.at));
        Self(kills)
    }

    /// When the next one is due.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.0.last().map(|kill| kill.at)
    }

    /// Takes one that is due at `now`.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Victim> {
        self.0.pop_if(|kill| kill.at <= now).map(|kill| kill.target)
    }

    /// Those that did not come, in order.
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
        assert_eq!(
            (schedule.next_due(), schedule.take_due(ms(400))),
            (Some(ms(500)), None)
        );
        let member = |member| Some(Victim::Member(member));
        assert_eq!(schedule.take_due(ms(1200)), member(MemberId::Server(0)));
        assert_eq!(schedule.take_due(ms(1200)), member(MemberId::Station(1)));
        assert_eq!(
            (schedule.take_due(ms(1200)), schedule.remaining().len()),
            (None, 2)
        );
        assert_eq!(schedule.take_due(ms(1600)), Some(Victim::Leader));
    }

    #[test]
    fn invalid_kill_spec_is_rejected() {
        for text in ["", "2", "2@", "@1s", "two@1s", "2@1", "-1@1s", "serverx@1s"] {
            assert!(text.parse::<KillSpec>().is_err(), "{text}");
        }
    }
}
