//! Checks the paths that a restored program uses, if some may no longer lead to the same files.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use libc::*;

use super::decode::translate;
use super::{Files, Outcome};
use crate::error::Result;
use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;

/// The indexes of a directory argument and a path argument, and the calls that have them.
#[rustfmt::skip]
const CALLS: &[(Option<usize>, usize, &[c_long])] = &[
    (None, 0, &[
        SYS_open, SYS_creat, SYS_stat, SYS_lstat, SYS_statfs, SYS_access, SYS_chdir, SYS_execve,
        SYS_mkdir, SYS_mknod, SYS_rename, SYS_unlink, SYS_rmdir, SYS_readlink, SYS_link, SYS_chmod,
        SYS_symlink, SYS_symlinkat, SYS_truncate, SYS_chown, SYS_lchown, SYS_setxattr,
        SYS_getxattr, SYS_utime, SYS_utimes,
    ]),
    (None, 1, &[SYS_rename, SYS_link, SYS_symlink]),
    (Some(0), 1, &[
        SYS_openat, SYS_newfstatat, SYS_statx, SYS_faccessat, SYS_faccessat2, SYS_execveat,
        SYS_mkdirat, SYS_mknodat, SYS_renameat, SYS_renameat2, SYS_unlinkat, SYS_readlinkat,
        SYS_linkat, SYS_fchmodat, SYS_fchownat, SYS_utimensat, SYS_openat2,
    ]),
    (Some(1), 2, &[SYS_symlinkat]),
    (Some(2), 3, &[SYS_renameat, SYS_renameat2, SYS_linkat]),
];

/// Returns the system calls that [`check_paths`] must see.
pub(crate) fn path_calls(files: &Files) -> impl Iterator<Item = &c_long> {
    (CALLS.iter().flat_map(|it| it.2)).filter(|_| files.checks_paths())
}

/// Checks the paths that `call` uses. The call must not proceed after an error.
pub(crate) fn check_paths(files: &Files, by: Tracee, call: &Syscall) -> Result<Outcome> {
    if !files.checks_paths() {
        return Ok(Outcome::Proceed);
    }
    let calls = CALLS.iter().filter(|it| it.2.contains(&call.number));
    let paths = calls.filter_map(|(directory, path, _)| {
        let directory = directory.map_or(AT_FDCWD as u64, |it| call.arguments[it]);
        Some((*path, translate(by, directory, call.arguments[*path])?))
    });
    for (index, path) in paths {
        let is_link_target = index == 0 && matches!(call.number, SYS_symlink | SYS_symlinkat);
        let creates_directory = matches!(call.number, SYS_mkdir | SYS_mkdirat);
        if !is_link_target && files.is_absent(&path, creates_directory) {
            return Ok(Outcome::Return(-i64::from(ENOENT)));
        }
        files.check_path(&path)?;
        if matches!(call.number, SYS_execve | SYS_execveat) {
            interpreter(&path).map_or(Ok(()), |it| files.check_path(&it))?;
        }
    }
    if matches!(call.number, SYS_getdents | SYS_getdents64) {
        let link = format!("/proc/{}/fd/{}", by.tid, call.arguments[0] as c_int);
        fs::read_link(link).map_or(Ok(()), |it| files.check_listing(&it))?;
    }
    Ok(Outcome::Proceed)
}

/// Returns the path in the `#!` line of a script.
fn interpreter(script: &Path) -> Option<PathBuf> {
    let mut head = [0; 256];
    let mut file = script.is_file().then(|| File::open(script))?.ok()?;
    let count = file.read(&mut head).ok()?;
    let line = head[..count].strip_prefix(b"#!")?.trim_ascii_start();
    Some(OsStr::from_bytes(line.split(u8::is_ascii_whitespace).next()?).into())
}
