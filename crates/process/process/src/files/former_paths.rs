//! Keeps the absolute paths that a program remembers valid after the job's directory has moved.
//! A former path becomes a symbolic link when the program first uses it, and until the job ends.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use libc::*;

use super::inventory::is_own;
use super::names::{LINKS_MAX, translate};
use super::{FileId, Files};
use crate::error::{Error, Result};
use crate::sys::ptrace::Syscall;
use crate::tracer::{Host, Tracee};

/// The ending of a target that distinguishes these links from those of the user.
const SUFFIX: &str = "./.";

/// The indexes of a directory argument and a path argument, and the calls that have them.
#[rustfmt::skip]
const CALLS: &[(Option<usize>, usize, &[c_long])] = &[
    (None, 0, &[
        SYS_open, SYS_creat, SYS_stat, SYS_lstat, SYS_statfs, SYS_access, SYS_chdir, SYS_execve,
        SYS_mkdir, SYS_mknod, SYS_rename, SYS_unlink, SYS_rmdir, SYS_readlink, SYS_link, SYS_chmod,
        SYS_symlink, SYS_symlinkat, SYS_truncate, SYS_chown, SYS_lchown, SYS_setxattr,
    ]),
    (None, 1, &[SYS_rename, SYS_link, SYS_symlink]),
    (Some(0), 1, &[
        SYS_openat, SYS_newfstatat, SYS_statx, SYS_faccessat, SYS_faccessat2, SYS_execveat,
        SYS_mkdirat, SYS_mknodat, SYS_renameat, SYS_renameat2, SYS_unlinkat, SYS_readlinkat,
        SYS_linkat, SYS_fchmodat, SYS_fchownat, SYS_utimensat,
    ]),
    (Some(1), 2, &[SYS_symlinkat]),
    (Some(2), 3, &[SYS_renameat, SYS_renameat2, SYS_linkat]),
];

impl Files {
    /// Returns the system calls in which the program may use a former path.
    pub(crate) fn path_calls(&self) -> impl Iterator<Item = &c_long> {
        (CALLS.iter().flat_map(|it| it.2)).filter(|_| !self.former_paths.is_empty())
    }

    /// Links the former paths that `call` uses to the job's directory. Every use is checked,
    /// because another job may remove the link. The call must not proceed after an error.
    pub(crate) fn link_paths(&self, host: &mut dyn Host, by: Tracee, call: &Syscall) -> Result<()> {
        let calls = CALLS.iter().filter(|it| it.2.contains(&call.number));
        let paths = calls.filter_map(|(directory, path, _)| {
            let directory = directory.map_or(AT_FDCWD as u64, |it| call.arguments[it]);
            translate(by, directory, call.arguments[*path])
        });
        for old in &self.former_paths {
            let is_old = |it: &Path| {
                let parent = || it.parent()?.canonicalize().ok();
                it.file_name() == old.file_name()
                    && (it == old || parent().as_deref() == old.parent())
            };
            if let Some(path) = paths.clone().find(|it| it.ancestors().any(is_old))
                && let Some(root) = self.root.path()
                && !(root.starts_with(old) && path.starts_with(&root))
            {
                link(host, old, &root).map_err(|error| {
                    let old = old.display();
                    Error::Incompatible(format!(
                        "cannot link {old}, the job's old path, to the new one: {error}; the \
                         program uses that path, so free it or move the job back"
                    ))
                })?;
            }
        }
        Ok(())
    }
}

fn link(host: &mut dyn Host, old: &Path, root: &Path) -> io::Result<()> {
    if let Some(parent) = old.parent().filter(|_| !old.exists()) {
        let existing = parent.ancestors().find(|it| it.exists());
        check_owners(existing.unwrap_or(parent), root, LINKS_MAX)?;
        (DirBuilder::new().recursive(true).mode(0o755)).create(parent)?;
        remove_link(old);
        symlink(root.join(SUFFIX), old).or_else(|error| old.exists().then_some(()).ok_or(error))?;
        let text = "is in use; it is a symbolic link to the new one until the job ends";
        host.warn(format!("{}, the job's old path, {text}", old.display()));
    }
    check_owners(old, root, LINKS_MAX)?;
    let is_root = FileId::of(&old.metadata()?).is_same_inode(FileId::of(&root.metadata()?));
    (is_root.then_some(())).ok_or_else(|| io::Error::other("its name is taken"))
}

/// Fails if another user may have planted a part of `path`. A user namespace does not reveal which
/// entries belong to the administrator, so the mode of their directory decides.
fn check_owners(path: &Path, root: &Path, links: usize) -> io::Result<()> {
    let mut parent = PathBuf::from("/");
    for name in path {
        let entry = parent.join(name);
        let is_exposed = name != ".." && parent.metadata()?.mode() & (S_IWGRP | S_IWOTH) != 0;
        if is_exposed && !root.starts_with(&entry) && !is_own(&entry) {
            let text = format!("{} is not yours", entry.display());
            return Err(io::Error::other(text));
        }
        if let Ok(target) = fs::read_link(&entry) {
            let links = links.checked_sub(1).ok_or(rustix::io::Errno::LOOP)?;
            check_owners(&parent.join(target), root, links)?;
        }
        parent = entry.canonicalize()?;
    }
    Ok(())
}

pub(super) fn remove_link(path: &Path) {
    if fs::read_link(path).is_ok_and(|it| it.to_string_lossy().ends_with(SUFFIX)) {
        let _ = fs::remove_file(path);
    }
}
