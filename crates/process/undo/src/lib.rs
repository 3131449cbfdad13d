//! Returns a job's files to their state at a checkpoint, without harming the data of others.
//!
//! The job changes its files in place, so other processes see the changes as usual. An *epoch* is
//! the time since the last checkpoint was captured. A file or directory is *new* if the job has
//! created it in this epoch, and *old* otherwise. The undo log does not store the inverse of each
//! operation. It stores the state at the start of the epoch, as far as that is about to be lost
//! (Wang et al., "Checkpointing and its applications", FTCS 1995), and who has changed it since.
//!
//! ```text
//!   Operation ─▶ Recorder ─▶ records ─▶ journal ─▶ Host        rollback: scan ─▶ plan ─▶ apply
//!                   │           ▼          ▼                              ▲
//!                backups    change set   shared memory ◀─ granted writes  └ change set of the log
//! ```
//!
//! # Invariants
//!
//! 1. **Claims precede changes.** An old object changes only after its *claim* is durable: its name
//!    and metadata, the bytes that are about to be overwritten, and a backup if it loses its last
//!    name. A name is bound only after it is durably known what that name referred to.
//! 2. **Lost records lose only attribution.** All other records are in shared memory before their
//!    change happens, so they survive a kill. They are durable too, except under a *lazy lease*,
//!    whose durable record bounds the times of the changes that a lost host leaves unrecorded.
//! 3. **Every change has an author.** An object's *version* is compared with the recorded one
//!    before the job changes the object, and before a rollback does. A rollback discards only the
//!    job's own data. It first copies data whose author is unknown.
//! 4. **A conflict changes nothing.** A rollback examines all files before it changes the first.
//! 5. **A rollback is idempotent.** It compares the files with the claims, and assumes neither that
//!    a recorded change has reached the disk, nor that it is the first attempt.
//! 6. **Shared paths are never rolled back.** See [`Policy`].
//! 7. **A failed sync is final.** The kernel reports it only once, so no later checkpoint commits.
//! 8. **The caller's rights decide.** The calling thread makes its own call, unless this process
//!    has [the same rights](Caller::has_same_rights).
//! 9. **Backups are private and bounded.** The job cannot change them, or its `--dir`. They are
//!    freed with their epoch, or forfeited if they need too much space.
//!
//! Invariant 1 assumes that a file system commits changes to directories in their order, as
//! journaling file systems and file servers do.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

mod access;
#[allow(unsafe_code)]
mod arch;
mod backup;
mod checkpoint_files;
mod clean_up;
mod error;
mod former_paths;
mod host;
mod inventory;
mod location;
mod log;
mod mapped_files;
mod mutant;
mod nfs;
mod operation;
mod output_files;
mod outside_commands;
mod pages;
mod procfs;
mod range_set;
mod recorder;
mod repeated_output;
mod rollback;
mod shared_paths;
mod stat;
mod sync;
#[allow(unsafe_code)]
mod sys;
#[cfg(test)]
mod tests;
mod warnings;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use arch::PAGE_BYTES;
pub use checkpoint_files::{Files, Snapshot};
pub use error::{Error, Result};
pub use host::{Durability, Host};
pub use inventory::{
    History, InodeNumbers, Inventory, SharedInventory, Transaction, is_on_file_server,
};
pub use location::{BACKUP_PREFIX, FileId, Location, NamedFile, Root, is_unlinked};
pub use log::grant_table::{GrantTable, slot};
pub use mapped_files::{Epoch, Survey};
pub use operation::{Caller, Creation, Entry, Lock, Operation, Outcome, Write};
pub use output_files::{MESSAGE_PREFIX, OUTPUT_BYTES_MAX};
pub use outside_commands::OutsideWork;
pub use pages::{LoadPages, NAMED_FILES, data_pages, whole_pages};
pub use procfs::strip_deleted;
pub use range_set::RangeSet;
pub use recorder::{Reclaim, Recorder};
pub use repeated_output::{Diverged, LineOrder, Replay};
pub use rollback::Checkpoint;
pub use shared_paths::{OnConflict, Policy};
pub use stat::Stat;
pub use sync::Unsynced;
pub use sys::SharedWords;

/// Returns a random number that is not suitable for secrets.
fn random() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}

/// Locks `mutex`. A panic ends the process, so poisoning carries no information.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
