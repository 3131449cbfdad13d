//! Oracle: the detector of [data races](super::super::race_detector) names the one that was planted, if there is
//! one and it happened, and no other.
//!
//! Source: Pozniansky and Schuster, PPoPP 2003: what vector clocks report is a race, and a race that
//! nothing in the run orders is reported.

use super::super::race_detector::{Access, Race};
use super::super::script::InjectedRace;
use crate::oracle::{Violation, demand};

const ORACLE: &str = "races";

/// What must be found in one life of a team.
#[derive(Debug, Clone)]
pub(crate) struct InjectedRaceOracle {
    injected: Option<InjectedRace>,
    /// Who has done his part.
    seen: [bool; 2],
    is_reported: bool,
}

impl InjectedRaceOracle {
    pub(crate) fn new(injected: Option<InjectedRace>) -> Self {
        Self {
            injected,
            seen: [false; 2],
            is_reported: false,
        }
    }

    pub(crate) fn accessed(&mut self, access: Access, address: super::super::script::Address) {
        let Some(injected) = self.injected.filter(|injected| injected.address == address) else {
            return;
        };
        self.seen[0] |= access.worker == injected.one;
        self.seen[1] |= access.worker == injected.other;
    }

    pub(crate) fn reported(&mut self, race: &Race) -> Result<(), Violation> {
        let is_injected = self.injected.is_some_and(|injected| {
            let workers = [race.one.worker, race.other.worker];
            let intervals = [race.one.interval, race.other.interval];
            let (one, other) = (injected.one, injected.other);
            injected.address == race.address
                && intervals == [injected.interval; 2]
                && (workers == [one, other] || workers == [other, one])
        });
        demand!(is_injected, "a race that nobody planted: {race}");
        self.is_reported = true;
        Ok(())
    }

    /// The team is done.
    pub(crate) fn finish(&self) -> Result<(), Violation> {
        let is_found = self.is_reported || self.seen != [true; 2];
        demand!(is_found, "{:?} happened, and nobody noticed", self.injected);
        Ok(())
    }
}
