//! Linux backend of views: page protection and the page fault signal handler.

#![allow(unsafe_code)]

mod mprotect;
mod signals;
mod userfault;

use std::io;

use plurix_sys::mapping::linux::{Mapped, anonymous, map_pages, memfd, read_write};
use rustix::io::Errno;
use rustix::mm::ProtFlags;

use super::{AccessControl, Backend, heap_bytes_max};
use crate::view::Mechanism;

pub(crate) use signals::{AlternateStack, install_fault_handler};

/// Creates the memory of a view, with all pages inaccessible to the application.
pub(super) fn view(bytes: usize, mechanism: Mechanism) -> io::Result<Box<dyn AccessControl>> {
    if bytes as u64 > heap_bytes_max(Backend::Native) {
        return Err(Errno::FBIG.into());
    }
    match mechanism {
        Mechanism::Userfault => Ok(Box::new(userfault::Userfault::new(bytes)?)),
        Mechanism::Mprotect => Ok(Box::new(mprotect::Mprotect::new(bytes)?)),
        Mechanism::Emulated => super::emulated::emulated_view(bytes),
    }
}

/// Maps a new memfd twice: with `protection` for the application, and writable for the protocol.
fn map_twice(bytes: usize, protection: ProtFlags) -> io::Result<(Mapped, Mapped)> {
    let memory = memfd("plurix-view", bytes)?;
    let app = map_pages(&memory, bytes, protection)?;
    Ok((app, map_pages(&memory, bytes, read_write())?))
}
