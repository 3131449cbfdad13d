//! Checks the paths that a restored program uses, if some may no longer lead to the same files.
//!
//! A restore can leave four kinds of stale paths:
//!
//! - A *former path* of the job's directory, which has moved. A symbolic link repairs it.
//! - A *lost file*, which was in `TMPDIR` at the job's start but is missing after the restore. The
//!   program must not continue without it.
//! - A *leftover directory*, which did not exist at the checkpoint but which the rollback could not
//!   delete. It is hidden until the program creates it again.
//! - A *shared log*, which the rollback could not truncate because other processes append to it.
//!   The program must not read its own lines from after the checkpoint.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use libc::*;

use super::decode::reachable_path;
use super::{Files, Outcome};
use crate::arch::{self, syscall_table};
use crate::error::Result;
use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;
use crate::tracer::syscall_policy::{Translated, Treatment};

/// Handles stale paths in a `call` that a restored program is about to make.
///
/// Repairs former paths, and lets the call proceed. For a path through a leftover directory, makes
/// the call return `ENOENT` without running. Fails if a repair is impossible, or if the call looks
/// up a lost file, lists its directory, or opens a shared log too early.
pub(crate) fn check_paths(files: &Files, tracee: Tracee, call: &Syscall) -> Result<Outcome> {
    // Refuse to read a shared log that still has lines of rolled-back work.
    if files.checks_reads()
        && let Some(path) = path_opened_for_reading(tracee, call)
    {
        files.check_read(&path)?;
    }
    // Usually, the restore has left no stale paths.
    if !files.checks_paths() {
        return Ok(Outcome::Proceed);
    }
    let policy = syscall_table::policy(call.number);
    // Legacy calls such as `mkdir` are treated as their `*at` forms.
    let number = arch::to_portable(call).number;
    for argument in policy.paths {
        let directory = argument.directory_in(&call.arguments);
        let Some(path) = reachable_path(tracee, directory, call.arguments[argument.path]) else {
            // The path is unreadable, which the kernel will report.
            continue;
        };

        // The target of a new symbolic link is only text, and need not exist.
        let is_link_target = number == SYS_symlinkat && argument.path == 0;
        if !is_link_target && needs_leftover_directory(files, number, &path) {
            return Ok(Outcome::Return(-i64::from(ENOENT)));
        }

        // This repairs a former path, and fails for a lost file.
        files.check_path(&path)?;
        if let SYS_execve | SYS_execveat = number {
            check_interpreter(files, &path)?;
        }
    }

    if let Treatment::Translated(Translated::Listing(_)) = policy.treatment {
        check_listed_directory(files, tracee, call)?;
    }
    Ok(Outcome::Proceed)
}

/// Checks the path in the `#!` line of `program`, if it is a script. The kernel looks that path up
/// in order to execute the script.
fn check_interpreter(files: &Files, program: &Path) -> Result<()> {
    if let Some(interpreter) = interpreter(program) {
        files.check_path(&interpreter)?;
    }
    Ok(())
}

/// Fails if a `call` of `getdents` lists a directory that has lost files.
fn check_listed_directory(files: &Files, tracee: Tracee, call: &Syscall) -> Result<()> {
    let link = format!("/proc/{}/fd/{}", tracee.tid, call.arguments[0] as c_int);
    if let Ok(directory) = fs::read_link(link) {
        files.check_listing(&directory)?;
    }
    Ok(())
}

/// Returns the path that `call` opens, if the program can then read the file's present contents.
fn path_opened_for_reading(tracee: Tracee, call: &Syscall) -> Option<PathBuf> {
    let call = arch::to_portable(call);
    let [directory, path, flags_or_how, ..] = call.arguments;
    let flags: c_int = match call.number {
        SYS_openat => flags_or_how as c_int,
        SYS_openat2 => tracee.read(flags_or_how).ok()?,
        _ => return None,
    };
    // `flock FILE` uses this combination, and opens the file only to lock it.
    let is_for_locking = flags & (O_ACCMODE | O_CREAT) == O_RDONLY | O_CREAT;
    let can_read_contents = flags & (O_WRONLY | O_TRUNC | O_PATH) == 0;
    if is_for_locking || !can_read_contents {
        return None;
    }
    reachable_path(tracee, directory as c_int, path)
}

/// Returns whether the lookup of `path` by system call `number` depends on a leftover directory,
/// which must appear absent.
fn needs_leftover_directory(files: &Files, number: c_long, path: &Path) -> bool {
    if number == SYS_mkdirat {
        // `mkdir` may name the leftover directory itself, in order to create it again.
        files.is_parent_absent(path)
    } else {
        files.is_absent(path)
    }
}

/// Returns the interpreter that the `#!` line of `script` names, or `None` if the file is
/// unreadable or not a script.
fn interpreter(script: &Path) -> Option<PathBuf> {
    // Open only regular files, because opening a FIFO would block.
    if !script.is_file() {
        return None;
    }
    // The kernel also examines only the first 256 bytes.
    let mut head = [0; 256];
    let count = File::open(script).ok()?.read(&mut head).ok()?;
    let line = head[..count].strip_prefix(b"#!")?.trim_ascii_start();
    Some(OsStr::from_bytes(line.split(u8::is_ascii_whitespace).next()?).into())
}
