//! The data directory of a store-only page server. Besides the shards, it holds the file `store`,
//! which names the cluster that they belong to.

use std::path::Path;

use plurix_wire::ClusterId;

use super::RealDisk;
use crate::directory::{TEMP_SUFFIX, checked_entries, lock};
use crate::disk::Disk as _;
use crate::error::StoreError;
use crate::identity::{self, FORMAT_VERSION, Identity};
use crate::preamble::Metadata;

const NAME: &str = "store";

impl Metadata for ClusterId {
    const MAGIC: &str = "PLURIXSO";
    const VERSION: u32 = FORMAT_VERSION;
}

/// The data directory of a store-only page server, locked until dropped.
pub struct StoreOnlyDirectory(RealDisk);

impl StoreOnlyDirectory {
    /// Opens or creates the directory, and returns it with the cluster that it belongs to, if any.
    /// It may be the directory of a former voter, whose heap is then left unchanged.
    pub fn open(dir: &Path) -> Result<(Self, Option<ClusterId>), StoreError> {
        let mut disk = RealDisk::new(dir);
        let directory = disk.directory();
        let is_own = |entry: &String| entry.strip_suffix(TEMP_SUFFIX).unwrap_or(entry) == NAME;
        if !directory.list("").is_ok_and(|it| it.iter().any(is_own)) {
            checked_entries(&*directory)?;
        }
        lock(&mut disk)?;
        let cluster = match ClusterId::load(&*directory, NAME)? {
            None => Identity::load(&*directory, identity::NAME)?.map(|it| it.cluster),
            found => found,
        };
        Ok((Self(disk), cluster))
    }

    /// Durably records that the directory belongs to `cluster`.
    pub fn set_cluster(&self, cluster: ClusterId) -> Result<(), StoreError> {
        Ok(self.0.directory().replace(NAME, &cluster.to_bytes())?)
    }
}
