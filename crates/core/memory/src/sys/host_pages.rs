//! Backing store for host-shared memory: a memfd that several processes map, or an allocation that
//! emulated views in one process share.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use plurix_sys::mapping::{Allocation, check_sealed_size, sealed_memfd};

use super::AccessControl;

/// Pages that are shared by several views.
pub(crate) enum HostPages {
    Native(OwnedFd),
    Emulated(Arc<Allocation>),
}

impl HostPages {
    /// Creates `bytes` of zeroed pages.
    pub(crate) fn create(bytes: usize) -> io::Result<Self> {
        Ok(Self::Native(sealed_memfd("plurix-common", bytes)?))
    }

    /// Wraps another process's memfd, after checking that it is sealed and has size `bytes`.
    pub(crate) fn open(pages: OwnedFd, bytes: usize) -> io::Result<Self> {
        check_sealed_size(&pages, bytes)?;
        Ok(Self::Native(pages))
    }

    pub(crate) fn emulated(bytes: usize) -> io::Result<Self> {
        Ok(Self::Emulated(Arc::new(Allocation::new(bytes)?)))
    }

    /// Returns the memfd through which other processes map the pages, or `None` if emulated.
    pub(crate) fn descriptor(&self) -> Option<&OwnedFd> {
        match self {
            Self::Native(descriptor) => Some(descriptor),
            Self::Emulated(_) => None,
        }
    }

    pub(super) fn emulated_view(&self) -> io::Result<Box<dyn AccessControl>> {
        match self {
            Self::Native(_) => Err(io::ErrorKind::Unsupported.into()),
            Self::Emulated(pages) => Ok(Box::new(Arc::clone(pages))),
        }
    }
}

/// Opens a file descriptor of another process through `/proc`. The process must have the same user.
pub(crate) fn open_descriptor(pid: u32, descriptor: u32) -> io::Result<OwnedFd> {
    let path = format!("/proc/{pid}/fd/{descriptor}");
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    Ok(file.into())
}
