//! The addresses that the companions of a job publish in the heap, in order to find each other.

use plurix::net::Address;
use plurix::{Incarnation, Result, Transaction};

use super::UnmodifiedState;
use crate::record::root;

fn contact_root(number: u64, slot: usize) -> String {
    format!("{}/contact/{slot}", root(number))
}

/// How a worker of an unmodified job can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contact {
    /// The worker's session.
    pub incarnation: Incarnation,
    /// The address of its [`WorkerEndpoint`](plurix::team::job::WorkerEndpoint).
    pub address: Address,
    /// Names the worker in messages.
    pub name: String,
}

impl Contact {
    /// Stores this contact for worker `slot` of job `number`, unless the job has been removed.
    pub fn publish(&self, tx: &mut Transaction<'_>, number: u64, slot: usize) -> Result<()> {
        Self::remove(tx, number, slot)?;
        if !UnmodifiedState::exists(tx, number)? {
            return Ok(());
        }
        let text = format!("{}\n{}\n{}", self.incarnation.0, self.address, self.name);
        let bytes = tx.alloc_slice_from(text.as_bytes())?;
        tx.set_root(&contact_root(number, slot), bytes)
    }

    /// Returns the contact of worker `slot` of job `number`, if that worker is alive.
    pub fn find(tx: &Transaction<'_>, number: u64, slot: usize) -> Result<Option<Self>> {
        let Some(bytes) = tx.find_root::<[u8]>(&contact_root(number, slot))? else {
            return Ok(None);
        };
        let text = String::from_utf8_lossy(tx.get(bytes)?);
        Ok(Self::parse(&text).filter(|contact| tx.is_alive(contact.incarnation)))
    }

    /// Parses the stored form of a contact, which has one line for each field.
    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        Some(Self {
            incarnation: Incarnation(lines.next()?.parse().ok()?),
            address: lines.next()?.parse().ok()?,
            name: lines.next()?.to_owned(),
        })
    }

    /// Removes the contact of worker `slot` of job `number`, if it has one.
    pub(super) fn remove(tx: &mut Transaction<'_>, number: u64, slot: usize) -> Result<()> {
        let name = contact_root(number, slot);
        if let Some(bytes) = tx.find_root::<[u8]>(&name)? {
            tx.free(bytes)?;
            tx.remove_root(&name)?;
        }
        Ok(())
    }
}
