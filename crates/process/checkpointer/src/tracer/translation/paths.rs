//! Converts the process and thread ids in the paths of `/proc`.
//!
//! A job that was restored without namespaces keeps its former, *visible* ids. `real` converts such
//! an id to the kernel's, and `visible` converts it back.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use libc::*;

use super::{Translated, real, visible};
use crate::arch::{self, syscall_table};
use crate::sys::Pid;
use crate::sys::ptrace::Syscall;
use crate::tracer::syscall_policy::Id;
use crate::tracer::{Executable, Tracee};

/// Applies `convert` to each process or thread id in `path`, that is, to each number directly below
/// `/proc` or below a `task` directory in it. A relative `path` starts at `directory`, and stays
/// relative. Paths outside `/proc` are unchanged.
pub(crate) fn map_proc_path(
    directory: &Path,
    path: &Path,
    convert: impl Fn(Pid) -> Pid,
) -> PathBuf {
    let mut parent = directory.to_owned();
    let mut mapped = PathBuf::new();
    for name in path {
        let is_task_directory = parent.starts_with("/proc") && parent.ends_with("task");
        let has_ids = parent == *"/proc" || is_task_directory;
        let id = name.to_str().and_then(|it| it.parse().ok());
        match id {
            Some(id) if has_ids => mapped.push(convert(id).to_string()),
            _ => mapped.push(name),
        }
        parent.push(name);
    }
    mapped
}

/// Emulates a `readlink` call for `/proc/self` or `/proc/thread-self`, so that the link has the ids
/// that the restored job knows (`visible`) instead of the kernel's. Returns the call's result, or
/// `None` if the kernel should execute the call.
pub(super) fn emulate(tracee: Tracee, call: &Syscall) -> Option<i64> {
    // `to_portable` rewrites `readlink` as `readlinkat`.
    let portable = arch::to_portable(call);
    if portable.number != SYS_readlinkat {
        return None;
    }
    let [_, link, buffer, capacity, ..] = portable.arguments;
    let pid = visible(tracee.pid);
    let target = match tracee.read_path(link).ok()?.to_str()? {
        "/proc/self" => pid.to_string(),
        "/proc/thread-self" => format!("{pid}/task/{}", visible(tracee.tid)),
        _ => return None,
    };
    // Like the kernel, truncate the text to the buffer, whose size is a 32-bit argument.
    let length = target.len().min(capacity as u32 as usize);
    tracee.write(buffer, &target.as_bytes()[..length]).ok()?;
    Some(length as i64)
}

/// Converts the process ids in the `/proc` path of a `call` that is about to start, from those that
/// the restored job knows to the kernel's. Also redirects an `open` or `execve` of the process's
/// own `exe` link to `executable`, the program that it runs, if that link is wrong.
pub(super) fn convert_path(call: &mut Translated, executable: &Executable) -> io::Result<()> {
    let Translated {
        tracee, original, ..
    } = *call;
    let policy = syscall_table::policy(original.number);
    let may_have_id_in_path = policy.ids.contains(&Id::InPath);
    if !may_have_id_in_path {
        return Ok(());
    }
    // Such a call has one path. These are the indexes of its argument and of its directory's.
    let positions = policy.paths[0];
    // The kernel reports an unreadable path itself.
    let Ok(path) = tracee.read_path(original.arguments[positions.path]) else {
        return Ok(());
    };
    let mut converted = real_path(tracee, positions.directory_in(&original.arguments), &path);

    // If the restore could not set this process's `exe` link, the link leads to the program of the
    // job's first process.
    if executable.has_wrong_link && opens_own_executable(tracee, &original, &converted) {
        converted = executable.path.clone().into();
    }

    // Pass a converted copy, so that the program's own memory stays unchanged.
    if converted != path {
        let terminated = [converted.as_os_str().as_bytes(), &[0]].concat();
        call.point_argument_to(positions.path, &terminated[..])?;
    }
    Ok(())
}

/// Returns whether `call` opens or executes the `exe` link of its own process. `path` is the call's
/// path, with real ids.
fn opens_own_executable(tracee: Tracee, call: &Syscall, path: &Path) -> bool {
    // `to_portable` rewrites `open` as `openat`.
    let opens_file = matches!(arch::to_portable(call).number, SYS_execve | SYS_openat);
    opens_file && (*path == *"/proc/self/exe" || *path == *format!("/proc/{}/exe", tracee.pid))
}

/// Returns `path` with each process id in `/proc` converted from the one that the restored job
/// knows to the kernel's (`real`). A relative path starts at the descriptor `directory`, which may
/// be `AT_FDCWD`.
fn real_path(tracee: Tracee, directory: c_int, path: &Path) -> PathBuf {
    // Finding out where a relative path starts takes a system call. Skip that unless the path
    // contains a number that the conversion would change.
    let mut numbers = path.iter().filter_map(|it| it.to_str()?.parse().ok());
    let needs_start = path.is_relative() && numbers.any(|id| real(id) != id);
    let start = if needs_start {
        directory_path(tracee, directory).unwrap_or_default()
    } else {
        PathBuf::new()
    };
    // With an empty start, `map_proc_path` converts only an absolute path.
    map_proc_path(&start, path, real)
}

/// Returns the path of the descriptor `directory` of `tracee`, which may be `AT_FDCWD`.
fn directory_path(tracee: Tracee, directory: c_int) -> io::Result<PathBuf> {
    if directory == AT_FDCWD {
        std::fs::read_link(format!("/proc/{}/cwd", tracee.tid))
    } else {
        std::fs::read_link(format!("/proc/{}/fd/{directory}", tracee.tid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ids_of_processes_and_threads_are_converted() {
        for (directory, path, expected) in [
            ("", "/proc/5/task/6/fd/7", "/proc/50/task/60/fd/7"),
            ("", "/proc/self/task/6", "/proc/self/task/60"),
            ("/proc", "5/stat", "50/stat"),
            ("/proc/5/fd", "5", "5"),
            ("/proc", "/tmp/task/5", "/tmp/task/5"),
        ] {
            let mapped = map_proc_path(directory.as_ref(), path.as_ref(), |it| 10 * it);
            assert_eq!(mapped, *expected);
        }
    }
}
