//! Transfers a checkpoint to another store, for backups and for snapshot transfer.
//!
//! The checkpoint's files and the [`shards`] of its team checkpoints are copied unchanged, along
//! with a [`descriptor`], from which [`import`] builds a store. The files are immutable, so a later
//! checkpoint requires copying only its new files.

mod descriptor;
mod import;
mod shards;

pub use descriptor::CheckpointDescriptor;
pub use import::Part;
pub use shards::ShardFile;
