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

mod ballot;
mod chain;
mod checkpoint;
mod directory;
mod disk;
mod error;
mod fields;
mod frontier;
mod identity;
mod image;
mod inspect;
mod log;
mod manifest;
mod options;
mod preamble;
mod real;
mod repair;
mod replay;
mod segment;
pub mod simulated;
mod store;
mod transfer;

pub use checkpoint::{Base, CollectedPage, Cut, PassedOver, Pruned, StoredPages, prune};
pub use directory::TIMELINE_FILE;
pub use disk::{Directory, Disk, Files, Job, LockError, NewSegment, SegmentFile, Unsynced};
pub use error::{
    AppendError, CheckpointError, FileError, ImageError, ImportError, InspectError, NewerVersion,
    NoSuchCheckpoint, OpenError, ReplayError, RestoreError, UnreadablePage,
};
pub use identity::{BootId, FORMAT_VERSION};
pub use image::{Codec, IMAGE_VERSION};
pub use inspect::{
    Difference, ImageFile, ImageState, ImageVerdict, Inspection, PageDifference, Progress, Snapshot,
};
pub use log::Space;
pub use manifest::{Checkpoint, Origin};
pub use options::Options;
pub use real::{
    Confirmed, MappedSegment, RealDisk, WitnessStore, adopt, boot_id, cast_doubt, incoming,
    remove_heap,
};
pub use replay::{Recovered, Torn};
pub use store::{Outlook, Pressure, Store};
pub use transfer::{
    Description, ExportOptions, Exported, ImageCopy, ImportOptions, Imported, copy_heap, import,
    import_copies,
};
