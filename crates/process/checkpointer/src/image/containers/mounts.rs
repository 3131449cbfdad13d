//! The tree of mounts that the processes of a container see, which is called a *view*.
//!
//! One member of the view rebuilds the tree with bind mounts from the staging directory of a
//! [`Scaffold`], and makes it the root of a new mount namespace. The other members join that.
//!
//! A `Batch` is a list of system calls that a stopped process is made to run.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use libc::*;
use rustix::fs::Access;
use serde::{Deserialize, Serialize};

use super::ACTION;
use super::file_systems::{FileSystem, FileSystemCollector, Source};
use super::scaffold::{NEW_ROOT, Scaffold, add_mount, below, join};
use crate::container::{Mount, MountTable, Namespace, View, nested_ids};
use crate::error::{Context as _, Result, unsupported};
use crate::files::Location;
use crate::sys::Pid;
use crate::tracer::{Batch, Events, ProcessTree, Tracee};

/// The flags of a mount that are restored. `statvfs(3)` reports them with the same values.
const RESTRICTIONS: u64 = MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedView {
    /// The member that makes the mounts. A new `/proc` shows the PID namespace of this process.
    builder: Pid,
    other_members: Vec<Pid>,
    /// Each precedes those below its mount point, so the root directory is first.
    mounts: Vec<SavedMount>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedMount {
    point: OsString,
    /// `None` for a mount of the host that comes with the directory above it. The next host may
    /// have other mounts there, as in `/sys`.
    source: Option<Source>,
    /// The [`RESTRICTIONS`] that the container has added to those of the source.
    restrictions: u64,
    /// Whether the source is a directory of the host.
    is_directory: bool,
}

impl SavedView {
    /// Describes the views of the `members` of one container, and adds their private file systems
    /// to `collector`.
    pub(super) fn capture_all(
        collector: &mut FileSystemCollector<'_>,
        members: &[Pid],
    ) -> Result<Vec<Self>> {
        let views = collector.containers.views.all.iter();
        views
            .filter(|view| members.contains(&view.members[0]))
            .map(|view| Self::capture(collector, view))
            .collect()
    }

    fn capture(collector: &mut FileSystemCollector<'_>, view: &View) -> Result<Self> {
        let host = &collector.containers.views.host;
        let mut mounts = Vec::new();
        for mount in view.mounts.iter() {
            let on_host = host.path_of(&mount.subtree());
            // A mounted file of a process that has exited can no longer be used.
            if mount.kind == "proc" && on_host.as_ref().is_some_and(|path| !path.exists()) {
                continue;
            }
            let source = if comes_with_parent(mount, &view.mounts, host) {
                None
            } else {
                if let Some(path) = &on_host {
                    check_is_still_named(&view.reach(&mount.point), path)?;
                }
                Some(collector.source_of_mount(mount, &view.reach(&mount.point))?)
            };
            let host_mount = on_host.as_ref().and_then(|path| host.containing(path));
            mounts.push(SavedMount {
                point: mount.point.clone().into(),
                source,
                is_directory: on_host.as_ref().is_some_and(|path| path.is_dir()),
                restrictions: mount.restrictions & !host_mount.map_or(0, |it| it.restrictions),
            });
        }

        let mut other_members = view.members.clone();
        let is_nested = |pid: &Pid| nested_ids::inner_id(*pid).is_some();
        let position = other_members.iter().position(is_nested).unwrap_or(0);
        Ok(Self {
            builder: other_members.remove(position),
            other_members,
            mounts,
        })
    }

    /// Iterates over the host's directories that are mounted in this view.
    pub(super) fn host_directories(&self) -> impl Iterator<Item = &Location> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            Some(Source::Host(location)) if mount.is_directory => Some(location),
            _ => None,
        })
    }

    /// Gives the members this view. `scaffold` has mounted the container's `file_systems`.
    pub(super) fn restore(
        &self,
        tree: &mut ProcessTree,
        scaffold: &Scaffold,
        file_systems: &[FileSystem],
    ) -> Result<()> {
        let builder = Tracee::main(self.builder);
        let events = &mut tree.events;
        scaffold.copy_mounts(events, self.builder)?;

        let mut batch = Batch::default();
        for (index, file_system) in file_systems.iter().enumerate() {
            if self.uses(index) {
                file_system.mount_in_member(&mut batch, index);
            }
        }
        events.run(builder, &mut batch)?;

        for mount in &self.mounts {
            let point = below(NEW_ROOT, mount.point.as_ref());
            if let Some(source) = &mount.source {
                let path = source.staged_path(tree.files.root())?;
                mount.bind(events, builder, &path, &point)?;
            }
            mount.restrict(events, builder, &point)?;
        }
        change_root(events, builder)?;

        let mut others = self.other_members.iter();
        others.try_for_each(|pid| join(events, *pid, Namespace::Mount, self.builder))
    }

    /// Returns whether a part of the private file system with `index` is mounted in this view.
    fn uses(&self, index: usize) -> bool {
        self.mounts.iter().any(|mount| {
            matches!(mount.source, Some(Source::Private { file_system, .. }) if file_system == index)
        })
    }
}

impl SavedMount {
    /// Describes the restore of this mount for an error message.
    fn action(&self) -> String {
        format!("mount {} in a container", self.point.display())
    }

    /// Makes `builder` mount `source` at `point`, together with the mounts below it.
    fn bind(
        &self,
        events: &mut Events,
        builder: Tracee,
        source: &Path,
        point: &Path,
    ) -> Result<()> {
        let mut batch = Batch::default();
        let (source, point) = (batch.put_string(source), batch.put_string(point));
        let call = batch.try_call(SYS_mount, &[source, point, 0, MS_BIND | MS_REC]);
        events.run(builder, &mut batch)?;
        batch.result(call).map(drop).context(self.action())
    }

    /// Makes `builder` add the saved restrictions to the new mount at `point`.
    fn restrict(&self, events: &mut Events, builder: Tracee, point: &Path) -> Result<()> {
        if self.restrictions == 0 {
            return Ok(());
        }
        // The kernel refuses to lift the restrictions that this host has imposed, so repeat them.
        let current = rustix::fs::statvfs(below(format!("/proc/{}/root", builder.pid), point));
        let current = current.map_or(0, |it| it.f_flag.bits() & RESTRICTIONS);
        let flags = MS_REMOUNT | MS_BIND | current | self.restrictions;

        let mut batch = Batch::default();
        let arguments = [0, batch.put_string(point), 0, flags];
        let call = batch.try_call(SYS_mount, &arguments);
        events.run(builder, &mut batch)?;
        match self.source {
            Some(_) => batch.result(call).map(drop).context(self.action()),
            // This host may have no mount there.
            None => Ok(()),
        }
    }
}

/// Returns whether a recursive bind mount of the directory above `mount` in `view` includes it,
/// because the `host` has the same mount in the same place.
fn comes_with_parent(mount: &Mount, view: &MountTable, host: &MountTable) -> bool {
    let place_on_host = || {
        let directory = view.subtree_at(mount.point.parent()?)?;
        Some(host.path_of(&directory)?.join(mount.point.file_name()?))
    };
    place_on_host().is_some_and(|place| {
        host.iter()
            .any(|other| other.point == place && other.subtree() == mount.subtree())
    })
}

/// Refuses the checkpoint if `path` on the host no longer leads to the file or directory `mounted`.
/// The new version of a file that only the system changes, such as `/etc/resolv.conf`, is accepted.
fn check_is_still_named(mounted: &Path, path: &Path) -> Result<()> {
    let identity = |path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let is_same = identity(path).is_some() && identity(path) == identity(mounted);
    let is_system_file = path.is_file() && rustix::fs::access(path, Access::WRITE_OK).is_err();
    if !is_same && !is_system_file {
        let path = path.display();
        return unsupported(format!(
            "has a container that has mounted {path}, which has since been deleted or replaced"
        ));
    }
    Ok(())
}

/// Makes [`NEW_ROOT`] the root of the mount namespace of `builder`.
fn change_root(events: &mut Events, builder: Tracee) -> Result<()> {
    let mut batch = Batch::default();
    let (new_root, here) = (batch.put_string(NEW_ROOT), batch.put_string("."));
    batch.call(ACTION, SYS_chdir, &[new_root]);
    let pivot = batch.try_call(SYS_pivot_root, &[here, here]);
    events.run(builder, &mut batch)?;
    let has_pivoted = batch.result(pivot).is_ok();

    let mut batch = Batch::default();
    let here = batch.put_string(".");
    if has_pivoted {
        // The old root is now mounted on top of the new one.
        batch.call(ACTION, SYS_umount2, &[here, MNT_DETACH as u64]);
    } else {
        // The initial RAM disk, from which diskless nodes run, can only be covered.
        add_mount(&mut batch, ".", "/", "", MS_MOVE, "");
        batch.call(ACTION, SYS_chroot, &[here]);
    }
    events.run(builder, &mut batch)
}
