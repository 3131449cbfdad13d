//! Regular files, directories and stateless devices, which are opened again by their names.

use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};

use super::{Creation, Kind, OpenFile};
use crate::error::Result;
use crate::files::{NamedFile, is_unlinked};
use crate::tracer::Target;

/// Devices that have no state.
const STATELESS_DEVICES: [&str; 5] = [
    "/dev/null",
    "/dev/zero",
    "/dev/full",
    "/dev/random",
    "/dev/urandom",
];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Named(pub(super) NamedFile);

/// Returns whether `file` still has the name under which it was opened, or is a regular file with
/// another hard link whose path is known.
fn has_known_name(file: &OpenFile, process: &Target<'_>) -> bool {
    !is_unlinked(&file.path)
        || (file.metadata.is_file() && process.files.other_name(file.metadata.ino()).is_some())
}

impl Kind for Named {
    fn matches(file: &OpenFile, process: &Target<'_>) -> Result<bool> {
        let is_reachable_file =
            has_known_name(file, process) && (file.is_ordinary() || file.is_path_only());
        let is_stateless_device = STATELESS_DEVICES.iter().any(|it| file.path == **it);
        Ok(is_reachable_file || is_stateless_device)
    }

    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let location = match process.files.other_name(file.metadata.ino()) {
            Some(name) if is_unlinked(&file.path) => name.clone(),
            _ => process.files.root().locate(&file.path),
        };
        Ok(Self(NamedFile::new(location)))
    }

    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        Ok(self.0.open(context.root, context.flags)?.into())
    }
}
