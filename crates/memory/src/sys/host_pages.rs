//! Pages that several views have: of processes of one host by a memfd, of one process by an allocation.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use super::emulated::{self, Allocation};
use super::{AccessControl, native};

/// See the module's text.
pub(crate) enum HostPages {
    Native(OwnedFd),
    Emulated(Arc<Allocation>),
}

impl HostPages {
    /// So many zeros.
    pub(crate) fn create(bytes: usize) -> io::Result<Self> {
        Ok(Self::Native(native::create_host_pages(bytes)?))
    }

    /// Those of another process, if there are so many.
    pub(crate) fn open(pages: OwnedFd, bytes: usize) -> io::Result<Self> {
        native::check_sealed_size(&pages, bytes)?;
        Ok(Self::Native(pages))
    }

    pub(crate) fn emulated(bytes: usize) -> io::Result<Self> {
        Ok(Self::Emulated(Arc::new(emulated::heap(bytes)?)))
    }

    /// By which others map them.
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

/// A descriptor that another process has, which must be of the same user.
pub(crate) fn open_descriptor(pid: u32, descriptor: u32) -> io::Result<OwnedFd> {
    let path = format!("/proc/{pid}/fd/{descriptor}");
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    Ok(file.into())
}
