//! The requests that other caches, or this one, have made in advance for a later phase. A *phase*
//! is the interval between two barriers of the program.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Access, Micros, NodeId, Pages, Phase, Request};

#[derive(Debug, Default)]
pub(super) struct EarlyRequests {
    by_block: BTreeMap<u64, Vec<Request>>,
    /// The phase and the block of each request, and of some that have been cancelled.
    schedule: BTreeSet<(Phase, u64)>,
    /// The requests that have a [delay](Request::delay). They are few.
    timed: Vec<Request>,
}

impl EarlyRequests {
    /// Stores `request`. It is merged with a similar one, or a transfer would stay as fragmented as
    /// it was learned.
    pub(super) fn insert(&mut self, request: Request) {
        if request.delay > 0 {
            self.timed.push(request);
            return;
        }
        self.schedule.insert((request.phase, request.pages.block));
        let requests = self.by_block.entry(request.pages.block).or_default();
        let key = |it: &Request| (it.phase, it.requester, it.claim);
        match requests.iter_mut().find(|it| key(it) == key(&request)) {
            Some(similar) => similar.pages.mask |= request.pages.mask,
            None => requests.push(request),
        }
    }

    /// Removes and returns the requests for the phases up to `last`.
    pub(super) fn take_due(&mut self, last: Phase) -> Vec<Request> {
        let mut due = Vec::new();
        for (phase, block) in self.schedule.extract_if(..=(last, u64::MAX), |_| true) {
            let Some(requests) = self.by_block.get_mut(&block) else {
                continue;
            };
            let taken = requests.extract_if(.., |it| it.phase == phase);
            due.extend(taken.filter(|it| it.pages.mask != 0));
            if requests.is_empty() {
                self.by_block.remove(&block);
            }
        }
        due
    }

    /// Returns the size of the pages that nodes other than `own_id` have requested for the start
    /// of `phase`, in bytes.
    pub(super) fn bytes_for_others(&self, phase: Phase, own_id: NodeId) -> usize {
        let blocks = self.schedule.range((phase, 0)..=(phase, u64::MAX));
        let requests = blocks.filter_map(|(_, block)| self.by_block.get(block));
        let is_push = |it: &&Request| it.phase == phase && it.requester != own_id;
        let pushes = requests.flatten().filter(is_push);
        pushes.map(|it| it.pages.bytes()).sum()
    }

    /// Removes and returns the timed requests for `phase` whose delay is at most `passed`. First
    /// drops the requests for earlier phases, and the pages in the mask that `refused` returns for
    /// their block, so that no timer is set for those.
    pub(super) fn take_timed(
        &mut self,
        phase: Phase,
        passed: Micros,
        mut refused: impl FnMut(Pages) -> u64,
    ) -> Vec<Request> {
        for request in self.timed.iter_mut().filter(|it| it.phase == phase) {
            request.pages.mask &= !refused(request.pages);
        }
        self.timed
            .retain(|it| it.phase >= phase && it.pages.mask != 0);
        let is_due = |it: &mut Request| it.phase == phase && it.delay <= passed;
        Vec::from_iter(self.timed.extract_if(.., is_due))
    }

    /// Returns the shortest delay of the timed requests for `phase`.
    pub(super) fn shortest_delay(&self, phase: Phase) -> Option<Micros> {
        let of_phase = self.timed.iter().filter(|it| it.phase == phase);
        of_phase.map(|it| it.delay).min()
    }

    /// Cancels the requests of `requester` that are satisfied because it gets `access` to `pages`
    /// now. It no longer expects an answer to those, which could take the pages from another node.
    pub(super) fn cancel(&mut self, requester: NodeId, pages: Pages, access: Access) {
        let untimed = self.by_block.get_mut(&pages.block).into_iter().flatten();
        for request in untimed.chain(&mut self.timed) {
            if request.requester == requester && Access::from(request.claim) <= access {
                request.pages.mask &= !request.pages.overlap(pages);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Claim;
    use crate::cache::NO_OPTIONAL_PAGES;

    #[test]
    fn a_refused_request_needs_no_timer() {
        let mut requests = EarlyRequests::default();
        let request = |mask, delay| Request {
            requester: 1,
            pages: Pages { block: 0, mask },
            optional: NO_OPTIONAL_PAGES,
            claim: Claim::Write,
            phase: 7,
            delay,
            age: Request::OLDEST_AGE,
        };
        requests.insert(request(0b01, 128));
        requests.insert(request(0b11, 256));

        let refused = |_| 0b01;
        assert_eq!(requests.take_timed(7, 0, refused), []);
        assert_eq!(requests.shortest_delay(7), Some(256));
        assert_eq!(requests.take_timed(7, 256, refused), [request(0b10, 256)]);
    }
}
