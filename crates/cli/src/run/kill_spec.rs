//! The values of `--kill`.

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
            _ => Victim::Member(match target.strip_prefix("server") {
                Some(number) => MemberId::Server(number.parse().map_err(|_| invalid())?),
                None => MemberId::Station(target.parse().map_err(|_| invalid())?),
            }),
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
