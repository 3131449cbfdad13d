//! The delivery loop of an outbox.
//!
//! ```text
//!   claim and read --> wait until the snapshot is durable --> sink accepts --> sync --> remove
//!     ^    |                                                                              |
//!     |    +-- no entries: done                                                           |
//!     +-----------------------------------------------------------------------------------+
//! ```
//!
//! A station that is declared failed during delivery loses its claim, and another station may
//! deliver the same entries. The old deliverer checks its incarnation before each entry, and
//! removes nothing once it has lost the claim. It can still deliver one entry concurrently with its
//! successor. Only the sink can prevent that, so a sink that both can reach must enforce mutual
//! exclusion, as [`Journal`](super::Journal) does.

use plurix_wire::mutant::{self, Mutant};

use super::queue::{self, Batch};
use super::{Entry, Sink};
use crate::error::{Error, ErrorKind, Result};
use crate::station::Station;

/// How a delivery ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The outbox is now empty. Contains the number of entries removed, including those that the
    /// sink already had.
    Done(u64),
    /// Another live station has claimed this outbox.
    Claimed,
}

impl Station {
    /// Delivers the entries of an outbox to `on_entry` and removes them, until the outbox is empty.
    /// Entries are delivered in order, outside any transaction, and only once they are durable. An
    /// outbox that does not exist counts as empty. This call waits for the page server's disk but
    /// not for new entries; use [`wait_for_update`](Self::wait_for_update) for those.
    ///
    /// The first station that delivers from an outbox claims it, until its incarnation ends or it
    /// calls [`release_outbox`](Self::release_outbox).
    ///
    /// # Errors
    /// [`ErrorKind::NotDelivered`] if `on_entry` fails; all earlier entries have been delivered.
    /// After an error of [`transaction`](Self::transaction), entries may be delivered again.
    pub fn deliver(
        &mut self,
        outbox: &str,
        mut on_entry: impl FnMut(&Entry) -> std::io::Result<()>,
    ) -> Result<Delivery> {
        self.deliver_to(outbox, &mut on_entry)
    }

    /// Like [`deliver`](Self::deliver), but for a [`Sink`], which can skip entries that it already
    /// has.
    ///
    /// # Errors
    /// [`ErrorKind::SinkMismatch`] if the sink has recorded more entries than were ever pushed, and
    /// the errors of [`deliver`](Self::deliver).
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
                return Err(Error::from(ErrorKind::SinkMismatch {
                    outbox: outbox.to_owned(),
                    last_number: sink.last_number(),
                    pushed: batch.pushed,
                }));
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
                return Err(Error::from(ErrorKind::NotDelivered {
                    outbox: outbox.to_owned(),
                    number,
                    source,
                }));
            }
        }
    }

    /// Releases this station's claim on an outbox, so that another station can deliver it.
    pub fn release_outbox(&mut self, outbox: &str) -> Result<()> {
        self.transaction(|tx| queue::release(tx, outbox))
    }

    /// Passes a batch to the sink while the claim is valid. Returns the last entry that the sink
    /// has accepted and synced, and the entry number and error of any failure.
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
