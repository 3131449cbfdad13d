//! Finds the paths of the files that the program has open.

use std::fs::File;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::warnings::WarnOnce;
use crate::{Caller, Host, Location, Root, procfs};

/// Translates descriptors to paths, and keeps the job's renames from invalidating those paths
/// before they are recorded.
#[derive(Debug)]
pub(super) struct Locator {
    root: Root,
    host: Arc<dyn Host>,
    /// Held for writing while a directory is renamed, and for reading while a path is recorded.
    rename_lock: RwLock<()>,
    container_warning: WarnOnce,
}

impl Locator {
    pub(super) fn new(root: &Root, host: &Arc<dyn Host>) -> Self {
        Self {
            root: root.clone(),
            host: Arc::clone(host),
            rename_lock: RwLock::default(),
            container_warning: WarnOnce::default(),
        }
    }

    /// Keeps the job from renaming a directory until the result is dropped.
    pub(super) fn prevent_renames(&self) -> RwLockReadGuard<'_, ()> {
        self.rename_lock
            .read()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps other requests from recording paths until the result is dropped.
    pub(super) fn lock_for_rename(&self) -> RwLockWriteGuard<'_, ()> {
        self.rename_lock
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the path under which this process sees a `file` of the thread `caller`. If there are
    /// several, prefers one inside the job's working directory.
    ///
    /// Returns `None` if only the caller's container has mounted the file system, and warns once
    /// that such changes cannot be rolled back.
    pub(super) fn locate(&self, caller: &mut dyn Caller, file: &File) -> Option<Location> {
        let paths = caller.locate(file);
        let locations = paths.iter().map(|path| self.root.locate(path));
        // Only locations outside the working directory are absolute, and `false` sorts first.
        let is_outside = |location: &Location| location.path().has_root();
        if let Some(location) = locations.min_by_key(is_outside) {
            return Some(location);
        }

        // A checkpoint restores a container's own tmpfs and its overlays as a whole, and a change
        // to a read-only image is about to fail.
        let needs_no_rollback = rustix::fs::fstatfs(file).is_ok_and(|it| {
            matches!(it.f_type, libc::TMPFS_MAGIC | libc::OVERLAYFS_SUPER_MAGIC)
                || it.f_flags as u64 & libc::ST_RDONLY != 0
        });
        if !needs_no_rollback && self.container_warning.is_first() {
            let path = procfs::path_of(file).read_link().unwrap_or_default();
            self.host.warn(format!(
                "changes to {} cannot be rolled back, because only a container of the job has \
                 mounted its file system",
                path.display()
            ));
        }
        None
    }
}
