//! Learns the transfers that repeat between barriers, so that they happen at a barrier.
//!
//! ```text
//!   this node   loses a page ── Request for phase p + d ──►             uses it without a fault
//!   owner       phase p              ...            arrives at p + d ── Supply ──►
//! ```
//!
//! A *rule* states that a page which is lost after a certain sequence of barriers is needed a
//! certain number of phases later. When it is lost like that again, the cache requests it for that
//! phase, and the owner pushes it with its barrier message (after Costa et al., "Running OpenMP
//! applications efficiently on an everything-shared SDSM", JPDC 2006).
//!
//! Rules are learned only from faults. A lost page that comes back through read-ahead, or through a
//! rule that is due for a check, therefore stays unmapped until a thread faults on it. A check
//! begins with the ends of each range, and extends to the other pages only if an end is unused.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use crate::{Access, Phase};

/// Number of recent barriers whose call sites identify a position in the program.
const CONTEXT: usize = 4;
/// Maximum number of rules per block.
const RULES_MAX: usize = 64;
/// The uses of a rule that check it. After the last, it is checked at that interval.
const CHECKS: [u64; 3] = [4, 32, 256];

/// The barriers at which the node's threads have recently arrived, oldest first.
#[derive(Debug, Default)]
pub(super) struct Arrivals(VecDeque<(Phase, [u64; CONTEXT])>);

impl Arrivals {
    pub(super) fn push(&mut self, phase: Phase, site: u64) {
        let mut sites = self.0.back().map_or([0; CONTEXT], |it| it.1);
        sites.rotate_right(1);
        sites[0] = site;
        self.0.drain(..self.0.len().saturating_sub(CONTEXT));
        self.0.push_back((phase, sites));
    }

    /// Identifies the position in the program at which `phase` begins.
    pub(super) fn position(&self, phase: Phase) -> Option<u64> {
        let (arrived, sites) = self.0.iter().find(|it| it.0 >= phase)?;
        Some(BuildHasherDefault::<DefaultHasher>::new().hash_one((arrived - phase, sites)))
    }
}

#[derive(Debug)]
struct Loss {
    position: u64,
    phase: Phase,
    /// The pages that have not been read since, and those that have not been written.
    unused: [u64; 2],
    /// The pages that have become unreadable.
    invalidated: u64,
}

#[derive(Debug)]
struct Rule {
    position: u64,
    distance: Phase,
    access: Access,
    mask: u64,
    learned_in: Phase,
    /// Number of phases in which the rule has applied, and the latest of them.
    uses: u64,
    used_in: Phase,
    /// The pages that are checked in that phase, and those that have failed the previous check.
    probes: [u64; 2],
}

/// Pages that have been requested for a phase, and have not been supplied since.
#[derive(Debug, Clone, Copy)]
pub(super) struct Prediction {
    pub(super) phase: Phase,
    pub(super) access: Access,
    pub(super) mask: u64,
    /// The pages whose use is observed.
    checked: u64,
}

/// The losses and rules of one block.
#[derive(Debug, Default)]
pub(super) struct History {
    losses: Vec<Loss>,
    rules: VecDeque<Rule>,
    predictions: Vec<Prediction>,
    /// The pages that a rule has most recently been checked with.
    pub(super) checked: u64,
}

impl History {
    /// Records that the pages in `mask` have lost `access` in `phase`. Returns the requests to
    /// make.
    pub(super) fn on_loss(
        &mut self,
        mask: u64,
        access: Access,
        position: u64,
        phase: Phase,
    ) -> Vec<Prediction> {
        self.set_used(mask, Access::Write);
        let unused = [if access == Access::Read { mask } else { 0 }, mask];
        match self.losses.last_mut().filter(|it| it.phase == phase) {
            Some(last) => {
                last.unused = [0, 1].map(|it| last.unused[it] | unused[it]);
                last.invalidated |= unused[0];
            }
            None => self.losses.push(Loss {
                position,
                phase,
                unused,
                invalidated: unused[0],
            }),
        }
        let mut new = Vec::new();
        self.checked &= !mask;
        for rule in self.rules.iter_mut().filter(|it| it.position == position) {
            let mask = rule.mask & unused[rule.access as usize];
            if mask == 0 {
                continue;
            }
            if std::mem::replace(&mut rule.used_in, phase) != phase {
                rule.uses += 1;
                rule.probes = [0, rule.probes[0] & !rule.mask];
            }
            let is_due = CHECKS.contains(&rule.uses) || rule.uses.is_multiple_of(CHECKS[2]);
            let ends = if is_due {
                mask & !(mask << 1 & mask >> 1)
            } else {
                0
            };
            let checked = if rule.probes[1] == 0 { ends } else { mask };
            (rule.mask, rule.probes[0]) = (rule.mask & !checked, rule.probes[0] | ends);
            self.checked |= checked;
            new.push(Prediction {
                phase: phase + rule.distance,
                access: rule.access,
                mask,
                checked,
            });
        }
        for write in new.clone().iter().filter(|it| it.access == Access::Write) {
            let later = |it: &&mut Prediction| it.access == Access::Read && it.phase >= write.phase;
            (new.iter_mut().filter(later)).for_each(|it| it.mask &= !write.mask);
        }
        new.retain(|it| it.mask != 0);
        self.predictions.extend(&new);
        new
    }

    /// Learns from a fault on the page in `mask`. A write that `is_late` is not predicted together
    /// with the first read, because other nodes may read the page in between.
    pub(super) fn on_fault(&mut self, mask: u64, access: Access, phase: Phase, is_late: bool) {
        let is_first_use = |it: &&Loss| it.unused[access as usize] & mask != 0;
        let Some(loss) = self.losses.iter().find(is_first_use) else {
            return;
        };
        let (position, mut distance) = (loss.position, phase.saturating_sub(loss.phase));
        let is_read = |it: &Rule| {
            (it.position, it.distance, it.access) == (position, distance, Access::Read)
                && it.mask & mask != 0
        };
        if is_late && loss.invalidated & mask != 0 && self.rules.iter().any(is_read) {
            distance = 0;
        }
        self.set_used(mask, access);
        let mut is_known = distance == 0;
        let is_alike = |it: &&mut Rule| (it.position, it.access) == (position, access);
        for rule in self.rules.iter_mut().filter(is_alike) {
            is_known |= rule.distance == distance;
            rule.mask = rule.mask & !mask | if rule.distance == distance { mask } else { 0 };
        }
        if !is_known {
            self.rules.truncate(RULES_MAX - 1);
            self.rules.push_front(Rule {
                position,
                distance,
                access,
                mask,
                learned_in: phase,
                uses: 0,
                used_in: 0,
                probes: [0; 2],
            });
        }
    }

    /// Removes the rules that were created in `phase`.
    pub(super) fn unlearn(&mut self, phase: Phase) {
        self.rules.retain(|it| it.learned_in != phase);
    }

    /// Notes that the pages in `mask` now permit `access`. Returns those that can be mapped,
    /// because their use need not be observed.
    pub(super) fn on_supply(&mut self, mask: u64, access: Access) -> u64 {
        let mut trusted = 0;
        for it in self.predictions.iter_mut().filter(|it| it.access <= access) {
            trusted |= (it.mask & !it.checked & mask) * u64::from(it.access == access);
            it.mask &= !mask;
        }
        self.predictions.retain(|it| it.mask != 0);
        self.set_used(trusted, access);
        mask & !self.unused(access)
    }

    /// Returns the pages that will be supplied without a further request, given that `phase` has
    /// begun.
    pub(super) fn expected(&self, phase: Phase) -> u64 {
        let due = self.predictions.iter().filter(|it| it.phase <= phase);
        due.fold(0, |all, it| all | it.mask)
    }

    /// Returns the pages whose next `access` is to be observed.
    pub(super) fn unused(&self, access: Access) -> u64 {
        (self.losses.iter()).fold(0, |all, it| all | it.unused[access as usize])
    }

    /// Returns the pages that were lost in the same phase as the page in `mask`, if they have not
    /// had an `access` since.
    pub(super) fn lost_with(&self, mask: u64, access: Access) -> Option<u64> {
        let mut unused = self.losses.iter().map(|it| it.unused[access as usize]);
        unused.find(|it| it & mask != 0)
    }

    /// Stops observing the pages in `mask` for `access`.
    pub(super) fn set_used(&mut self, mask: u64, access: Access) {
        for loss in &mut self.losses {
            (loss.unused[..=access as usize].iter_mut()).for_each(|it| *it &= !mask);
        }
        self.losses.retain(|it| it.unused != [0; 2]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_transfer_is_predicted_until_a_check_finds_it_unused() {
        let mut history = History::default();
        let mut iterate = |phase, used: u64| {
            let predicted = history.on_loss(0b1111, Access::Read, 7, phase);
            let mask = predicted.iter().map(|it| it.mask).sum();
            assert!(predicted.iter().all(|it| it.phase == phase + 2));
            let faults = used & !history.on_supply(mask, Access::Read);
            for page in [1, 2, 4, 8].into_iter().filter(|it| it & faults != 0) {
                history.on_fault(page, Access::Read, phase + 2, false);
            }
            (mask, faults)
        };
        assert_eq!(iterate(10, 0b1111), (0, 0b1111));
        assert!((2..5).all(|it| iterate(10 * it, 0b0011) == (0b1111, 0)));
        // The check of both ends fails, so the other pages are checked as well.
        assert_eq!(iterate(50, 0b0011), (0b1111, 0b0001));
        assert_eq!(iterate(60, 0b0011), (0b0111, 0b0011));
        assert_eq!(iterate(70, 0b0011), (0b0011, 0));
    }
}
