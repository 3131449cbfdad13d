//! Inspection of the checkpoints in a page server's directory.
//!
//! Inspection works while the page server is running.
//!
//! ```no_run
//! # use plurix_server as plurix;
//! fn main() -> Result<(), plurix::checkpoints::StoreError> {
//!     let found = plurix::checkpoints::inspect("heap")?;
//!     for checkpoint in found.checkpoints() {
//!         println!("{} holds {} pages", checkpoint.id, checkpoint.pages);
//!     }
//!     Ok(())
//! }
//! ```

use std::io;
use std::path::{Path, PathBuf};

pub use plurix_store::{
    CheckpointFileInfo, FileState, FileVerification, Inspector, LEASE_PREFIX, LOCK_FILE, Progress,
    ShardFile, StoreError, VERSION_FILE, is_launcher_file,
};
use plurix_store::{Options, RealDisk, Store, boot_id};
use plurix_wire::ClusterId;

pub use crate::shards::{RemoteShards, ShardReader, required_shards};

/// Opens the checkpoints in `dir` for inspection. A page server may be running there.
pub fn inspect(dir: impl Into<PathBuf>) -> Result<Inspector, StoreError> {
    Inspector::open(&RealDisk::new(dir))
}

/// Reduces the heap in `dir` to its latest checkpoint, if that includes `commit`. Later commits are
/// lost. A replica is left unchanged, because its log must match those of its peers. Fails if a
/// page server is running there.
pub fn shrink(dir: &Path, commit: u64) -> io::Result<()> {
    let found = inspect(dir).map_err(io::Error::other)?;
    let latest = found.checkpoints().last();
    if latest.is_none_or(|it| it.stamp.number.0 < commit) {
        return Ok(());
    }
    let options = Options::new(found.heap_bytes(), found.cluster(), boot_id()?);
    let store = Store::create_or_open(RealDisk::new(dir), options).map_err(io::Error::other)?;
    if store.hard_state().map_err(io::Error::other)?.is_some() {
        return Ok(());
    }
    store.shrink().map_err(io::Error::other)
}

/// Generates the id of a new cluster.
pub(crate) fn random_cluster_id() -> io::Result<ClusterId> {
    let mut cluster = [0; 16];
    getrandom::fill(&mut cluster).map_err(io::Error::other)?;
    Ok(ClusterId(cluster))
}
