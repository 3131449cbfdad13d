//! The requests that other caches, or this one, have made in advance for a later phase. A *phase*
//! is the interval between two barriers of the program.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Access, NodeId, Pages, Phase, Request};

#[derive(Debug, Default)]
pub(super) struct EarlyRequests {
    by_block: BTreeMap<u64, Vec<Request>>,
    /// The phase and the block of each request, and of some that have been cancelled.
    schedule: BTreeSet<(Phase, u64)>,
}

impl EarlyRequests {
    /// Stores `request`. It is merged with a similar one, or a transfer would stay as fragmented as
    /// it was learned.
    pub(super) fn insert(&mut self, request: Request) {
        self.schedule.insert((request.phase, request.pages.block));
        let requests = self.by_block.entry(request.pages.block).or_default();
        let key = |it: &Request| (it.phase, it.requester, it.claim);
        match requests.iter_mut().find(|it| key(it) == key(&request)) {
            Some(similar) => similar.pages.mask |= request.pages.mask,
            None => requests.push(request),
        }
    }

    /// Removes and returns the requests for the phases up to `last` that pass `is_due`.
    pub(super) fn take_due(
        &mut self,
        last: Phase,
        is_due: impl Fn(&Request) -> bool,
    ) -> Vec<Request> {
        let mut due = Vec::new();
        let candidates = Vec::from_iter(self.schedule.extract_if(..=(last, u64::MAX), |_| true));
        for (phase, block) in candidates {
            let Some(requests) = self.by_block.get_mut(&block) else {
                continue;
            };
            let taken = Vec::from_iter(requests.extract_if(.., |it| it.phase == phase));
            if requests.is_empty() {
                self.by_block.remove(&block);
            }
            for request in taken.into_iter().filter(|it| it.pages.mask != 0) {
                if is_due(&request) {
                    due.push(request);
                } else {
                    self.insert(request);
                }
            }
        }
        due
    }

    /// Cancels the requests of `requester` that are satisfied because it gets `access` to `pages`
    /// now. It no longer expects an answer to those, which could take the pages from another node.
    pub(super) fn cancel(&mut self, requester: NodeId, pages: Pages, access: Access) {
        for request in self.by_block.get_mut(&pages.block).into_iter().flatten() {
            if request.requester == requester && Access::from(request.claim) <= access {
                request.pages.mask &= !pages.mask;
            }
        }
    }
}
