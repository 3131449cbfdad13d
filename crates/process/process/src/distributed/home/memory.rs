//! The process's own address space, which is the main memory behind the nodes' caches.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use plurix_coherence::{Contents, Pages};

use crate::distributed::layout::Layout;
use crate::error::{Context as _, Error, Result};
use crate::tracer::{Process, Tracee};
use crate::{PAGE_BYTES, sys};

/// Returns whether the link to a `descriptor` in `/proc` refers to the memory of a process.
pub(super) fn is_memory_file(descriptor: &Path) -> bool {
    std::fs::read_link(descriptor).is_ok_and(|it| it.starts_with("/proc") && it.ends_with("mem"))
}

/// Fails if the program could access its memory through a descriptor, which bypasses the caches.
pub(super) fn check_descriptors(process: &Process) -> Result<()> {
    let entries = std::fs::read_dir(format!("/proc/{}/fd", process.id()));
    let mut descriptors = entries.into_iter().flatten().flatten();
    match descriptors.any(|it| is_memory_file(&it.path())) {
        true => Err(Error::Unsupported("has /proc/self/mem open".to_owned())),
        false => Ok(()),
    }
}

/// Reads pages. Those that are not mapped are zero; a node may prefetch them during an `munmap`.
pub(super) fn load(process: &Process, pages: Pages) -> Result<Contents> {
    let mut bytes = vec![0; pages.bytes()];
    let ranges = Vec::from_iter(pages.ranges());
    let copied = sys::read_memory(process.id(), &ranges, &mut bytes).unwrap_or(0);
    if copied < bytes.len() {
        // This also reads pages that the program itself may not read at the moment.
        let memory = File::open(format!("/proc/{}/mem", process.id()));
        let memory = memory.context("read the program's memory")?;
        let chunks = pages.addresses().zip(bytes.chunks_mut(PAGE_BYTES as usize));
        for (address, page) in chunks.skip(copied / PAGE_BYTES as usize) {
            let _ = memory.read_exact_at(page, address);
        }
    }
    Ok(Contents::new(pages, bytes))
}

/// Writes pages, except those that no longer exist.
pub(super) fn store(process: &Process, contents: &Contents) -> Result<()> {
    let main = Tracee::main(process.id());
    for (range, bytes) in contents
        .runs()
        .filter(|it| main.write(it.0.start, it.1).is_err())
    {
        let layout = Layout::read(process.id(), &process.executable()?.vdso.range)?;
        let addresses = range.step_by(PAGE_BYTES as usize);
        for (address, page) in addresses.zip(bytes.chunks(PAGE_BYTES as usize)) {
            let written = main.write(address, page);
            // A prefetched page beyond the end of a file is mapped, but cannot have been written.
            if layout.find(address).is_some() && page.iter().any(|it| *it != 0) {
                written.context("write to the program's memory")?;
            }
        }
    }
    Ok(())
}
