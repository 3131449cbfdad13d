//! Oracle: the [race detector](super::super::race_detector) reports the injected race if both of
//! its accesses were executed, and reports no other race.
//!
//! Source: Pozniansky and Schuster, PPoPP 2003: vector clocks report exactly the conflicting
//! accesses that are unordered in the observed run.

use super::super::race_detector::{Access, Race};
use super::super::script::InjectedRace;
use crate::oracle::{Result, require};

const ORACLE: &str = "races";

/// Tracks the injected race during one epoch.
#[derive(Debug, Default)]
pub(crate) struct InjectedRaceOracle {
    injected: Option<InjectedRace>,
    /// Whether each of the two workers has made its access.
    seen: [bool; 2],
    is_reported: bool,
}

impl InjectedRaceOracle {
    pub(crate) fn new(injected: Option<InjectedRace>) -> Self {
        Self {
            injected,
            ..Self::default()
        }
    }

    pub(crate) fn accessed(&mut self, access: Access, address: super::super::script::Address) {
        let Some(injected) = self.injected.filter(|injected| injected.address == address) else {
            return;
        };
        self.seen[0] |= access.worker == injected.one;
        self.seen[1] |= access.worker == injected.other;
    }

    pub(crate) fn reported(&mut self, race: &Race) -> Result<()> {
        let is_injected = self.injected.is_some_and(|injected| {
            let workers = [race.one.worker, race.other.worker];
            let intervals = [race.one.interval, race.other.interval];
            let (one, other) = (injected.one, injected.other);
            injected.address == race.address
                && intervals == [injected.interval; 2]
                && (workers == [one, other] || workers == [other, one])
        });
        require!(is_injected, "unexpected data race: {race:?}");
        self.is_reported = true;
        Ok(())
    }

    /// Checks at the end of the run that the injected race was reported if it occurred.
    pub(crate) fn finish(&self) -> Result<()> {
        let is_found = self.is_reported || self.seen != [true; 2];
        require!(is_found, "the race detector missed {:?}", self.injected);
        Ok(())
    }
}
