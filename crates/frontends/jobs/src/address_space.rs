//! Allocates a job's address range in the heap. The first worker does this and the others wait, so
//! that a job never holds more than one range while it starts.

use std::time::Duration;

use plurix::{ErrorKind, Ptr, Station, Transaction};

use crate::catalog::{self, Block};
use crate::record::{Page, Record, running_record};
use crate::{Job, JobError, slots};

/// Maximum time between two checks of whether a job's memory is, or can be, allocated.
const RETRY_PERIOD: Duration = Duration::from_millis(100);

impl Job {
    /// Returns the job's memory, which starts as zeros, for the worker in slot `slot_index`. Waits
    /// while other jobs occupy the address space, and reports that in [`Job::waiting`]. Returns
    /// `None` if the job has ended, or has restarted with more workers.
    ///
    /// # Errors
    /// [`JobError::AddressSpace`] if the memory does not fit and no other job will free any.
    pub fn ensure_memory(
        &self,
        station: &mut Station,
        slot_index: usize,
    ) -> Result<Option<Ptr<[Page]>>, JobError> {
        loop {
            let memory = station.transaction(|tx| {
                let current = self.current(tx)?;
                current.map(|at| Ok(tx.get(at)?.memory)).transpose()
            })?;
            if memory.is_none_or(|memory| !memory.is_null()) {
                return Ok(memory);
            }
            if slot_index != 0 || !self.allocate(station)? {
                station.wait_for_update(RETRY_PERIOD)?;
            }
        }
    }

    /// Returns the job's record, unless the job has ended or has restarted with more workers.
    fn current(&self, tx: &Transaction<'_>) -> plurix::Result<Option<Ptr<Record>>> {
        match running_record(tx, self.number)? {
            Some(at) if tx.get(at)?.epoch == self.epoch => Ok(Some(at)),
            _ => Ok(None),
        }
    }

    /// Tries to allocate the job's memory. Returns `false` if the job must wait for address space.
    fn allocate(&self, station: &mut Station) -> Result<bool, JobError> {
        // Allocate a whole buddy block. Otherwise small, long-lived allocations could occupy the
        // rest of the block and prevent its reuse for the next job.
        let bytes = self.layout.full_range().len().next_power_of_two();
        let others_hold_memory =
            |tx: &mut Transaction<'_>| catalog::others_hold_memory(tx, self.number);
        // Check for other jobs' memory before the allocation as well as after it. Another job may
        // free its memory right after the allocation fails, and this job must then retry.
        let can_wait = station.transaction(others_hold_memory)?;
        let block = match Block::reserve(station, bytes) {
            Err(error) if matches!(error.kind(), ErrorKind::OutOfMemory { .. }) => {
                if can_wait || station.transaction(others_hold_memory)? {
                    station.transaction(|tx| self.set_wanted(tx, bytes))?;
                    return Ok(false);
                }
                let bytes = bytes as u64;
                return Err(JobError::AddressSpace { bytes });
            }
            reserved => reserved?,
        };
        // Zero the block by discarding its pages, because writing zeros would transfer every page.
        station.discard(block.bytes, |tx| block.check_owner(tx).map(|()| true))?;
        station.transaction(|tx| {
            let memory = Block::adopt(Some(block), tx)?;
            self.set_wanted(tx, 0)?;
            match self.current(tx)? {
                Some(at) if tx.get(at)?.memory.is_null() => {
                    let pages = (bytes / size_of::<Page>()) as u64;
                    tx.get_mut(at)?.memory = Ptr::slice_at(memory.offset(), pages);
                    Ok(())
                }
                _ => catalog::release(tx, memory, 0),
            }
        })?;
        Ok(true)
    }

    /// Publishes how many bytes of address space the job is waiting for. Zero ends the wait.
    fn set_wanted(&self, tx: &mut Transaction<'_>, bytes: usize) -> plurix::Result<()> {
        if let Some(slot) = slots::slot(tx, self.number, 0)?
            && tx.get(slot)?.wanted_bytes != bytes as u64
        {
            tx.get_mut(slot)?.wanted_bytes = bytes as u64;
        }
        Ok(())
    }
}
