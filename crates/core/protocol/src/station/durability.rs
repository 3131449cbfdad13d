//! Tracks which commits are durable on the page server, and requests durability notifications.

use plurix_wire::message::{Batch, Request};
use plurix_wire::{CommitNumber, Generation};

use super::Station;

impl Station {
    /// Returns the latest commit that is known to survive a power failure of the page server,
    /// together with all earlier commits. Only a manual restore of a checkpoint can undo these
    /// commits.
    #[must_use]
    pub fn durable(&self) -> CommitNumber {
        self.durable
    }

    /// Returns whether a [`request_durable`](Self::request_durable) is outstanding. Used by test
    /// oracles.
    #[must_use]
    pub fn has_durable_request(&self) -> bool {
        self.durable_request.is_some()
    }

    /// Asks the leader for prompt notification when [`durable`](Self::durable) reaches `through`.
    ///
    /// The request carries over to later sessions unless the heap is rolled back. Returns `false`,
    /// and sends nothing, if `through` is later than the latest commit known to the station.
    pub fn request_durable(&mut self, through: CommitNumber) -> bool {
        if through > self.cache.through() {
            return false;
        }
        if through > self.durable && self.durable_request < Some(through) {
            self.durable_request = Some(through);
            self.request(Request::Durable { through });
        }
        true
    }

    /// Limits `durable` to `common_prefix` if the session starts or resumes in a different
    /// generation. Beyond that commit, the same number may denote different commits in the two
    /// generations.
    pub(super) fn clamp_durable(&mut self, generation: Generation, common_prefix: CommitNumber) {
        if std::mem::replace(&mut self.durable_generation, generation) != generation {
            self.durable = self.durable.min(common_prefix);
        }
    }

    /// Records the durable position reported in `batch`.
    pub(super) fn update_durable(&mut self, batch: &Batch) {
        self.durable = self.durable.max(batch.durable);
        self.durable_request.take_if(|it| *it <= self.durable);
    }

    /// Resends the outstanding durability request when a session starts or resumes, because the
    /// leader may not have received it.
    pub(super) fn resend_durable_request(&mut self) {
        if let Some(through) = self.durable_request {
            self.request(Request::Durable { through });
        }
    }
}
