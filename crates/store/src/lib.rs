//! A page server's disk: its directory, lock, identity and commit log, so that what was answered
//! is still there after the failures that the durability promises to survive.
//!
//! ```text
//!          create_or_open            replay             append(Term)
//!  nothing ──────────────▶ opened ───────────▶ replayed ────────────▶ leading ──▶ append(Clean)
//!                                                            append · maintain · sync
//! ```
//!
//! A [`Store`] is generic over its [`Disk`]: [`RealDisk`] is a directory of a file system,
//! [`simulated`] one in memory that crashes, fills up and decays on demand. Above that trait
//! nothing knows a clock, randomness or the environment: boot id, cluster id and time are passed in.
//!
//! A log record reaches its segment by plain stores into a mapped, preallocated file, its first
//! word last. So it survives `kill -9` the moment [`Store::append`] returns, takes no system call,
//! and cannot meet a full disk; [`Store::maintain`] meets it early, in the background. The formats
//! are drawn in `docs/file-format.md`.
//!
//! **Invariant**: what a replay hands out is a prefix of what was appended, in order, and contains
//! every commit that the last successful [`Store::sync`] reported; anything else is an error that
//! names file and byte.

mod checkpoint;
mod checkpoint_file;
mod directory;
mod disk;
mod error;
mod fields;
mod hard_state;
mod identity;
mod inspect;
mod manifest;
mod options;
mod preamble;
mod real;
mod record_order;
mod repair;
mod replay;
mod segment;
pub mod simulated;
mod store;
mod sync_frontier;
mod transfer;
mod wal;

pub use checkpoint::{
    CheckpointRequest, CollectedPage, Pruned, RecoveryBase, Skipped, StoredPages, prune,
};
pub use checkpoint_file::{CHECKPOINT_FILE_VERSION, Codec};
pub use directory::TIMELINE_FILE;
pub use disk::{Directory, Disk, Files, Job, LockError, NewSegment, SegmentFile, UnsyncedRange};
pub use error::{
    AppendError, CheckpointError, CheckpointFileError, FileError, ImportError, InspectError,
    NewerVersion, NoSuchCheckpoint, OpenError, ReplayError, RestoreError, UnreadablePage,
};
pub use identity::{BootId, FORMAT_VERSION};
pub use inspect::{
    CheckpointDiff, CheckpointFileInfo, FileState, FileVerification, Inspector, PageDiff, Progress,
    Snapshot,
};
pub use manifest::{Checkpoint, Origin};
pub use options::Options;
pub use real::{
    MappedSegment, RealDisk, WitnessState, WitnessStore, boot_id, install_snapshot,
    mark_recovering, prepare_incoming_dir, remove_heap,
};
pub use replay::{Recovered, TornTail};
pub use store::{CheckpointEstimate, DiskPressure, Store};
pub use transfer::{
    CheckpointDescriptor, CheckpointFileRef, ExportOptions, Exported, ImportOptions, Imported,
    import, import_files, import_replica,
};
pub use wal::LogSpace;
