//! Inspection, pruning, export and import of the checkpoints in a page server's directory.
//!
//! Inspection and export work while the page server is running. Pruning requires it to be stopped.
//! An export is a single file that can be imported into another directory or on another machine.
//!
//! ```no_run
//! # use plurix_server as plurix;
//! use std::path::Path;
//!
//! fn main() -> Result<(), plurix::checkpoints::InspectError> {
//!     let found = plurix::checkpoints::inspect("heap")?;
//!     for checkpoint in found.checkpoints() {
//!         println!("{} holds {} pages", checkpoint.id, checkpoint.pages);
//!     }
//!     let options = plurix::checkpoints::ExportOptions::default();
//!     let shards = &mut plurix::checkpoints::ShardReader::new("heap", None);
//!     found.export(None, Path::new("heap.plurix"), options, shards, &mut |_, _| {})?;
//!     Ok(())
//! }
//! ```

use std::io;
use std::path::{Path, PathBuf};

pub use plurix_store::{
    CheckpointDiff, CheckpointFileError, CheckpointFileInfo, ExportOptions, Exported, FileRange,
    FileState, FileVerification, ImportError, Imported, InspectError, Inspector, LEASE_PREFIX,
    LOCK_FILE, PageDiff, Progress, Pruned, ShardSource,
};
use plurix_store::{ImportOptions, RealDisk};
use plurix_wire::ClusterId;
pub use plurix_wire::{CacheLineMask, PageNumber};

pub use crate::shards::{RemoteShards, ShardReader};

/// Opens the checkpoints in `dir` for inspection. A page server may be running there.
pub fn inspect(dir: impl Into<PathBuf>) -> Result<Inspector, InspectError> {
    Inspector::open(&RealDisk::new(dir))
}

/// Removes all but the latest `keep` checkpoints in `dir`. At least two are always retained.
///
/// # Errors
/// Returns an [`InspectError`], for example if a page server is running in `dir`. No checkpoint is
/// changed in that case.
pub fn prune(dir: impl Into<PathBuf>, keep: usize) -> Result<Pruned, InspectError> {
    plurix_store::prune(&mut RealDisk::new(dir), keep)
}

/// Verifies the exported checkpoint in `file`, and creates a heap directory from it in `dir`.
///
/// If `is_new_cluster` is set, the heap gets a new cluster id, so that members of the original
/// cluster cannot mistake it for their own.
pub fn import(
    file: &Path,
    dir: impl Into<PathBuf>,
    segment_bytes: u64,
    is_new_cluster: bool,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let cluster = is_new_cluster.then(random_cluster_id).transpose();
    let cluster = cluster.map_err(|source| ImportError::System { source })?;
    let options = ImportOptions {
        cluster,
        segment_bytes,
    };
    plurix_store::import(file, &mut RealDisk::new(dir), options, progress)
}

/// Generates the id of a new cluster.
pub(crate) fn random_cluster_id() -> io::Result<ClusterId> {
    let mut cluster = [0; 16];
    getrandom::fill(&mut cluster).map_err(io::Error::other)?;
    Ok(ClusterId(cluster))
}
