//! The mask of a `signalfd(2)`. The pending signals belong to the process that reads them.

use std::os::fd::OwnedFd;

use serde::{Deserialize, Serialize};

use super::{Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result};
use crate::tracer::Target;
use crate::{procfs, sys};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Signalfd(u64);

impl Kind for Signalfd {
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.path == *"anon_inode:[signalfd]")
    }

    fn capture(file: &OpenFile, _: &mut Target<'_>) -> Result<Self> {
        match procfs::field(&file.info, "sigmask", 16) {
            Some(mask) => Ok(Self(mask)),
            None => file.refuse(),
        }
    }

    fn create(&self, _: &Creation<'_>) -> Result<OwnedFd> {
        sys::descriptors::signalfd(self.0, libc::SFD_CLOEXEC).context(RESTORE)
    }
}
