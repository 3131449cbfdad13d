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

pub(crate) const ACTIVE: &str = "programs/active";
pub(crate) const RETAINED: &str = "programs/retained";
const BLOCKS: &str = "programs/blocks";
/// Number of bytes written per transaction, well below the maximum commit size.
const PIECE_BYTES: usize = 1 << 20;
/// The owner of a block that is garbage.
const NO_OWNER: u64 = 0;

/// A finished job that has not expired.
#[plain]
pub(crate) struct Retained {
    pub(crate) number: u64,
    /// Size of the job's output, in bytes.
    pub(crate) bytes: u64,
}

/// A heap block that no job record references. It can be freed once the session `owner` has ended.
#[plain]
#[derive(PartialEq, Eq)]
pub(crate) struct Block {
    pub(crate) bytes: Ptr<[u8]>,
    /// The session that is filling the block, or `NO_OWNER`.
    owner: u64,
    /// The snapshot number at which the block was added to the list. It distinguishes successive
    /// blocks at the same address.
    since: u64,
}

/// Returns the list under the heap root `name`, which is empty if that root does not exist.
fn read<T: Plain>(tx: &Transaction<'_>, name: &str) -> Result<Vec<T>> {
    match tx.find_root::<[T]>(name)? {
        Some(list) => Ok(tx.get(list)?.to_vec()),
        None => Ok(Vec::new()),
    }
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
    read(tx, ACTIVE)
}

/// Returns the finished jobs that have not expired, in the order in which they were collected.
pub(crate) fn retained(tx: &Transaction<'_>) -> Result<Vec<Retained>> {
    read(tx, RETAINED)
}

/// Returns the numbers of all jobs that have not expired, in ascending order.
pub(crate) fn all(tx: &Transaction<'_>) -> Result<Vec<u64>> {
    let mut numbers = active(tx)?;
    numbers.extend(retained(tx)?.iter().map(|job| job.number));
    numbers.sort_unstable();
    Ok(numbers)
}

/// Returns the large blocks that belong to no job record: uploads in progress, and garbage.
pub(crate) fn blocks(tx: &Transaction<'_>) -> Result<Vec<Block>> {
    read(tx, BLOCKS)
}

/// Returns the first unreferenced block that no live session can still write to.
pub(crate) fn garbage(tx: &Transaction<'_>) -> Result<Option<Block>> {
    Ok(blocks(tx)?.into_iter().find(|block| !block.has_owner(tx)))
}

/// Marks the block `bytes` as garbage, which the collector frees. Does nothing for a null pointer.
pub(crate) fn release(tx: &mut Transaction<'_>, bytes: Ptr<[u8]>) -> Result<()> {
    if !bytes.is_empty() {
        Block::list(tx, bytes, NO_OWNER)?;
    }
    Ok(())
}

impl Block {
    /// Adds the block `bytes` to the heap's list of blocks that no job refers to, so that a crash
    /// cannot leak it. The garbage collector frees a listed block once the session `owner` has
    /// ended. `NO_OWNER` makes it garbage immediately.
    fn list(tx: &mut Transaction<'_>, bytes: Ptr<[u8]>, owner: u64) -> Result<Self> {
        // The commit number distinguishes this entry from a later one for the same address.
        let since = tx.snapshot().0;
        let block = Self {
            bytes,
            owner,
            since,
        };
        let mut blocks = blocks(tx)?;
        blocks.push(block);
        write(tx, BLOCKS, &blocks)?;
        Ok(block)
    }

    /// Copies `bytes` to a new block in the heap, in several transactions, because the size of a
    /// commit is limited. Returns `None` if `bytes` is empty.
    ///
    /// The block is listed as belonging to this session. The caller must [adopt](Self::adopt) it
    /// into a job's record, or the garbage collector frees it when the session ends.
    pub(crate) fn upload(station: &mut Station, bytes: &[u8]) -> Result<Option<Self>> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let block = station.transaction(|tx| {
            let reserved = tx.reserve_slice(bytes.len())?;
            Self::list(tx, reserved, tx.incarnation().0)
        })?;
        for (index, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
            let start = index * PIECE_BYTES;
            let part = block.bytes.range(start..start + piece.len());
            let part = part.expect("the block was reserved for these bytes");
            station.transaction(|tx| {
                // After a reconnect, the block may have been freed, and must not be written.
                block.check_owner(tx)?;
                tx.set_slice(part, piece)
            })?;
        }
        Ok(Some(block))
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
            release(tx, self.bytes)?;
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
        write(tx, BLOCKS, &blocks)?;
        Ok(true)
    }

    /// Returns whether the session that is filling the block is still alive.
    fn has_owner(self, tx: &Transaction<'_>) -> bool {
        self.owner != NO_OWNER && tx.is_alive(Incarnation(self.owner))
    }

    /// Fails if the session that reserved the block has ended, because the collector may have freed
    /// the block since.
    fn check_owner(self, tx: &Transaction<'_>) -> Result<()> {
        if self.owner != tx.incarnation().0 {
            return Err(ErrorKind::NotRun.into());
        }
        Ok(())
    }
}
