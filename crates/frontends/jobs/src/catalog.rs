//! Lists in the heap that index jobs and their memory, so that no operation takes time or space
//! proportional to the number of jobs ever submitted.
//!
//! | root | holds |
//! |---|---|
//! | `programs/active` | jobs that are running, or whose memory has not been collected yet |
//! | `programs/retained` | finished jobs whose record and output are still available |
//! | `programs/blocks` | large blocks that belong to no record: uploads in progress, and garbage |
//!
//! **Invariant**: every large block is reachable from a record or from `programs/blocks`, and moves
//! between them in one transaction. A crash therefore leaks nothing.

use plurix::{ErrorKind, Incarnation, Plain, Ptr, Result, Station, Transaction, plain};

use crate::record::{directory, record};

pub(crate) const ACTIVE: &str = "programs/active";
pub(crate) const RETAINED: &str = "programs/retained";
const BLOCKS: &str = "programs/blocks";
/// Number of bytes written per transaction, well below the maximum commit size.
pub(crate) const PIECE_BYTES: usize = 1 << 20;

/// A finished job that has not expired.
#[plain]
pub(crate) struct Retained {
    pub(crate) number: u64,
    /// Size of the job's output, in bytes.
    pub(crate) bytes: u64,
}

/// A heap block that no job record references. It can be freed once the session `owner` has ended
/// and `job` is no longer active.
#[plain]
#[derive(PartialEq, Eq)]
pub(crate) struct Block {
    pub(crate) bytes: Ptr<[u8]>,
    /// The session that is filling the block, or zero.
    owner: u64,
    /// The job whose workers may still write to the block, or zero.
    pub(crate) job: u64,
    /// The snapshot number at which the block was added to the list. It distinguishes successive
    /// blocks at the same address.
    since: u64,
}

fn read<T: Plain>(tx: &Transaction<'_>, name: &str) -> Result<Option<Vec<T>>> {
    let found = tx.find_root::<[T]>(name)?;
    found.map(|list| Ok(tx.get(list)?.to_vec())).transpose()
}

/// Replaces the list under the heap root `name` with `values`.
pub(crate) fn write<T: Plain>(tx: &mut Transaction<'_>, name: &str, values: &[T]) -> Result<()> {
    if let Some(old) = tx.find_root::<[T]>(name)? {
        tx.free(old)?;
    }
    let new = tx.alloc_slice_from(values)?;
    tx.set_root(name, new)
}

/// Returns the numbers of the jobs that are running or whose memory has not been garbage-collected
/// yet, in ascending order.
pub(crate) fn active(tx: &Transaction<'_>) -> Result<Vec<u64>> {
    if let Some(active) = read(tx, ACTIVE)? {
        return Ok(active);
    }
    // A heap from an earlier version of Plurix has no list of active jobs. Those versions never
    // freed a job's memory, so every job counts as active.
    Ok((1..=directory(tx)?.map_or(0, |directory| directory.last)).collect())
}

/// Returns the finished jobs that have not expired, in the order in which they were collected.
pub(crate) fn retained(tx: &Transaction<'_>) -> Result<Vec<Retained>> {
    Ok(read(tx, RETAINED)?.unwrap_or_default())
}

/// Returns the numbers of all jobs that have not expired, in ascending order.
pub(crate) fn all(tx: &Transaction<'_>) -> Result<Vec<u64>> {
    let mut numbers = active(tx)?;
    numbers.extend(retained(tx)?.iter().map(|job| job.number));
    numbers.sort_unstable();
    Ok(numbers)
}

pub(crate) fn blocks(tx: &Transaction<'_>) -> Result<Vec<Block>> {
    Ok(read(tx, BLOCKS)?.unwrap_or_default())
}

/// Returns the first unreferenced block that no live session or active job can still write to.
pub(crate) fn garbage(tx: &Transaction<'_>) -> Result<Option<Block>> {
    let active = active(tx)?;
    let is_garbage = |block: &Block| !block.has_owner(tx) && !active.contains(&block.job);
    Ok(blocks(tx)?.into_iter().find(is_garbage))
}

/// Returns whether a job other than `number` holds memory that will eventually be freed.
pub(crate) fn others_hold_memory(tx: &Transaction<'_>, number: u64) -> Result<bool> {
    for other in active(tx)?.into_iter().filter(|other| *other != number) {
        if let Some(at) = record(tx, other)?
            && !(tx.get(at)?.memory.is_null() && tx.get(at)?.is_running())
        {
            return Ok(true);
        }
    }
    Ok(blocks(tx)?.iter().any(|block| block.job == 0))
}

/// Marks the block `bytes` as garbage, which the collector frees once `job` is no longer active.
/// Does nothing for a null pointer.
pub(crate) fn release(tx: &mut Transaction<'_>, bytes: Ptr<[u8]>, job: u64) -> Result<()> {
    if !bytes.is_empty() {
        Block::list(tx, bytes, 0, job)?;
    }
    Ok(())
}

impl Block {
    fn list(tx: &mut Transaction<'_>, bytes: Ptr<[u8]>, owner: u64, job: u64) -> Result<Self> {
        let since = tx.snapshot().0;
        let block = Self {
            bytes,
            owner,
            job,
            since,
        };
        let mut blocks = blocks(tx)?;
        blocks.push(block);
        write(tx, BLOCKS, &blocks)?;
        Ok(block)
    }

    /// Allocates a block with unspecified contents. The collector frees the block if this session
    /// ends without [adopting](Self::adopt) it.
    pub(crate) fn reserve(station: &mut Station, length: usize) -> Result<Self> {
        station.transaction(|tx| {
            let bytes = tx.reserve_slice(length)?;
            Self::list(tx, bytes, tx.incarnation().0, 0)
        })
    }

    /// Reserves a block and fills it with `bytes`. Returns `None` if `bytes` is empty.
    pub(crate) fn upload(station: &mut Station, bytes: &[u8]) -> Result<Option<Self>> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let block = Self::reserve(station, bytes.len())?;
        block.write(station, 0, bytes)?;
        Ok(Some(block))
    }

    /// Writes `bytes` at `offset` of a reserved block, with one transaction per 1 MiB.
    pub(crate) fn write(self, station: &mut Station, offset: usize, bytes: &[u8]) -> Result<()> {
        for (index, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
            let start = offset + index * PIECE_BYTES;
            let part = self.bytes.range(start..start + piece.len());
            let part = part.expect("the block was reserved for these bytes");
            station.transaction(|tx| {
                self.check_owner(tx)?;
                tx.set_slice(part, piece)
            })?;
        }
        Ok(())
    }

    /// Removes a reserved block from the list of unreferenced blocks and returns its bytes. The
    /// caller must store them in a job record in the same transaction.
    pub(crate) fn adopt(block: Option<Self>, tx: &mut Transaction<'_>) -> Result<Ptr<[u8]>> {
        let Some(block) = block else {
            return Ok(Ptr::null());
        };
        block.check_owner(tx)?;
        block.unlist(tx)?;
        Ok(block.bytes)
    }

    /// Turns a reserved block that was not adopted into garbage.
    pub(crate) fn abandon(self, tx: &mut Transaction<'_>) -> Result<()> {
        if self.unlist(tx)? {
            release(tx, self.bytes, 0)?;
        }
        Ok(())
    }

    /// Removes the block from the list of unreferenced blocks. Returns whether it was listed.
    pub(crate) fn unlist(self, tx: &mut Transaction<'_>) -> Result<bool> {
        let mut blocks = blocks(tx)?;
        let Some(index) = blocks.iter().position(|block| *block == self) else {
            return Ok(false);
        };
        blocks.remove(index);
        write(tx, BLOCKS, &blocks).map(|()| true)
    }

    fn has_owner(self, tx: &Transaction<'_>) -> bool {
        self.owner != 0 && tx.is_alive(Incarnation(self.owner))
    }

    /// Fails if the session that reserved the block has ended, because the collector may have freed
    /// the block since.
    pub(crate) fn check_owner(self, tx: &Transaction<'_>) -> Result<()> {
        if self.owner != tx.incarnation().0 {
            return Err(ErrorKind::NotRun.into());
        }
        Ok(())
    }
}
