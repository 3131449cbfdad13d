//! The ids in the paths of `/proc`.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use libc::*;

use super::{Translated, real, visible};
use crate::sys::Pid;
use crate::sys::ptrace::Syscall;
use crate::tracer::{Executable, Tracee};

/// The calls that look up a path, by the index of that argument. A directory precedes it.
#[rustfmt::skip]
pub(in crate::tracer) const PATH_CALLS: [&[c_long]; 2] = [
    &[SYS_open, SYS_stat, SYS_lstat, SYS_access, SYS_chdir, SYS_execve, SYS_readlink],
    &[SYS_openat, SYS_newfstatat, SYS_statx, SYS_faccessat, SYS_faccessat2, SYS_readlinkat],
];

/// Converts the ids in `path`, which is relative to `directory`, if that is in `/proc`.
pub(crate) fn map_proc_path(
    directory: &Path,
    path: &Path,
    convert: impl Fn(Pid) -> Pid,
) -> PathBuf {
    let (mut parent, mut mapped) = (directory.to_owned(), PathBuf::new());
    for name in path {
        let has_ids = parent == *"/proc" || parent.starts_with("/proc") && parent.ends_with("task");
        let id = name.to_str().and_then(|it| it.parse().ok());
        match id.filter(|_| has_ids) {
            Some(id) => mapped.push(convert(id).to_string()),
            None => mapped.push(name),
        }
        parent.push(name);
    }
    mapped
}

/// Returns the index of the path among the arguments of `call`, and the path.
fn path_of(tracee: Tracee, call: &Syscall) -> Option<(usize, PathBuf)> {
    let index = PATH_CALLS.iter().position(|it| it.contains(&call.number))?;
    Some((index, tracee.read_path(call.arguments[index]).ok()?))
}

/// Returns the result of `call` if it reads the link to the caller's own directory.
pub(super) fn emulate(tracee: Tracee, call: &Syscall) -> Option<i64> {
    matches!(call.number, SYS_readlink | SYS_readlinkat).then_some(())?;
    let ((index, path), pid) = (path_of(tracee, call)?, visible(tracee.pid));
    let target = match path.to_str()? {
        "/proc/self" => pid.to_string(),
        "/proc/thread-self" => format!("{pid}/task/{}", visible(tracee.tid)),
        _ => return None,
    };
    let length = target.len().min(call.arguments[index + 2] as u32 as usize);
    let written = tracee.write(call.arguments[index + 1], &target.as_bytes()[..length]);
    written.ok().map(|()| length as i64)
}

/// Converts the path of `call`, whose caller runs `executable`.
pub(super) fn before(call: &mut Translated, executable: &Executable) -> io::Result<()> {
    let Tracee { tid, pid } = call.tracee;
    let Some((index, path)) = path_of(call.tracee, &call.original) else {
        return Ok(());
    };
    let mut numbers = path.iter().filter_map(|it| it.to_str()?.parse().ok());
    let directory = match [AT_FDCWD, call.original.arguments[0] as c_int][index] {
        _ if path.is_absolute() || numbers.all(|it| real(it) == it) => Ok(PathBuf::new()),
        AT_FDCWD => std::fs::read_link(format!("/proc/{tid}/cwd")),
        number => std::fs::read_link(format!("/proc/{tid}/fd/{number}")),
    };
    let mut mapped = map_proc_path(&directory.unwrap_or_default(), &path, real);
    if executable.has_wrong_link
        && matches!(call.original.number, SYS_execve | SYS_open | SYS_openat)
        && (mapped == *"/proc/self/exe" || mapped == *format!("/proc/{pid}/exe"))
    {
        mapped = executable.path.clone().into();
    }
    match mapped == path {
        true => Ok(()),
        false => call.replace(index, &[mapped.as_os_str().as_bytes(), &[0]].concat()[..]),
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
