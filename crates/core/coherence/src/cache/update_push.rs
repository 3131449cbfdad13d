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
//! A rule for a late use of a page that another node needs earlier in the same phase has a delay.
//! It causes a [timed push](super::timed_push). If the phase is shorter than that delay, the page
//! follows the other node's arrival at the next barrier.
//!
//! Rules are learned only from faults. A lost page that comes back through read-ahead, or through a
//! rule that is due for a check, therefore stays unmapped until a thread faults on it. A check
//! begins with the ends of each range, and extends to the other pages only if an end is unused.
//!
//! Each `u64` *mask* has one bit for each page of a 64-page block. A *phase* is the interval
//! between two barriers of the program. A page is *lost* when another node takes it. A *position*
//! in the program is [derived](super::arrivals) from the call sites of the latest barriers.

use std::collections::VecDeque;

use plurix_wire::mutant::{self, Mutant};

use super::timed_push::DELAY_MIN;
use crate::{Access, ByAccess, Micros, Phase};

/// Maximum number of rules per block.
const RULES_MAX: usize = 64;
/// The early uses of a rule that check it, and the interval between later checks.
const CHECKS: [u64; 2] = [4, 32];
const CHECK_INTERVAL: u64 = 256;

/// When pages are lost.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    /// The position in the program at which the `phase` begins.
    pub(super) position: u64,
    pub(super) phase: Phase,
    /// For how long the threads have computed in that phase, or `None` if the pages leave at the
    /// barrier before it.
    pub(super) time: Option<Micros>,
}

/// The pages that were lost in one phase, which began at a position in the program.
#[derive(Debug)]
struct Loss {
    position: u64,
    phase: Phase,
    /// The pages that have not been read since, and those that have not been written.
    unused: ByAccess<u64>,
    /// The pages that have become unreadable.
    unreadable: u64,
    /// The pages whose latest loss was at the barrier before the phase.
    at_barrier: u64,
    /// The [time](Moment::time) of the latest loss within the phase, or zero if there is none.
    time: Micros,
}

/// The pages in `mask` need `access` again `distance` phases after they are lost at `position`.
#[derive(Debug)]
struct Rule {
    position: u64,
    distance: Phase,
    access: Access,
    /// See [`Request::delay`](crate::Request::delay).
    delay: Micros,
    mask: u64,
    learned_in: Phase,
    /// Number of phases in which the rule has applied, and the latest of them.
    uses: u64,
    used_in: Phase,
    /// The ends of ranges that are checked in that phase, and those that have failed the previous
    /// check.
    probes: u64,
    failed_probes: u64,
}

impl Rule {
    /// Predicts when the pages in the mask `lost`, which were lost in `phase`, are needed again.
    ///
    /// Occasionally, this also checks whether the rule still holds. The `checked` pages leave the
    /// rule, arrive unmapped, and rejoin the rule only if a fault shows that a thread uses them. To
    /// save faults, a check begins with a few pages, the *probes*. If a probe is not used, it has
    /// *failed*, and the rule's next use checks all pages.
    fn apply(&mut self, lost: u64, phase: Phase) -> Prediction {
        let is_first_use_in_phase = self.used_in != phase;
        if is_first_use_in_phase {
            self.begin_use(phase);
        }

        let new_probes = self.choose_probes(lost);
        self.probes |= new_probes;

        let has_probe_failed = self.failed_probes != 0;
        let checked = if has_probe_failed { lost } else { new_probes };
        self.mask &= !checked;
        Prediction {
            phase: phase + self.distance,
            delay: self.delay,
            access: self.access,
            mask: lost,
            checked,
        }
    }

    /// Counts the rule's first use in `phase`, and evaluates the probes of its previous use. A
    /// probe has failed if no fault has put it back into the rule's `mask`.
    fn begin_use(&mut self, phase: Phase) {
        self.used_in = phase;
        self.uses += 1;
        self.failed_probes = self.probes & !self.mask;
        self.probes = 0;
    }

    /// Returns the mask of the `predicted` pages with which a check of this rule begins: the two
    /// ends of each range of consecutive pages. It is empty unless this use is due for a check.
    fn choose_probes(&self, predicted: u64) -> u64 {
        let is_check_due = CHECKS.contains(&self.uses) || self.uses.is_multiple_of(CHECK_INTERVAL);
        if !is_check_due {
            return 0;
        }
        let with_both_neighbors = (predicted << 1) & (predicted >> 1);
        predicted & !with_both_neighbors
    }
}

/// When a fault occurs, relative to the first read of its page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Timing {
    Prompt,
    /// A write long after the first read. Other nodes may read the page in between, so one push
    /// must not serve both.
    LateWrite,
}

/// A use of a page, which a fault has revealed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Use {
    pub(super) access: Access,
    pub(super) phase: Phase,
    /// The delay of a timed push for this use, or zero if the use is too early for one.
    pub(super) delay: Micros,
    pub(super) timing: Timing,
}

impl Use {
    /// Returns the same use at the start of the next phase.
    pub(super) fn at_next_barrier(self) -> Self {
        Self {
            phase: self.phase + 1,
            delay: 0,
            timing: Timing::Prompt,
            ..self
        }
    }
}

/// Pages that have been requested for a phase, and have not been supplied since.
#[derive(Debug, Clone, Copy)]
pub(super) struct Prediction {
    pub(super) phase: Phase,
    pub(super) delay: Micros,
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
    /// Records that the threads have lost `access` to the pages in `mask` at `moment`.
    ///
    /// Returns the predictions of when those pages are needed again, from the rules that were
    /// learned for the same position. The caller requests the pages for those phases.
    pub(super) fn on_loss(&mut self, mask: u64, access: Access, moment: Moment) -> Vec<Prediction> {
        // Losing read access includes losing write access, but not the reverse.
        let lost = ByAccess {
            read: if access == Access::Read { mask } else { 0 },
            write: mask,
        };

        // Forget the earlier losses of these pages, so that their next use is attributed to this
        // one.
        self.forget_losses(mask);
        self.record_loss(lost, moment);

        // The rules choose again with which of these pages they are checked.
        self.checked &= !mask;
        let predictions = self.apply_rules(lost, moment);

        // The owner may have dropped the timed requests for earlier phases.
        self.predictions
            .retain(|it| it.delay == 0 || it.phase >= moment.phase);
        self.predictions.extend(&predictions);
        predictions
    }

    /// Returns the predictions of the rules about the pages that were `lost` at `moment`. Adds the
    /// pages with which those rules are checked to `checked`.
    fn apply_rules(&mut self, lost: ByAccess<u64>, moment: Moment) -> Vec<Prediction> {
        let mut predictions = Vec::new();
        for rule in &mut self.rules {
            let lost_of_rule = rule.mask & lost[rule.access];
            // A page returns only once per phase, or two nodes could push it back and forth.
            let is_in_time = rule.distance > 0 || moment.time.is_none();
            if rule.position == moment.position && is_in_time && lost_of_rule != 0 {
                let prediction = rule.apply(lost_of_rule, moment.phase);
                self.checked |= prediction.checked;
                predictions.push(prediction);
            }
        }
        remove_covered_reads(&mut predictions);
        predictions
    }

    /// Records that the threads have `lost` read or write access to pages at `moment`. The pages
    /// count as unused until their next fault, which then reveals how many phases after such a loss
    /// they are needed.
    ///
    /// All losses of one phase share an entry. Its `unused` masks shrink as the pages are used,
    /// whereas `unreadable` keeps all pages that have lost read access.
    fn record_loss(&mut self, lost: ByAccess<u64>, moment: Moment) {
        let (position, phase) = (moment.position, moment.phase);
        let at_barrier = if moment.time.is_none() { lost.write } else { 0 };
        match self.losses.last_mut() {
            Some(last) if (last.phase, last.position) == (phase, position) => {
                last.unused.read |= lost.read;
                last.unused.write |= lost.write;
                last.unreadable |= lost.read;
                last.at_barrier = last.at_barrier & !lost.write | at_barrier;
                last.time = moment.time.unwrap_or(last.time);
            }
            _ => self.losses.push(Loss {
                position,
                phase,
                unused: lost,
                unreadable: lost.read,
                at_barrier,
                time: moment.time.unwrap_or(0),
            }),
        }
    }

    /// Learns from a fault when `page` (a mask with one bit) is needed again after its loss. Only
    /// the first use with each kind of access counts.
    pub(super) fn on_fault(&mut self, page: u64, first_use: Use) {
        let Use { access, phase, .. } = first_use;

        // Find the loss after which the page has not had this access yet.
        let Some(loss) = self.losses.iter().find(|it| it.unused[access] & page != 0) else {
            return;
        };
        let position = loss.position;
        let distance = phase.saturating_sub(loss.phase);
        let has_lost_read_access = loss.unreadable & page != 0;
        let was_lost_at_barrier = loss.at_barrier & page != 0;
        let was_lost_early = loss.time <= first_use.delay.max(DELAY_MIN);
        self.set_used(page, access);

        let is_late = first_use.delay > 0;
        if distance == 0 && !was_lost_at_barrier {
            // After a later loss, the threads may have used the page before, as in a reduction.
            if was_lost_early {
                self.withdraw_push(page, first_use);
            }
            return;
        }

        // The timed push has come too late, but one at the barrier has proved to be futile.
        if !is_late && self.has_timed_rule(page, access, position, distance) {
            return;
        }

        // The page may be lost again in the phase of its loss, so the rules for that remain.
        self.remove_from_rules(page, access, |it| {
            it.position == position && (distance > 0 || it.distance == 0)
        });

        // Another node needs the page earlier in this phase if it has taken it at the barrier. It
        // also may if the page is already predicted for reading, and is written only much later.
        let is_shared_in_phase = distance == 0
            || (first_use.timing == Timing::LateWrite
                && has_lost_read_access
                && self.predicts_read(page, position, distance));
        if !is_shared_in_phase {
            let at_barrier = Use {
                delay: 0,
                ..first_use
            };
            self.add_to_rule(page, at_barrier, position, distance);
        } else if is_late && has_lost_read_access {
            // The page's owner has no timed rule, which would compete with those of the readers.
            self.add_to_rule(page, first_use, position, distance);
        }
    }

    /// Stops pushing `page` at the barrier before `next_use`, because another node has taken it
    /// first. In a short phase, a page for writing then follows that node's arrival instead.
    fn withdraw_push(&mut self, page: u64, next_use: Use) {
        let Use { access, phase, .. } = next_use;
        let has_pushed = |it: &Rule| it.delay == 0 && it.used_in + it.distance == phase;
        if next_use.delay > 0 {
            self.remove_from_rules(page, access, has_pushed);
        } else if access == Access::Write
            && let Some(rule) = (self.rules.iter_mut())
                .find(|it| it.access == access && it.mask & page != 0 && has_pushed(it))
        {
            rule.mask &= !page;
            let (position, distance) = (rule.position, rule.distance);
            let delay = DELAY_MIN;
            self.add_to_rule(page, Use { delay, ..next_use }, position, distance);
        }
    }

    /// Returns whether `page` gets a timed push for `access`, `distance` phases after its loss at
    /// `position`.
    fn has_timed_rule(&self, page: u64, access: Access, position: u64, distance: Phase) -> bool {
        self.rules.iter().any(|rule| {
            (rule.position, rule.distance, rule.access) == (position, distance, access)
                && rule.delay > 0
                && rule.mask & page != 0
        })
    }

    /// Returns whether a rule states that `page` is read `distance` phases after its loss at
    /// `position`.
    fn predicts_read(&self, page: u64, position: u64, distance: Phase) -> bool {
        self.rules.iter().any(|rule| {
            (rule.position, rule.distance, rule.access) == (position, distance, Access::Read)
                && rule.mask & page != 0
        })
    }

    /// Removes `page` (a mask with one bit) from the rules for `access` that pass `filter`.
    fn remove_from_rules(&mut self, page: u64, access: Access, filter: impl Fn(&Rule) -> bool) {
        for rule in &mut self.rules {
            if rule.access == access && filter(rule) {
                rule.mask &= !page;
            }
        }
    }

    /// Records that `page` (a mask with one bit) has its `first_use` `distance` phases after its
    /// loss at `position`. Pages with the same access, delay, distance and position share a rule.
    fn add_to_rule(&mut self, page: u64, first_use: Use, position: u64, distance: Phase) {
        let Use { access, delay, .. } = first_use;
        let key = (position, distance, access, delay);
        let has_key = |it: &&mut Rule| (it.position, it.distance, it.access, it.delay) == key;
        if let Some(rule) = self.rules.iter_mut().find(has_key) {
            rule.mask |= page;
            return;
        }

        // The oldest rule makes room if necessary.
        self.rules.truncate(RULES_MAX - 1);
        self.rules.push_front(Rule {
            position,
            distance,
            access,
            delay,
            mask: page,
            learned_in: first_use.phase,
            uses: 0,
            used_in: 0,
            probes: 0,
            failed_probes: 0,
        });
    }

    /// Removes the rules that were created in `phase`.
    pub(super) fn unlearn(&mut self, phase: Phase) {
        self.rules.retain(|it| it.learned_in != phase);
    }

    /// Notes that the pages in `mask` have arrived with `access`, which completes the predictions
    /// that have requested them. Those in `pushed` have arrived without a request due to a fault.
    ///
    /// Returns the mask of those pages that can be mapped immediately. The others stay unmapped, so
    /// that a fault reveals whether and when the threads use them.
    pub(super) fn on_supply(&mut self, mask: u64, pushed: u64, access: Access) -> u64 {
        // A lost page must fault before it counts as used, unless its prediction is trusted. That
        // does not cover a prefetch, whose predictor forgets the pages that do not fault.
        let trusted = pushed & self.predicted_without_check(access);
        self.set_used(trusted, access);
        self.complete_predictions(mask, access);

        let must_fault = self.lost_and_unused(access);
        mask & !must_fault
    }

    /// Returns the pages that are predicted for exactly `access`, and that do not check a rule.
    fn predicted_without_check(&self, access: Access) -> u64 {
        let matching = self.predictions.iter().filter(|it| it.access == access);
        matching.fold(0, |all, it| all | (it.mask & !it.checked))
    }

    /// Iterates over the phases at whose start writes are predicted, each with the mask of the
    /// pages.
    pub(super) fn predicted_writes(&self) -> impl Iterator<Item = (Phase, u64)> {
        let predictions = self.predictions.iter();
        let writes = predictions.filter(|it| it.access == Access::Write && it.delay == 0);
        writes.map(|it| (it.phase, it.mask))
    }

    /// Removes the pages in `mask` from the predictions that `access` satisfies. Write access also
    /// satisfies a predicted read (`Read < Write`).
    fn complete_predictions(&mut self, mask: u64, access: Access) {
        for prediction in self.predictions.iter_mut().filter(|it| it.access <= access) {
            prediction.mask &= !mask;
        }
        self.predictions.retain(|it| it.mask != 0);
    }

    /// Returns the pages that will be supplied without a further request, given that `phase` has
    /// begun. A thread does not wait for a timed push, which the owner may refuse.
    pub(super) fn expected(&self, phase: Phase) -> u64 {
        // The mutant is a deliberate bug that only mutation tests enable.
        let is_certain =
            |it: &&Prediction| it.delay == 0 || mutant::triggers(Mutant::AwaitTimedPush);
        let due = self.predictions.iter().filter(|it| it.phase <= phase);
        let due = due.filter(is_certain);
        due.fold(0, |all, it| all | it.mask)
    }

    /// Returns the pages that have been requested for a later phase than `phase`.
    pub(super) fn predicted_after(&self, phase: Phase) -> u64 {
        let later = self.predictions.iter().filter(|it| it.phase > phase);
        later.fold(0, |all, it| all | it.mask)
    }

    /// Returns the lost pages that have not had an `access` since.
    pub(super) fn lost_and_unused(&self, access: Access) -> u64 {
        self.losses
            .iter()
            .fold(0, |all, it| all | it.unused[access])
    }

    /// Returns the pages that were lost in `phase` or at the barrier before it, and have not had an
    /// `access` since.
    pub(super) fn lost_in(&self, phase: Phase, access: Access) -> u64 {
        let losses = self.losses.iter().filter(|it| it.phase == phase);
        losses.fold(0, |all, it| all | it.unused[access])
    }

    /// Returns the pages that were lost in the middle of `phase`, and have not been written since.
    pub(super) fn lost_during(&self, phase: Phase) -> u64 {
        let loss = self.losses.iter().find(|it| it.phase == phase);
        loss.map_or(0, |it| it.unused.write & !it.at_barrier)
    }

    /// Returns the pages that were lost in the same phase as the page in `mask`, if they have not
    /// had an `access` since.
    pub(super) fn lost_together_with(&self, mask: u64, access: Access) -> Option<u64> {
        let mut unused = self.losses.iter().map(|it| it.unused[access]);
        unused.find(|it| it & mask != 0)
    }

    /// Records that the pages in `mask`, which another node had taken, have been used again with
    /// `access`. The predictor then stops waiting for their faults. A write also counts as a read.
    pub(super) fn set_used(&mut self, mask: u64, access: Access) {
        for loss in &mut self.losses {
            loss.unused.read &= !mask;
            if access == Access::Write {
                loss.unused.write &= !mask;
            }
        }

        // Drop the records of losses whose pages have all been used.
        self.losses
            .retain(|loss| loss.unused.read != 0 || loss.unused.write != 0);
    }

    /// Removes the pages in `mask` from the records of all losses.
    fn forget_losses(&mut self, mask: u64) {
        self.set_used(mask, Access::Write);
    }
}

/// Removes redundant pages from the predicted reads, and drops the predictions that become empty. A
/// page is redundant if a predicted write fetches it no later, because write access includes read
/// access.
fn remove_covered_reads(predictions: &mut Vec<Prediction>) {
    for index in 0..predictions.len() {
        let write = predictions[index];
        if write.access != Access::Write {
            continue;
        }
        for read in predictions.iter_mut() {
            let is_in_time = (write.phase, write.delay) <= (read.phase, read.delay);
            if read.access == Access::Read && is_in_time {
                read.mask &= !write.mask;
            }
        }
    }
    predictions.retain(|it| it.mask != 0);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::testing::Cluster;

    #[test]
    fn pushes_do_not_starve_a_thread_outside_the_team() {
        const PAGE: u64 = 0;
        let mut cluster = Cluster::new();
        for _ in 0..20 {
            cluster.pass_barrier();
            cluster.access(0, PAGE, Access::Write);
            // The team's thread on node 1 waits at the barrier, while another one continues.
            cluster.arrive(1);
            let faults: u64 = (0..50)
                .map(|_| cluster.access(1, PAGE, Access::Write))
                .sum();
            assert!(faults <= 2, "{faults} faults");
        }
    }

    #[test]
    fn a_repeated_transfer_is_predicted_until_a_check_finds_it_unused() {
        let mut history = History::default();
        let mut iterate = |phase, used: u64| {
            let moment = Moment {
                position: 7,
                phase,
                time: None,
            };
            let predicted = history.on_loss(0b1111, Access::Read, moment);
            let mask = predicted.iter().map(|it| it.mask).sum();
            assert!(predicted.iter().all(|it| it.phase == phase + 2));
            let faults = used & !history.on_supply(mask, mask, Access::Read);
            for page in [1, 2, 4, 8].into_iter().filter(|it| it & faults != 0) {
                let first_use = Use {
                    access: Access::Read,
                    phase: phase + 2,
                    delay: 0,
                    timing: Timing::Prompt,
                };
                history.on_fault(page, first_use);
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
