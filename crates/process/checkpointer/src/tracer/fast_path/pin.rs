//! Pins the descriptors through which a process writes very often, so that the handler checks each
//! write with one system call instead of two.
//!
//! The *handler* is the injected code of the [fast path](super). It normally asks the kernel for
//! the file of a descriptor and its size (`statx`), and for the offset (`lseek`). The file of a
//! *pinned* descriptor is in a table in the handler, and one `FIONREAD` shows that the offset is
//! still the end of that file. If another process changes the size, or the offset moves, the
//! handler makes the complete check again.
//!
//! **Invariant**: a pinned descriptor refers to the file in its table entry. A further seccomp
//! filter stops the calls that can close or replace the descriptor, and each such stop empties the
//! table. So does `lseek`, which could hide another process's append by moving to the new end.
//!
//! A filter cannot be removed, and children inherit it. The handler therefore also performs `close`
//! and `lseek` for descriptors that are not pinned, and a process that creates others gets no pins.

use plurix_undo::FileId;
use rustix::fs::OFlags;

use super::Patcher;
use crate::arch::handler;
use crate::error::{Context as _, Error, Result};
use crate::sys::abi;
use crate::tracer::{HANDLER, Tracee, install_filter, old_kernels, seccomp};

/// Maximum number of filters that pinning adds to a process. Each of them slows down its writes.
const FILTERS_MAX: usize = 4;
/// The descriptor in an unused entry of the table.
const UNPINNED: i64 = -1;
const ACTION: &str = "speed up the writes of the program";

/// Returns the address of the table entry that `descriptor` can occupy.
fn entry_address(descriptor: u64) -> u64 {
    HANDLER + handler::PINS + descriptor % handler::PIN_COUNT * handler::PIN_BYTES
}

/// Empties the table of pinned descriptors in the process of `tracee`.
pub(crate) fn unpin_all(tracee: Tracee) -> Result<()> {
    for address in (0..handler::PIN_COUNT).map(entry_address) {
        // Reading is cheaper than writing. It fails for a process without the handler.
        if tracee.read(address).is_ok_and(|it: i64| it != UNPINNED) {
            tracee.write(address, &UNPINNED).context(ACTION)?;
        }
    }
    Ok(())
}

impl Patcher<'_> {
    /// Tries to pin `descriptor` at the request of the handler in `tracee`. The thread must have
    /// left the handler. After a failure, the handler repeats its request later.
    pub(in crate::tracer) fn try_pin(&mut self, tracee: Tracee, descriptor: i32) -> Result<()> {
        let is_pinned = tracee
            .read(entry_address(descriptor as u64))
            .is_ok_and(|it: i64| it == i64::from(descriptor));
        let process = self.processes.get(tracee.pid);
        let has_filter = process.watched_descriptors.contains(&descriptor);
        let is_suitable = !process.has_created_process
            && !process.may_share_files
            && (has_filter || process.watched_descriptors.len() < FILTERS_MAX);
        if is_pinned || !is_suitable || !self.may_patch(tracee.pid) {
            return Ok(());
        }

        // A running thread could be in a `close` that has passed the filters already.
        if !self.try_stop_other_threads(tracee)? || !self.shares_one_table(tracee) {
            return Ok(());
        }
        let Some(file) = write_only_file(tracee, descriptor) else {
            return Ok(());
        };
        if !has_filter {
            let filter = seccomp::compile_descriptor_watch(descriptor);
            match install_filter(self.events, tracee, &filter) {
                Err(Error::System { .. }) => return Ok(()),
                result => result?,
            }
            let process = self.processes.get(tracee.pid);
            process.watched_descriptors.push(descriptor);
        }
        let [inode, device] = file.key();
        let entry = [descriptor as u64, inode, device];
        tracee
            .write(entry_address(descriptor as u64), &entry)
            .context(ACTION)
    }

    /// Returns whether all threads in the process of `tracee` have the same descriptor table.
    fn shares_one_table(&self, tracee: Tracee) -> bool {
        self.tasks.threads(tracee.pid).into_iter().all(|tid| {
            old_kernels::threads_share(tracee.tid, tid, abi::KCMP_FILES).unwrap_or(false)
        })
    }
}

/// Returns the regular file that `descriptor` can write but not read. A read would move the offset
/// past the append of another process, like `lseek`.
fn write_only_file(tracee: Tracee, descriptor: i32) -> Option<FileId> {
    let file = tracee.descriptor(descriptor).ok()?;
    let access = rustix::fs::fcntl_getfl(&file).ok()? & OFlags::ACCMODE;
    let metadata = file.metadata().ok()?;
    (access == OFlags::WRONLY && metadata.is_file()).then(|| FileId::of(&metadata))
}
