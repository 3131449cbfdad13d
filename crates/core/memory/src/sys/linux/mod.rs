//! Linux backend of views: page protection and the page fault signal handler.

#![allow(unsafe_code)]

mod app_mapping;
mod mprotect;
mod signals;
mod trap_baseline;
mod userfault;

use std::io;

use plurix_sys::mapping::linux::{Mapped, anonymous, map_pages, memfd, read_write};
use rustix::io::Errno;
use rustix::mm::ProtFlags;

use super::{AccessControl, Backend, heap_bytes_max};
use crate::view::{FixedAddresses, Mechanism};
use app_mapping::AppMapping;

pub(crate) use signals::{AlternateStack, install_fault_handler};
pub use trap_baseline::TrapBaseline;

/// Creates the memory of a view, with all pages inaccessible to the application.
pub(super) fn view(
    bytes: usize,
    mechanism: Mechanism,
    placement: Option<&FixedAddresses>,
) -> io::Result<Box<dyn AccessControl>> {
    if bytes as u64 > heap_bytes_max(Backend::Native) {
        return Err(Errno::FBIG.into());
    }
    match mechanism {
        Mechanism::Userfault => Ok(Box::new(userfault::Userfault::new(bytes, placement)?)),
        Mechanism::Mprotect => Ok(Box::new(mprotect::Mprotect::new(bytes, placement)?)),
        Mechanism::Emulated => super::emulated::emulated_view(bytes),
    }
}

/// Maps a new memfd twice: with `protection` for the application, and writable for the protocol.
fn map_twice(
    bytes: usize,
    protection: ProtFlags,
    placement: Option<&FixedAddresses>,
) -> io::Result<(AppMapping, Mapped)> {
    let memory = memfd("plurix-view", bytes)?;
    let app = AppMapping::map(&memory, bytes, protection, placement)?;
    Ok((app, map_pages(&memory, bytes, read_write())?))
}
