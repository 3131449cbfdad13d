//! The data directory of a store-only page server. Besides the shards, it holds the file `store`,
//! which names the cluster that they belong to.
//!
//! ```text
//!  0          8         12      16           32
//! +----------+---------+-------+------------+
//! | PLURIXSO | version | crc32 | cluster id |
//! | u8 × 8   | u32     | u32   | u8 × 16    |
//! +----------+---------+-------+------------+
//! ```

use std::path::Path;

use plurix_wire::ClusterId;

use super::RealDisk;
use crate::directory::{
    TEMP_SUFFIX, checked_entries, contains, is_store, lock, read_file, read_identity,
};
use crate::disk::Disk as _;
use crate::error::OpenError;
use crate::preamble;

const NAME: &str = "store";
const MAGIC: &[u8; 8] = b"PLURIXSO";
const VERSION: u32 = 1;
const BYTES: usize = 32;
/// Upper bound on the size of the file in any format version.
const BYTES_MAX: u64 = 4096;

/// The data directory of a store-only page server, locked until dropped.
pub struct StoreOnlyDirectory(RealDisk);

impl StoreOnlyDirectory {
    /// Opens or creates the directory, and returns it with the cluster that it belongs to, if any.
    /// It may be the directory of a former voter, whose heap is then left unchanged.
    pub fn open(dir: &Path) -> Result<(Self, Option<ClusterId>), OpenError> {
        let mut disk = RealDisk::new(dir);
        let directory = disk.directory();
        let is_own = |entry: &String| entry.strip_suffix(TEMP_SUFFIX).unwrap_or(entry) == NAME;
        if !directory.list("").is_ok_and(|it| it.iter().any(is_own)) {
            checked_entries(&*directory)?;
        }
        lock(&mut disk)?;
        let cluster = if contains(&*directory, NAME)? {
            let file = directory.path(NAME);
            let bytes = read_file(&*directory, NAME, BYTES_MAX)?.unwrap_or_default();
            let decoded = preamble::decode(&bytes, MAGIC, VERSION, "expected magic bytes PLURIXSO");
            let damaged = |reason| OpenError::IdentityDamaged {
                file: file.clone(),
                reason,
            };
            Some(decoded.map_err(|error| error.in_file(&file, VERSION, damaged))?)
        } else if is_store(&directory.list("")?) {
            Some(read_identity(&*directory)?.cluster)
        } else {
            None
        };
        Ok((Self(disk), cluster))
    }

    /// Durably records that the directory belongs to `cluster`.
    pub fn set_cluster(&self, cluster: ClusterId) -> Result<(), OpenError> {
        let bytes = preamble::encode(MAGIC, VERSION, &cluster, BYTES);
        Ok(self.0.directory().replace(NAME, &bytes)?)
    }
}
