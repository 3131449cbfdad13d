//! Transfers a checkpoint to another store, for backups and for snapshot transfer.
//!
//! [`file_copy`] copies the checkpoint's files unchanged, along with a descriptor. The descriptor
//! names the [`shards`] of team checkpoints, and its [`header`] holds what a store keeps in its
//! identity file: the heap size and the latest term and generation.

mod file_copy;
mod header;
mod import;
mod shards;

pub use file_copy::{CheckpointDescriptor, CheckpointFileRef, import_files};
pub use import::Imported;
pub use shards::{FileRange, ShardSource};
