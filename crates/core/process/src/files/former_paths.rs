//! Keeps the absolute paths that a program remembers valid after the job's directory has moved.
//! A former path becomes a symbolic link when the program first uses it, and until the job ends.

use std::fs;
use std::path::Path;

use libc::*;

use super::Files;
use crate::sys::ptrace::Syscall;
use crate::tracer::{Host, Tracee};

/// The ending of a target that distinguishes these links from those of the user.
const SUFFIX: &str = "./.";

impl Files {
    /// Returns the system calls in which the program may use a former path.
    pub(crate) fn path_calls(&self) -> &'static [c_long] {
        #[rustfmt::skip]
        const CALLS: &[c_long] = &[
            SYS_open, SYS_openat, SYS_creat, SYS_stat, SYS_lstat, SYS_newfstatat, SYS_statx,
            SYS_access, SYS_faccessat, SYS_faccessat2, SYS_chdir, SYS_execve, SYS_mkdir, SYS_mkdirat,
            SYS_rename, SYS_renameat, SYS_renameat2, SYS_unlink, SYS_unlinkat, SYS_rmdir,
            SYS_readlink, SYS_link, SYS_linkat, SYS_symlink, SYS_chmod, SYS_fchmodat, SYS_truncate,
        ];
        let has_moved = !self.unused_paths.is_empty();
        if has_moved { CALLS } else { &[] }
    }

    /// Links the former paths that `call` uses to the job's directory.
    pub(crate) fn link_paths(&mut self, host: &mut dyn Host, tracee: Tracee, call: &Syscall) {
        if !self.path_calls().contains(&call.number) {
            return;
        }
        let paths = [0, 1, 3].map(|it| tracee.read_path(call.arguments[it]).unwrap_or_default());
        let root = self.root_path.clone().unwrap_or_default();
        let is_used = |old: &mut _| paths.iter().any(|it| it.starts_with(&*old));
        for old in self.unused_paths.extract_if(.., is_used) {
            remove_link(&old);
            let _ = old.parent().map(fs::create_dir_all);
            let result = match std::os::unix::fs::symlink(root.join(SUFFIX), &old) {
                Ok(()) => "it is a symbolic link to the new one until the job ends".to_owned(),
                Err(_) if old.canonicalize().is_ok_and(|it| it == root) => continue,
                Err(error) => format!("cannot link it to the new one: {error}; move the job back"),
            };
            let old = old.display();
            host.warn(format!("{old}, the job's old path, is in use; {result}"));
        }
    }
}

pub(super) fn remove_link(path: &Path) {
    if fs::read_link(path).is_ok_and(|it| it.to_string_lossy().ends_with(SUFFIX)) {
        let _ = fs::remove_file(path);
    }
}
