//! Decodes `write` and its variants for the undo log, which saves the bytes that they overwrite.

use std::io;

use libc::*;
use plurix_undo::Write;
use zerocopy::IntoBytes as _;

use crate::error::{Context as _, Result};
use crate::sys::abi::Buffer;
use crate::sys::{self, ptrace::Syscall};
use crate::tracer::Tracee;

/// The kernel writes at most this much in one call.
pub(super) const WRITE_BYTES_MAX: u64 = 0x7fff_f000;

/// Decodes a `write`, `pwrite64`, `writev`, `pwritev` or `pwritev2` of the stopped `tracee` for the
/// undo log. The data is not copied: the result's `read` callback fetches it on demand.
///
/// Returns `None` if the kernel will reject the arguments, so that there is nothing to record.
pub(crate) fn decode_write(tracee: Tracee, call: &Syscall) -> Result<Option<Write>> {
    let [descriptor, .., flags] = call.arguments;
    let Some(buffers) = buffers_of_write(tracee, call) else {
        return Ok(None);
    };
    let length = buffers
        .iter()
        .fold(0, |sum, it| it.length.saturating_add(sum));

    let offset = explicit_offset(call);
    if offset.is_some_and(|it| (it as i64) < 0) {
        return Ok(None);
    }

    // Get our own descriptor of the file that the program writes to.
    let file = match tracee.inspect(descriptor as c_int) {
        Err(error) if error.raw_os_error() == Some(EBADF) => return Ok(None),
        file => file.context("access a file descriptor of the program")?,
    };
    let has_flags = call.number == SYS_pwritev2;
    Ok(Some(Write {
        file,
        length: length.min(WRITE_BYTES_MAX),
        read: Box::new(move |start, bytes| read_from_buffers(tracee, &buffers, start, bytes)),
        offset,
        flags: if has_flags { flags as c_int } else { 0 },
        size_limit: sys::file_size_limit(tracee.pid).context("read a limit of the program")?,
        // The bytes come from memory, not from another descriptor as with `splice`.
        copies_from_descriptor: false,
    }))
}

/// Returns the file offset that a write `call` names, or `None` if it writes at the descriptor's
/// current position.
fn explicit_offset(call: &Syscall) -> Option<u64> {
    const CURRENT_POSITION: i64 = -1;
    let [_, _, _, offset, ..] = call.arguments;
    match call.number {
        SYS_write | SYS_writev => None,
        SYS_pwritev2 if offset as i64 == CURRENT_POSITION => None,
        _ => Some(offset),
    }
}

/// Returns the buffers in `tracee` that hold the data of a write `call`. Returns `None` if their
/// list is too long or unreadable, which the kernel rejects too.
fn buffers_of_write(tracee: Tracee, call: &Syscall) -> Option<Vec<Buffer>> {
    let [_, address, count, ..] = call.arguments;
    if matches!(call.number, SYS_write | SYS_pwrite64) {
        return Some(vec![Buffer {
            address,
            length: count,
        }]);
    }

    // In a vectored write, `address` points to an array of `count` buffers (`struct iovec`).
    if count > UIO_MAXIOV as u64 {
        return None;
    }
    let mut buffers = vec![Buffer::default(); count as usize];
    tracee.read_bytes(address, buffers.as_mut_bytes()).ok()?;
    Some(buffers)
}

/// Fills `unfilled` with the data of a vectored write, which is the concatenation of `buffers` in
/// the memory of `tracee`. Copying starts `skip` bytes into that data.
fn read_from_buffers(
    tracee: Tracee,
    buffers: &[Buffer],
    mut skip: u64,
    mut unfilled: &mut [u8],
) -> io::Result<()> {
    for &Buffer { address, length } in buffers {
        let skipped = skip.min(length);
        // `part` is empty for a buffer that is skipped entirely, or once the output is full.
        let part_bytes = unfilled.len().min((length - skipped) as usize);
        let (part, tail) = unfilled.split_at_mut(part_bytes);
        // Like the program's own write, this fails for a page without read permission.
        tracee.read_if_permitted(address.wrapping_add(skipped), part)?;
        skip -= skipped;
        unfilled = tail;
    }
    Ok(())
}
