//! Keeps the absolute paths that a program remembers valid after the job's directory has moved.
//! A former path becomes a symbolic link when the program first uses it, and until the job ends.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use libc::{S_IWGRP, S_IWOTH};

use crate::error::{Error, Result};
use crate::inventory::is_own;

use crate::{FileId, Files, Host};

/// Maximum number of symbolic links that are followed.
const LINKS_MAX: usize = 40;
/// The ending of a target that distinguishes these links from those of the user.
const SUFFIX: &str = "./.";

impl Files {
    /// Returns whether some paths may no longer lead to the same files as at the checkpoint.
    pub fn checks_paths(&self) -> bool {
        !self.former_paths.is_empty()
            || self.recorder.has_retained_directories()
            || !self.recorder.state().lost.is_empty()
    }

    /// Returns whether `path` leads through a directory that the program has yet to create again,
    /// so that its lookup must fail. A call that `creates_directory` may name such a directory.
    pub fn is_absent(&self, path: &Path, creates_directory: bool) -> bool {
        let is_created = |rest: &Path| creates_directory && rest.as_os_str().is_empty();
        self.recorder.has_retained_directories()
            && lookups(path).any(|it| !is_created(&it.1) && self.recorder.is_retained(&it.0))
    }

    /// Prepares the program's use of `path`, which must not proceed after an error.
    pub fn check_path(&self, path: &Path) -> Result<()> {
        self.link_former_paths(path)?;
        lookups(path).try_for_each(|(entry, _)| self.check_staged(&entry))
    }

    /// Links the former paths through which `path` leads to the job's directory. Every use is
    /// checked, because another job may remove the link.
    fn link_former_paths(&self, path: &Path) -> Result<()> {
        let mut unchecked = Vec::from_iter(&self.former_paths);
        for spelling in lookups(path).map(|(entry, rest)| entry.join(rest)) {
            let is_used = |it: &mut &PathBuf| spelling.starts_with(it);
            if let Some(old) = unchecked.extract_if(.., is_used).next()
                && let Some(root) = self.root.path()
                && !(root.starts_with(old) && spelling.starts_with(&root))
            {
                link(&*self.recorder.host, old, &root).map_err(|error| {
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

fn link(host: &dyn Host, old: &Path, root: &Path) -> io::Result<()> {
    if let Some(parent) = old.parent().filter(|_| !old.exists()) {
        let existing = parent.ancestors().find(|it| it.exists());
        check_owners(existing.unwrap_or(parent), root)?;
        (DirBuilder::new().recursive(true).mode(0o755)).create(parent)?;
        remove_link(old);
        symlink(root.join(SUFFIX), old).or_else(|error| old.exists().then_some(()).ok_or(error))?;
        let text = "is in use; it is a symbolic link to the new one until the job ends";
        host.warn(format!("{}, the job's old path, {text}", old.display()));
    }
    check_owners(old, root)?;
    let is_root = FileId::of(&old.metadata()?).is_same_inode(FileId::of(&root.metadata()?));
    (is_root.then_some(())).ok_or_else(|| io::Error::other("its name is taken"))
}

/// Fails if another user may have planted a part of `path`. A user namespace does not reveal which
/// entries belong to the administrator, so the mode of their directory decides.
fn check_owners(path: &Path, root: &Path) -> io::Result<()> {
    for (entry, _) in lookups(path) {
        let parent = entry.parent().unwrap_or(&entry);
        let is_exposed = parent.metadata()?.mode() & (S_IWGRP | S_IWOTH) != 0;
        if is_exposed && !root.starts_with(&entry) && !is_own(&entry) {
            let text = format!("{} is not yours", entry.display());
            return Err(io::Error::other(text));
        }
    }
    Ok(())
}

pub(super) fn remove_link(path: &Path) {
    if fs::read_link(path).is_ok_and(|it| it.to_string_lossy().ends_with(SUFFIX)) {
        let _ = fs::remove_file(path);
    }
}

/// Resolves an absolute `path` as the kernel does. Yields each directory entry before following it,
/// together with the part of the path that remains.
fn lookups(path: &Path) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    let (mut entry, mut rest, mut links) = (PathBuf::new(), path.to_owned(), 0..LINKS_MAX);
    std::iter::from_fn(move || {
        if let Ok(target) = fs::read_link(&entry) {
            links.next()?;
            entry.pop();
            rest = target.join(&rest);
        }
        let mut names = rest.iter();
        match names.next()? {
            name if name == ".." => _ = entry.pop(),
            name if name == "." => {}
            name => entry.push(name),
        }
        rest = names.as_path().to_owned();
        Some((entry.clone(), rest.clone()))
    })
}
