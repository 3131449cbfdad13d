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
            || self.recorder.hidden_files.has_retained_directories()
            || !self.recorder.state().lost_staged_files.is_empty()
    }

    /// Returns whether `path` is or leads through a directory that a rollback could not delete, and
    /// that the program has yet to create again. Its lookup must then fail.
    pub fn is_absent(&self, path: &Path) -> bool {
        self.recorder.hidden_files.has_retained_directories()
            && resolution_steps(path)
                .any(|(entry, _)| self.recorder.hidden_files.is_retained(&entry))
    }

    /// Like [`is_absent`](Self::is_absent), but ignores the last component, which `mkdir` creates.
    pub fn is_parent_absent(&self, path: &Path) -> bool {
        let is_last = |rest: &Path| rest.as_os_str().is_empty();
        self.recorder.hidden_files.has_retained_directories()
            && resolution_steps(path).any(|(entry, rest)| {
                !is_last(&rest) && self.recorder.hidden_files.is_retained(&entry)
            })
    }

    /// Prepares the program's use of `path`, which must not proceed after an error.
    pub fn check_path(&self, path: &Path) -> Result<()> {
        self.link_former_paths(path)?;
        for (entry, _) in resolution_steps(path) {
            let lost = &self.recorder.state().lost_staged_files;
            lost.check_lookup(&self.root, &entry)?;
        }
        Ok(())
    }

    /// Returns whether [`check_read`](Self::check_read) can fail for any path.
    pub fn checks_reads(&self) -> bool {
        self.recorder.shared_logs.checks_reads()
    }

    /// Fails if the program must not read `path`, a shared log that has lines of work which was
    /// rolled back.
    pub fn check_read(&self, path: &Path) -> Result<()> {
        match fs::metadata(path) {
            Ok(metadata) => self.recorder.shared_logs.check_read(FileId::of(&metadata)),
            Err(_) => Ok(()),
        }
    }

    /// Fails if the program must not list `directory`, because a restore has lost inputs in it.
    pub fn check_listing(&self, directory: &Path) -> Result<()> {
        let lost = &self.recorder.state().lost_staged_files;
        lost.check_listing(&self.root, directory)
    }

    /// Keeps `path`, which the program is about to use, valid after the job's directory has moved:
    /// if it leads through a former path of that directory, makes that former path a symbolic link
    /// to the new one. This is repeated for every use, because another job may remove the link.
    fn link_former_paths(&self, path: &Path) -> Result<()> {
        let mut unchecked_former_paths = Vec::from_iter(&self.former_paths);
        // A former path may appear only after a symbolic link in `path` is resolved, so check the
        // whole path again at each step of the resolution.
        for partly_resolved in resolution_steps(path).map(|(entry, rest)| entry.join(rest)) {
            let leads_through = |old: &&PathBuf| partly_resolved.starts_with(old);
            if let Some(index) = unchecked_former_paths.iter().position(leads_through) {
                // Later steps may match the same former path, which needs to be linked only once.
                let old = unchecked_former_paths.remove(index);
                self.link_if_needed(old, &partly_resolved)?;
            }
        }
        Ok(())
    }

    /// Makes `old`, a former path of the job's directory, lead to the present one, if the program
    /// needs that for `used_path`, which starts with `old`.
    fn link_if_needed(&self, old: &Path, used_path: &Path) -> Result<()> {
        // If the job's directory has been deleted, there is nothing to link to.
        let Some(new) = self.root.path() else {
            return Ok(());
        };
        // If the job was moved to a subdirectory of its former path, new paths start with the old
        // one too, and need no link.
        if new.starts_with(old) && used_path.starts_with(&new) {
            return Ok(());
        }
        ensure_link(&*self.recorder.host, old, &new).map_err(|error| {
            Error::Incompatible(format!(
                "cannot link {}, the job's old path, to the new one: {error}; the program uses \
                 that path, so free it or move the job back",
                old.display()
            ))
        })
    }
}

/// Ensures that `old`, a former path of the job's directory, leads to its present path `new`. If
/// `old` does not exist, creates it as a symbolic link and warns the user. Fails if it leads
/// elsewhere, or if another user may have planted a part of it.
fn ensure_link(host: &dyn Host, old: &Path, new: &Path) -> io::Result<()> {
    if let Some(parent) = old.parent()
        && !old.exists()
    {
        create_link(parent, old, new)?;
        host.warn(format!(
            "{}, the job's old path, is in use; it is a symbolic link to the new one until the job \
             ends",
            old.display()
        ));
    }

    // Whichever process has created `old`, it must be trusted and lead to the job's directory.
    check_owners(old, new)?;
    let leads_to_new = FileId::of(&old.metadata()?).is_same_inode(FileId::of(&new.metadata()?));
    if !leads_to_new {
        return Err(io::Error::other("its name is taken"));
    }
    Ok(())
}

/// Creates `old`, a former path of the job's directory, as a symbolic link to the present path
/// `new`. Also creates its `parent` if necessary. Succeeds if another process creates `old` first,
/// so the caller must verify where it leads.
fn create_link(parent: &Path, old: &Path, new: &Path) -> io::Result<()> {
    // Create the missing parents, but only below directories that can be trusted.
    let nearest_existing = parent.ancestors().find(|ancestor| ancestor.exists());
    check_owners(nearest_existing.unwrap_or(parent), new)?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(parent)?;

    // A dangling link from before the latest move may be in the way.
    remove_link(old);
    // `SUFFIX` marks the link as Plurix's own.
    match symlink(new.join(SUFFIX), old) {
        Err(_) if old.exists() => Ok(()),
        result => result,
    }
}

/// Fails if another user may have planted a component of `path` to redirect the program: the
/// component is in a directory that others can write to, and is not this user's. The directory's
/// mode decides because a user namespace does not reveal which entries are the administrator's. The
/// components of `root`, the job's directory, are trusted.
fn check_owners(path: &Path, root: &Path) -> io::Result<()> {
    for (entry, _) in resolution_steps(path) {
        let parent = entry.parent().unwrap_or(&entry);
        let can_others_write = parent.metadata()?.mode() & (S_IWGRP | S_IWOTH) != 0;
        let is_component_of_root = root.starts_with(&entry);
        let is_trusted = !can_others_write || is_component_of_root || is_own(&entry);
        if !is_trusted {
            let text = format!("{} is not yours", entry.display());
            return Err(io::Error::other(text));
        }
    }
    Ok(())
}

/// Deletes `path` if it is a link that [`create_link`] has created.
pub(super) fn remove_link(path: &Path) {
    if fs::read_link(path).is_ok_and(|it| it.to_string_lossy().ends_with(SUFFIX)) {
        let _ = fs::remove_file(path);
    }
}

/// Resolves an absolute `path` step by step, as the kernel does. Yields each directory entry on the
/// way, including symbolic links and the components of their targets, together with the part of the
/// path that remains. Ends early after `LINKS_MAX` links.
fn resolution_steps(path: &Path) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    let mut entry = PathBuf::new();
    let mut rest = path.to_owned();
    let mut links_left = LINKS_MAX;
    std::iter::from_fn(move || {
        // If the entry that was yielded last is a symbolic link, continue in its directory, with
        // the link's target in front of the remaining path.
        if let Ok(target) = fs::read_link(&entry) {
            links_left = links_left.checked_sub(1)?;
            entry.pop();
            rest = target.join(&rest);
        }
        let mut names = rest.iter();
        let name = names.next()?;
        if name == ".." {
            entry.pop();
        } else if name != "." {
            entry.push(name);
        }
        rest = names.as_path().to_owned();
        Some((entry.clone(), rest.clone()))
    })
}
