//! Delivering an outbox: claim, read, wait until durable, hand over, remove.
//!
//! ```text
//!   claim and read --> wait until the snapshot is durable --> sink takes each --> settle --> remove
//!     ^    |                                                                                   |
//!     |    +-- nothing there: done                                                             |
//!     +----------------------------------------------------------------------------------------+
//! ```
//!
//! A station that was taken for dead while it delivers has lost its claim, and another one may
//! deliver the same entries. It finds out before the next entry, if it can, and removes nothing.
//! That it may hand over one entry beside its successor, nobody outside of the sink can prevent; a
//! sink that both can reach must let one in at a time, as [`Journal`](super::Journal) does.

use plurix_wire::mutant::{self, Mutant};

use super::queue::{self, Batch};
use super::{Entry, Sink};
use crate::error::{ErrorKind, Result};
use crate::station::Station;

/// How a delivery ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// So many entries were handed over or known to the sink, and removed; there are no more.
    Done(u64),
    /// A station that is alive delivers this outbox.
    Claimed,
}

impl Station {
    /// Hands over the entries of an outbox to `take`, in order and outside of any transaction, once
    /// each is durable, and removes them; until there are none. Where nothing was ever pushed, there
    /// are none. Waits for the page server's disk, not for new entries: for these,
    /// [`wait_for_update`](Self::wait_for_update).
    ///
    /// The first station that delivers an outbox claims it, until its life ends or it
    /// [gives the claim back](Self::release_outbox).
    ///
    /// # Errors
    /// [`ErrorKind::NotDelivered`] if `take` returns an error: those before it are delivered.
    /// As [`transaction`](Self::transaction); what was handed over may then come again.
    pub fn deliver(
        &mut self,
        outbox: &str,
        mut on_entry: impl FnMut(&Entry) -> std::io::Result<()>,
    ) -> Result<Delivery> {
        self.deliver_to(outbox, &mut on_entry)
    }

    /// [`deliver`](Self::deliver) to a sink that may remember what it has.
    ///
    /// # Errors
    /// As [`deliver`](Self::deliver); [`ErrorKind::SinkMismatch`] if the sink has more than was ever
    /// pushed.
    pub fn deliver_to(&mut self, outbox: &str, sink: &mut dyn Sink) -> Result<Delivery> {
        let mut delivered = 0;
        loop {
            let Some(batch) = self.transaction(|tx| queue::claim(tx, outbox))? else {
                return Ok(Delivery::Claimed);
            };
            if batch.entries.is_empty() {
                return Ok(Delivery::Done(delivered));
            }
            if sink.last_number() > batch.pushed {
                return Err(ErrorKind::SinkMismatch {
                    outbox: outbox.to_owned(),
                    last_number: sink.last_number(),
                    pushed: batch.pushed,
                }
                .into());
            }
            if !mutant::triggers(Mutant::DeliverEarly) {
                self.wait_durable(batch.snapshot, None)?;
            }
            let (accepted, failure) = self.deliver_batch(&batch, sink);
            if let Some(last) = accepted {
                let still_claimed =
                    self.transaction(|tx| queue::remove(tx, outbox, batch.claimer, last.number))?;
                if still_claimed {
                    delivered += last.number - batch.entries[0].number + 1;
                }
            }
            if let Some((number, source)) = failure {
                return Err(ErrorKind::NotDelivered {
                    outbox: outbox.to_owned(),
                    number,
                    source,
                }
                .into());
            }
        }
    }

    /// Lets another station deliver an outbox that this one has claimed.
    pub fn release_outbox(&mut self, outbox: &str) -> Result<()> {
        self.transaction(|tx| queue::release(tx, outbox))
    }

    /// Hands over a batch, as long as the claim holds; returns the last entry that the sink has for
    /// certain, and at which number it failed, if it did.
    fn deliver_batch<'b>(
        &self,
        batch: &'b Batch,
        sink: &mut dyn Sink,
    ) -> (Option<&'b Entry>, Option<(u64, std::io::Error)>) {
        let mut accepted = None;
        let mut failure = None;
        for entry in &batch.entries {
            if self.incarnation() != batch.claimer {
                break;
            }
            if entry.number > sink.last_number()
                && let Err(error) = sink.accept(entry)
            {
                failure = Some((entry.number, error));
                break;
            }
            accepted = Some(entry);
        }
        match accepted.map(|_| sink.sync()) {
            Some(Err(error)) => (None, failure.or(Some((batch.entries[0].number, error)))),
            Some(Ok(())) | None => (accepted, failure),
        }
    }
}
