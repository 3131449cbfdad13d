//! The data that a rollback restores: deleted files, and the [old contents](before_image) of
//! overwritten ones. They are in one hidden [directory] for each epoch and file system.

mod before_image;
mod copy;
mod directory;

pub(crate) use before_image::{BeforeImage, Extent, Reader, Source};
pub(crate) use copy::{copy_range, copy_sparse, duplicate};
pub(crate) use directory::{BackupDirectory, BackupName, Backups, delete, keeping_time};
