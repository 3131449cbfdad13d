//! Decodes system calls into the file operations of the undo log.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use libc::*;
use plurix_undo::{Operation, Write};
use rustix::fs::{OFlags, ResolveFlags, StatFs, fstatfs, openat2};
use zerocopy::IntoBytes as _;

use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::{self, ptrace::Syscall};
use crate::tracer::Tracee;

/// The kernel writes at most this much in one call.
pub(super) const WRITE_BYTES_MAX: u64 = 0x7fff_f000;

/// Returns `None` for a call that changes no file, or that fails because of its arguments.
pub(crate) fn decode(tracee: Tracee, call: &Syscall) -> Result<Option<Operation<'static>>> {
    let [a, b, c, d, e, _] = call.arguments;
    let action = "access a file descriptor of the program";
    let file = |number| match tracee.inspect(number as c_int) {
        Err(error) if error.raw_os_error() == Some(EBADF) => Ok(None),
        file => file.map(Some).context(action),
    };
    Ok(match call.number {
        SYS_write | SYS_pwrite64 | SYS_writev | SYS_pwritev | SYS_pwritev2 => {
            let write = file(a)?.map_or(Ok(None), |it| decode_write(tracee, call, it));
            let write = write.context("inspect a file of the program")?;
            write.map(Operation::Write)
        }
        SYS_ftruncate if b as i64 >= 0 => file(a)?.map(|it| Operation::Resize(it, b)),
        SYS_fallocate => {
            file(a)?.map(|it| Operation::Allocate(it, c..c.saturating_add(d), b as c_int))
        }
        SYS_mmap if d as c_int & MAP_ANONYMOUS == 0 => file(e)?.map(|file| Operation::Map {
            file,
            length: b,
            is_writable: c as c_int & PROT_WRITE != 0,
        }),
        _ => decode_path_call(tracee, call),
    })
}

fn decode_path_call(tracee: Tracee, call: &Syscall) -> Option<Operation<'static>> {
    let [a, b, c, d, e, _] = call.arguments;
    let at = |directory, address| translate(tracee, directory, address);
    let path = |address| at(AT_FDCWD as u64, address);
    let descriptor = || format!("/proc/{}/fd/{}", tracee.tid, a as c_int).into();
    Some(match call.number {
        SYS_creat => Operation::Open(path(a)?, O_CREAT | O_TRUNC),
        SYS_open if b as c_int & (O_CREAT | O_TRUNC) != 0 => Operation::Open(path(a)?, b as c_int),
        SYS_openat if c as c_int & (O_CREAT | O_TRUNC) != 0 => {
            Operation::Open(at(a, b)?, c as c_int)
        }
        SYS_openat2 => decode_openat2(tracee, call)?,
        SYS_truncate => Operation::Truncate(path(a)?, b),
        SYS_chmod => Operation::ChangeMode(path(a)?),
        SYS_fchmodat => Operation::ChangeMode(at(a, b)?),
        SYS_fchmod => Operation::ChangeMode(descriptor()),
        SYS_utime | SYS_utimes => Operation::SetTimes(path(a)?),
        SYS_utimensat if d as c_int & AT_SYMLINK_NOFOLLOW != 0 && at(a, b)?.is_symlink() => {
            return None;
        }
        SYS_utimensat | SYS_futimesat => Operation::SetTimes(at(a, b).unwrap_or_else(descriptor)),
        SYS_mkdir => Operation::Create(path(a)?, S_IFDIR),
        SYS_mkdirat => Operation::Create(at(a, b)?, S_IFDIR),
        SYS_mknod => Operation::Create(path(a)?, b as u32 & S_IFMT),
        SYS_mknodat => Operation::Create(at(a, b)?, c as u32 & S_IFMT),
        SYS_symlink => Operation::Create(path(b)?, S_IFLNK),
        SYS_symlinkat => Operation::Create(at(b, c)?, S_IFLNK),
        SYS_link => Operation::Link(path(a)?, path(b)?),
        SYS_linkat => Operation::Link(at(a, b)?, at(c, d)?),
        // A Unix socket's address is its family, followed by a path unless it is abstract.
        SYS_bind if matches!(tracee.read::<[u8; 3]>(b), Ok([1, 0, 1..=255])) => {
            Operation::Create(path(b + 2)?, S_IFSOCK)
        }
        SYS_unlink => Operation::Unlink(path(a)?),
        SYS_rmdir => Operation::RemoveDirectory(path(a)?),
        SYS_unlinkat if c as c_int & AT_REMOVEDIR != 0 => Operation::RemoveDirectory(at(a, b)?),
        SYS_unlinkat => Operation::Unlink(at(a, b)?),
        SYS_rename => Operation::Rename(path(a)?, path(b)?, 0),
        SYS_renameat => Operation::Rename(at(a, b)?, at(c, d)?, 0),
        SYS_renameat2 => Operation::Rename(at(a, b)?, at(c, d)?, e as c_uint),
        _ => return None,
    })
}

fn decode_openat2(tracee: Tracee, call: &Syscall) -> Option<Operation<'static>> {
    const LINKS_MAX: usize = 40;
    let [directory, address, how, ..] = call.arguments;
    let [flags, _, rules] = tracee.read::<[u64; 3]>(how).ok()?;
    let flags = Some(flags as c_int).filter(|it| it & (O_CREAT | O_TRUNC) != 0)?;
    if rules & RESOLVE_IN_ROOT == 0 {
        let path = translate(tracee, directory, address)?;
        return Some(Operation::Open(path, flags));
    }
    // Absolute paths and links start at `directory`, so the kernel must resolve them.
    let root = match directory as c_int {
        AT_FDCWD => File::open(format!("/proc/{}/cwd", tracee.tid)).ok()?,
        number => tracee.descriptor(number).ok()?,
    };
    let mut path = Path::new("/").join(tracee.read_path(address).ok()?);
    for _ in 0..=LINKS_MAX {
        let mode = OFlags::PATH | OFlags::CLOEXEC;
        let parent = openat2(&root, path.parent()?, mode, 0.into(), ResolveFlags::IN_ROOT).ok()?;
        let parent = procfs::path_of(&parent).read_link().ok()?;
        let entry = parent.join(path.file_name()?);
        match entry.read_link() {
            Ok(target) => path.set_file_name(target),
            Err(_) => return Some(Operation::Open(entry, flags)),
        }
    }
    None
}

fn decode_write(tracee: Tracee, call: &Syscall, file: File) -> io::Result<Option<Write<'static>>> {
    let [_, address, count, offset, _, flags] = call.arguments;
    let mut buffers = vec![[address, count]];
    if !matches!(call.number, SYS_write | SYS_pwrite64) {
        if count > UIO_MAXIOV as u64 {
            return Ok(None);
        }
        buffers.resize(count as usize, [0; 2]);
        if tracee.read_bytes(address, buffers.as_mut_bytes()).is_err() {
            return Ok(None);
        }
    }
    let length = buffers.iter().fold(0, |sum, it| it[1].saturating_add(sum));
    let is_sequential = matches!(call.number, SYS_write | SYS_writev);
    let has_offset = !is_sequential && (call.number, offset as i64) != (SYS_pwritev2, -1);
    if has_offset && (offset as i64) < 0 {
        return Ok(None);
    }
    let metadata = file.metadata()?;
    // What a write to a control file does may depend on the caller, so the companion must not make
    // it for the program. There is nothing to undo either.
    let control_systems = [
        PROC_SUPER_MAGIC,
        SYSFS_MAGIC,
        CGROUP_SUPER_MAGIC,
        CGROUP2_SUPER_MAGIC,
    ];
    let is_control = |it: StatFs| control_systems.contains(&it.f_type);
    if metadata.is_file() && metadata.blocks() == 0 && fstatfs(&file).is_ok_and(is_control) {
        return Ok(None);
    }
    let has_flags = call.number == SYS_pwritev2;
    Ok(Some(Write {
        metadata,
        file,
        length: length.min(WRITE_BYTES_MAX),
        read: Box::new(move |start, bytes| gather(tracee, &buffers, start, bytes)),
        offset: has_offset.then_some(offset),
        flags: if has_flags { flags as c_int } else { 0 },
        size_limit: sys::prlimit(tracee.pid, RLIMIT_FSIZE, None)?.soft,
        is_transfer: false,
    }))
}

/// Fills `rest` from `buffers`, which are addresses and lengths, after their first `skip` bytes.
fn gather(
    tracee: Tracee,
    buffers: &[[u64; 2]],
    mut skip: u64,
    mut rest: &mut [u8],
) -> io::Result<()> {
    for &[address, length] in buffers {
        let skipped = skip.min(length);
        let (next, tail) = rest.split_at_mut(rest.len().min((length - skipped) as usize));
        tracee.read_unprotected(address.wrapping_add(skipped), next)?;
        (skip, rest) = (skip - skipped, tail);
    }
    Ok(())
}

/// Converts a path argument of the program to one that has the same meaning in the companion.
pub(crate) fn translate(tracee: Tracee, directory: u64, address: u64) -> Option<PathBuf> {
    let path = tracee.read_path(address).ok()?;
    let own = PathBuf::from(format!("/proc/{}", tracee.tid));
    let aliases = [
        ("/proc/self", ""),
        ("/proc/thread-self", ""),
        ("/dev/fd", "fd"),
        ("/dev/stdin", "fd/0"),
        ("/dev/stdout", "fd/1"),
        ("/dev/stderr", "fd/2"),
    ];
    for (alias, target) in aliases {
        if let Ok(rest) = path.strip_prefix(alias) {
            return Some(own.join(target).iter().chain(rest).collect());
        }
    }
    Some(match directory as c_int {
        AT_FDCWD => own.join("cwd").join(path),
        number => own.join(format!("fd/{number}")).join(path),
    })
}
