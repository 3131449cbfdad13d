//! Persistent storage of a page server: data directory, lock, identity file, write-ahead log (WAL)
//! and checkpoints. Acknowledged commits survive the failures that the durability mode covers. The
//! pages of team checkpoints are separate from the heap, in a [`ShardStore`].
//!
//! ```text
//!          create_or_open            replay             append(Term)
//!  nothing ──────────────▶ opened ───────────▶ replayed ────────────▶ leading ──▶ append(Clean)
//!                                                            append · maintain · sync
//! ```
//!
//! A [`Store`] is generic over its [`Disk`]. [`RealDisk`] uses a file system directory, and
//! [`simulated`] provides an in-memory disk that can crash, fill up and corrupt data on demand. The
//! code above that trait is deterministic: the caller supplies the boot id, cluster id and time.
//!
//! WAL records are copied into a preallocated, memory-mapped segment, with the first word written
//! last. A record therefore survives `kill -9` as soon as [`Store::append`] returns, needs no
//! system call, and cannot fail on a full disk. [`Store::maintain`] allocates space ahead of time
//! in the background. See `docs/file-format.md` for the file formats.
//!
//! **Invariant**: replay yields a prefix of the appended records, in append order, that contains
//! every commit reported by the last successful [`Store::sync`]. Otherwise replay fails with an
//! error that names the file and byte offset.

mod checkpoint;
mod checkpoint_file;
mod directory;
mod disk;
mod error;
mod identity;
mod inspect;
mod manifest;
mod options;
mod preamble;
mod read_buffers;
mod real;
mod record_order;
mod repair;
mod replay;
mod segment;
mod shard_reads;
mod shards;
pub mod simulated;
mod store;
mod sync_frontier;
mod transfer;
mod wal;

pub use checkpoint::{CheckpointRequest, CollectedPage, RecoveryBase, Skipped, StoredPages};
pub use checkpoint_file::CHECKPOINT_FILE_VERSION;
pub use directory::{LEASE_PREFIX, LOCK_FILE, TIMELINE_FILE, VERSION_FILE, is_launcher_file};
pub use disk::{Directory, Disk, Files, Job, NewSegment, ReadFiles, SegmentFile, UnsyncedRange};
pub use error::{AppendError, FileError, StoreError, UnreadablePage};
pub use identity::{BootId, FORMAT_VERSION, HARD_STATE_FILE};
pub use inspect::{FileState, FileVerification, Inspector, Progress};
pub use manifest::{Checkpoint, CheckpointFileInfo, Origin};
pub use options::Options;
pub use real::{
    MappedSegment, RealDisk, StoreOnlyDirectory, boot_id, install_snapshot, mark_recovering,
    prepare_incoming_dir, remove_heap, shard_directory,
};
pub use replay::{Damage, Recovered};
pub use shard_reads::LocalShards;
pub use shards::{SHARDS_DIRECTORY, ShardStore, ShardWriter};
pub use store::{CheckpointEstimate, DiskPressure, Store};
pub use transfer::{CheckpointDescriptor, Part, ShardFile};
pub use wal::LogSpace;
