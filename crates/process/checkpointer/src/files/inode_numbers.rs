//! Replaces the inode numbers of re-created files in the results of `stat`.

use std::io;

use libc::*;
use plurix_undo::InodeNumbers;

use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;

/// Rewrites the device and inode numbers that a successful `stat`, `fstat` or `statx` has stored in
/// the memory of `tracee`.
///
/// A file that a restore has re-created has a new inode. `numbers` maps it to the one that the
/// program saw before, so that the program still recognizes the file.
pub(crate) fn adjust(numbers: &InodeNumbers, tracee: Tracee, call: &Syscall) -> io::Result<()> {
    // This converts `stat` and `lstat` to `newfstatat`, which leaves `fstat` for the last arm.
    let call = crate::arch::to_portable(call);
    let address = match call.number {
        SYS_statx => return adjust_statx(numbers, tracee, call.arguments[4]),
        SYS_newfstatat => call.arguments[2],
        _ => call.arguments[1],
    };
    // `struct stat` starts with the device and the inode, so only its first two words are replaced.
    tracee.write(address, &numbers.translate(tracee.read(address)?))
}

/// Adjusts the `struct statx` at `address`.
fn adjust_statx(numbers: &InodeNumbers, tracee: Tracee, address: u64) -> io::Result<()> {
    let inode_at = address + std::mem::offset_of!(statx, stx_ino) as u64;
    let device_at = address + std::mem::offset_of!(statx, stx_dev_major) as u64;
    let [high, low]: [u32; 2] = tracee.read(device_at)?;
    let [device, inode] = numbers.translate([makedev(high, low), tracee.read(inode_at)?]);
    tracee.write(device_at, &[major(device), minor(device)])?;
    tracee.write(inode_at, &inode)
}
