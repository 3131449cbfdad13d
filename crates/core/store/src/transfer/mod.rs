//! Exports a checkpoint as one self-contained file and imports such a file as a new store.
//! [`file_copy`] transfers a checkpoint by copying its files unchanged instead.
//!
//! ```text
//!   store ──export──▶ FILE.new ──fsync, rename──▶ FILE ──verify, import──▶ a new store
//! ```
//!
//! An export is a checkpoint file that contains all pages and has a different [`header`]. That
//! header holds what a store keeps in its identity file: the heap size and the latest term and
//! generation. The [`shards`] of team checkpoints precede the header.

mod export;
mod file_copy;
mod header;
mod import;
mod shards;

pub use export::{ExportOptions, Exported};
pub use file_copy::{CheckpointDescriptor, CheckpointFileRef, import_files};
pub use import::{ImportOptions, Imported, import};
pub use shards::{FileRange, ShardSource};
