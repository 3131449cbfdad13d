//! Replaces the inode numbers of re-created files in the results of `stat`.

use std::io;

use libc::*;
use plurix_undo::InodeNumbers;

use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;

/// Adjusts the result of a call of the `stat` family that has succeeded.
pub(crate) fn adjust(numbers: &InodeNumbers, tracee: Tracee, call: &Syscall) -> io::Result<()> {
    let call = crate::arch::to_portable(call);
    let address = match call.number {
        SYS_statx => return adjust_statx(numbers, tracee, call.arguments[4]),
        SYS_newfstatat => call.arguments[2],
        _ => call.arguments[1],
    };
    // `struct stat` starts with the device and the inode.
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
