//! The heap representation of an outbox: a queue of entries, numbered by position, and the
//! deliverer's claim.
//!
//! Producers and the deliverer use opposite ends of the queue, which are in different cache lines.
//! They conflict only when the queue is nearly empty, or in the allocator when entries are freed.

use plurix_wire::{CommitNumber, Incarnation};

use super::Entry;
use crate::collections::HeapQueue;
use crate::error::Result;
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Maximum number of entries that are delivered and removed together, and therefore of entries that
/// are redelivered after a failure.
const BATCH_MAX: usize = 256;
/// A batch ends with the entry that brings it to this size, in bytes.
const BATCH_BYTES: usize = 1 << 20;

/// The root object of an outbox. Its type and field names are part of the stored fingerprint.
#[plain]
struct Record {
    entries: HeapQueue<Ptr<[u8]>>,
    /// The incarnation that has claimed delivery, or zero.
    claimer: u64,
}

/// Entries that a deliverer has read from an outbox.
pub(super) struct Batch {
    /// The incarnation that read the batch.
    pub(super) claimer: Incarnation,
    /// The snapshot at which the batch was read.
    pub(super) snapshot: CommitNumber,
    /// Total number of entries ever pushed.
    pub(super) pushed: u64,
    pub(super) entries: Vec<Entry>,
}

/// Access to an outbox within a transaction.
#[derive(Debug)]
pub struct Outbox<'t, 's> {
    tx: &'t mut Transaction<'s>,
    entries: HeapQueue<Ptr<[u8]>>,
}

impl<'s> Transaction<'s> {
    /// Returns the outbox called `name` (1 to 64 bytes), creating it if necessary. An outbox is a
    /// root of the heap, so no other root may have the same name.
    pub fn outbox<'t>(&'t mut self, name: &str) -> Result<Outbox<'t, 's>> {
        let entries = match self.find_root::<Record>(name)? {
            Some(record) => self.get(record)?.entries,
            None => {
                let entries = HeapQueue::create(self)?;
                let claimer = 0;
                let record = self.alloc(Record { entries, claimer })?;
                self.set_root(name, record)?;
                entries
            }
        };
        Ok(Outbox { tx: self, entries })
    }
}

impl Outbox<'_, '_> {
    /// Appends an entry and returns the number that it will have if the transaction commits.
    pub fn push(&mut self, content: &[u8]) -> Result<u64> {
        let content = self.tx.alloc_slice_from(content)?;
        self.entries.push(self.tx, content)?;
        self.pushed()
    }

    /// Returns the total number of entries ever pushed, which is also the number of the last entry.
    pub fn pushed(&self) -> Result<u64> {
        self.entries.pushed(self.tx)
    }

    /// Returns the number of entries that have been delivered and removed.
    pub fn removed(&self) -> Result<u64> {
        self.entries.popped(self.tx)
    }
}

/// Claims the outbox for this station and reads the next batch. Returns `None` if another live
/// station holds the claim. An outbox that does not exist is treated as empty.
pub(super) fn claim(tx: &mut Transaction<'_>, name: &str) -> Result<Option<Batch>> {
    let mut batch = Batch {
        claimer: tx.incarnation(),
        snapshot: tx.snapshot(),
        pushed: 0,
        entries: Vec::new(),
    };
    let Some(record) = tx.find_root::<Record>(name)? else {
        return Ok(Some(batch));
    };
    let Record { entries, claimer } = *tx.get(record)?;
    if entries.is_empty(tx)? {
        return Ok(Some(batch));
    }
    if claimer != tx.incarnation().0 {
        if tx.is_alive(Incarnation(claimer)) {
            return Ok(None);
        }
        tx.get_mut(record)?.claimer = tx.incarnation().0;
    }
    batch.pushed = entries.pushed(tx)?;
    let first = entries.popped(tx)? + 1;
    let mut bytes = 0;
    for (number, content) in (first..).zip(entries.iter(tx)?).take(BATCH_MAX) {
        let content = tx.get(*content?)?.to_vec();
        bytes += content.len();
        batch.entries.push(Entry { number, content });
        if bytes >= BATCH_BYTES {
            break;
        }
    }
    Ok(Some(batch))
}

/// Removes the delivered entries up to and including number `through`. Returns false, without
/// removing anything, if `claimer` has lost the claim.
pub(super) fn remove(
    tx: &mut Transaction<'_>,
    name: &str,
    claimer: Incarnation,
    through: u64,
) -> Result<bool> {
    let record = *tx.get(tx.root::<Record>(name)?)?;
    if record.claimer != claimer.0 || tx.incarnation() != claimer {
        return Ok(false);
    }
    for _ in record.entries.popped(tx)?..through {
        if let Some(content) = record.entries.pop(tx)? {
            tx.free(content)?;
        }
    }
    Ok(true)
}

/// Releases the claim if this station holds it.
pub(super) fn release(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    if let Some(record) = tx.find_root::<Record>(name)?
        && tx.get(record)?.claimer == tx.incarnation().0
    {
        tx.get_mut(record)?.claimer = 0;
    }
    Ok(())
}
