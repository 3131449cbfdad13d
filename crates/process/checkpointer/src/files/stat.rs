//! Replaces the inode numbers of re-created files in the results of `stat`.

use std::io;

use libc::*;
use plurix_undo::InodeNumbers;

use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;

pub(crate) const CALLS: [c_long; 5] = [SYS_stat, SYS_fstat, SYS_lstat, SYS_newfstatat, SYS_statx];

/// Adjusts the result of one of the [`CALLS`], which has succeeded.
pub(crate) fn adjust(numbers: &InodeNumbers, tracee: Tracee, call: &Syscall) -> io::Result<()> {
    if call.number != SYS_statx {
        let address = call.arguments[1 + usize::from(call.number == SYS_newfstatat)];
        return tracee.write(address, &numbers.translate(tracee.read(address)?));
    }
    let inode_at = call.arguments[4] + std::mem::offset_of!(statx, stx_ino) as u64;
    let device_at = call.arguments[4] + std::mem::offset_of!(statx, stx_dev_major) as u64;
    let [high, low]: [u32; 2] = tracee.read(device_at)?;
    let [device, inode] = numbers.translate([makedev(high, low), tracee.read(inode_at)?]);
    tracee.write(device_at, &[major(device), minor(device)])?;
    tracee.write(inode_at, &inode)
}
