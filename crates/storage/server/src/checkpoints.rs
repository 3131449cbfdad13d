//! Inspection of the checkpoints in a page server's directory.
//!
//! Inspection works while the page server is running.
//!
//! ```no_run
//! # use plurix_server as plurix;
//! fn main() -> Result<(), plurix::checkpoints::InspectError> {
//!     let found = plurix::checkpoints::inspect("heap")?;
//!     for checkpoint in found.checkpoints() {
//!         println!("{} holds {} pages", checkpoint.id, checkpoint.pages);
//!     }
//!     Ok(())
//! }
//! ```

use std::io;
use std::path::PathBuf;

use plurix_store::RealDisk;
pub use plurix_store::{
    CheckpointFileError, CheckpointFileInfo, FileRange, FileState, FileVerification, Imported,
    InspectError, Inspector, LEASE_PREFIX, LOCK_FILE, Progress, ShardSource,
};
use plurix_wire::ClusterId;

pub use crate::shards::{RemoteShards, ShardReader};

/// Opens the checkpoints in `dir` for inspection. A page server may be running there.
pub fn inspect(dir: impl Into<PathBuf>) -> Result<Inspector, InspectError> {
    Inspector::open(&RealDisk::new(dir))
}

/// Generates the id of a new cluster.
pub(crate) fn random_cluster_id() -> io::Result<ClusterId> {
    let mut cluster = [0; 16];
    getrandom::fill(&mut cluster).map_err(io::Error::other)?;
    Ok(ClusterId(cluster))
}
