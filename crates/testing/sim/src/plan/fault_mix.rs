//! The fault mixes that a seed chooses from. Each run enables only some kinds of faults, because
//! one kind can mask the effects of another.

use plurix_protocol::Span;

use crate::nemesis::Fault;
use crate::random::Random;

/// The overall profile of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultMix {
    /// A random subset of all kinds of faults.
    Standard,
    /// A long run without faults.
    NoFaults,
    /// A single kind of fault, injected frequently.
    Single(Fault),
    /// A short run with many stations and the standard faults.
    ManyStations,
}

impl FaultMix {
    pub(super) fn draw(random: &mut Random) -> Self {
        match random.below(20) {
            0 => Self::NoFaults,
            1..5 => Self::Single(random.pick(&Fault::cluster_faults())),
            5..7 => Self::ManyStations,
            _ => Self::Standard,
        }
    }

    pub(super) fn stations(self, random: &mut Random) -> usize {
        match self {
            Self::ManyStations => random.within(9..25) as usize,
            _ => random.pick(&[1, 2, 2, 3, 3, 4, 5, 8]),
        }
    }

    /// Draws the duration of the fault injection phase.
    pub(super) fn chaos_duration(self, random: &mut Random) -> Span {
        Span::from_millis(match self {
            Self::NoFaults => random.within(3000..9000),
            Self::ManyStations => random.within(200..1200),
            _ => random.within(300..4000),
        })
    }

    /// Draws the enabled faults, each with its mean interval. The interval grows with the number of
    /// kinds, to leave time between faults for a bug to show.
    pub(super) fn faults(self, random: &mut Random) -> Vec<(Fault, Span)> {
        let chosen: Vec<Fault> = match self {
            Self::NoFaults => Vec::new(),
            Self::Single(fault) => vec![fault],
            Self::Standard | Self::ManyStations => {
                let percent = random.pick(&[10, 20, 40]);
                let all = Fault::cluster_faults().into_iter();
                all.filter(|_| random.chance(percent)).collect()
            }
        };
        let interval_ms = random.pick(&[10, 30, 100]) * chosen.len() as u64;
        let mean = |random: &mut Random| {
            Span::from_millis(random.within(interval_ms / 2..2 * interval_ms))
        };
        chosen.iter().map(|fault| (*fault, mean(random))).collect()
    }
}
