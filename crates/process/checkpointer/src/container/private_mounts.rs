//! Remembers the file systems that containers have mounted for themselves.
//!
//! A container runtime usually assembles its root from a tmpfs and an overlay, and then detaches
//! the directories in which it has done that. `/proc` no longer reveals the whole tmpfs or the
//! layers of the overlay afterwards. They are therefore examined as soon as they are mounted.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use libc::{AT_FDCWD, OPEN_TREE_CLONE, SYS_close, SYS_open_tree};
use rustix::fs::{OFlags, ResolveFlags, openat2};

use super::{Mount, MountTable, Namespace, Subtree, View};
use crate::error::Result;
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::{Batch, Events, Tracee};

/// What a checkpoint needs in order to save a private file system.
#[derive(Debug)]
pub(crate) enum Contents {
    /// The root directory, in a mount of its own on which nothing else is mounted.
    Tmpfs(File),
    Overlay {
        /// From the top to the bottom.
        lower: Vec<Subtree>,
        /// The upper and the work directory of a writable overlay.
        writable: Option<[Subtree; 2]>,
        /// Keeps the kernel from giving the device number to another file system.
        _root: File,
    },
    /// The contents come from a [server](super::fuse_server).
    Fuse,
}

impl Contents {
    /// Returns the directories of other file systems of which an overlay consists.
    fn layers(&self) -> Vec<&Subtree> {
        match self {
            Self::Overlay {
                lower, writable, ..
            } => lower.iter().chain(writable.iter().flatten()).collect(),
            Self::Tmpfs(_) | Self::Fuse => Vec::new(),
        }
    }
}

#[derive(Debug)]
struct Record {
    /// The first mount of the file system.
    mount: Mount,
    contents: Contents,
}

/// The private file systems that are in use.
#[derive(Debug, Default)]
pub(crate) struct PrivateMounts {
    by_device: BTreeMap<u64, Record>,
    /// One process of each container's mount namespace. A namespace cannot end before its witness.
    witnesses: BTreeSet<Pid>,
}

impl PrivateMounts {
    /// Returns the first mount and the contents of the file system `device`.
    pub(crate) fn get(&self, device: u64) -> Option<(&Mount, &Contents)> {
        let record = self.by_device.get(&device)?;
        Some((&record.mount, &record.contents))
    }

    /// Returns whether an overlay writes to a directory that outlives its container. The undo log
    /// does not see those writes.
    pub(crate) fn has_persistent_overlay(&self) -> bool {
        self.by_device
            .values()
            .any(|record| match &record.contents {
                Contents::Overlay {
                    writable: Some([upper, _]),
                    ..
                } => !self.by_device.contains_key(&upper.device),
                _ => false,
            })
    }

    /// Examines the file systems that the stopped `tracee` has just mounted. One that cannot be
    /// examined stays unknown, and prevents checkpoints while it is in use.
    pub(crate) fn add_new(&mut self, events: &mut Events, tracee: Tracee) -> Result<()> {
        let host = MountTable::read("self");
        let Some(view) = View::read(tracee.tid, &host) else {
            return Ok(());
        };
        for mount in view.mounts.iter() {
            let is_known = self.by_device.contains_key(&mount.device)
                || host.iter().any(|other| other.device == mount.device);
            if is_known || mount.root != *"/" {
                continue;
            }
            let contents = match mount.kind.as_str() {
                "tmpfs" => clone_mount(events, tracee, mount)?.map(Contents::Tmpfs),
                "overlay" => clone_mount(events, tracee, mount)?
                    .and_then(|root| describe_overlay(&view, mount, root)),
                kind if kind.starts_with("fuse") => Some(Contents::Fuse),
                _ => None,
            };
            if let Some(contents) = contents {
                let mount = mount.clone();
                self.by_device
                    .insert(mount.device, Record { mount, contents });
            }
        }
        Ok(())
    }

    /// Returns whether the exit of process `pid` may have left a file system unused.
    pub(crate) fn depends_on(&self, pid: Pid) -> bool {
        self.witnesses.contains(&pid)
    }

    /// Forgets the file systems that none of the job's `processes` has mounted any more, which lets
    /// the kernel free them. Also chooses the processes whose exit calls for the next check.
    pub(crate) fn release_unused(&mut self, processes: &[Pid]) {
        // One witness for each private mount namespace suffices.
        let mut by_namespace = BTreeMap::new();
        for &pid in processes {
            if Namespace::Mount.is_private(pid) {
                by_namespace.entry(Namespace::Mount.of(pid)).or_insert(pid);
            }
        }
        self.witnesses = by_namespace.into_values().collect();

        let used = self.used_devices();
        self.by_device.retain(|device, _| used.contains(device));
    }

    /// Returns the devices of the file systems that the witnesses have mounted. The layers of a
    /// used overlay count as used too, even if they are no longer mounted.
    fn used_devices(&self) -> BTreeSet<u64> {
        let mounts = (self.witnesses.iter()).flat_map(|pid| Mount::list(&pid.to_string()));
        let mut unvisited = Vec::from_iter(mounts.map(|mount| mount.device));
        let mut used = BTreeSet::new();
        while let Some(device) = unvisited.pop() {
            let is_new = used.insert(device);
            if is_new && let Some((_, contents)) = self.get(device) {
                unvisited.extend(contents.layers().iter().map(|layer| layer.device));
            }
        }
        used
    }
}

/// Makes `tracee` create a detached copy of `mount`, and returns the copy's root directory. Unlike
/// a descriptor of the original, it does not make `umount` fail. Returns `None` before Linux 5.2.
fn clone_mount(events: &mut Events, tracee: Tracee, mount: &Mount) -> Result<Option<File>> {
    let mut batch = Batch::default();
    let arguments = [
        AT_FDCWD as u64,
        batch.put_string(&mount.point),
        OPEN_TREE_CLONE.into(),
    ];
    let call = batch.try_call(SYS_open_tree, &arguments);
    events.run(tracee, &mut batch)?;
    let Ok(number) = batch.result(call) else {
        return Ok(None);
    };

    let root = tracee.descriptor(number as i32);
    let mut batch = Batch::default();
    batch.try_call(SYS_close, &[number]);
    events.run(tracee, &mut batch)?;
    Ok(root.ok())
}

/// Finds the layers of the overlay `mount` in the `view` of the thread that has just mounted it.
fn describe_overlay(view: &View, mount: &Mount, root: File) -> Option<Contents> {
    let layers = |option| -> Option<Vec<Subtree>> {
        paths_in_option(&mount.options, option)
            .map(|path| find_directory(view, path))
            .collect()
    };
    // The second form is that of `fsconfig(2)`.
    let lower = [layers("lowerdir=")?, layers("lowerdir+=")?].concat();
    let writable = [layers("upperdir=")?, layers("workdir=")?].concat();
    Some(Contents::Overlay {
        lower,
        writable: writable.try_into().ok(),
        _root: root,
    })
}

/// Iterates over the colon-separated paths in those `options` that start with `prefix`.
fn paths_in_option<'a>(options: &'a [OsString], prefix: &'a str) -> impl Iterator<Item = &'a Path> {
    options
        .iter()
        .filter_map(|option| option.as_bytes().strip_prefix(prefix.as_bytes()))
        .flat_map(|value| value.split(|byte| *byte == b':'))
        .map(|path| Path::new(OsStr::from_bytes(path)))
}

/// Resolves `path` as the first member of `view` would.
fn find_directory(view: &View, path: &Path) -> Option<Subtree> {
    let working_directory = fs::read_link(format!("/proc/{}/cwd", view.members[0])).ok()?;
    let absolute = view.own_path(&working_directory)?.join(path);
    let root = crate::sys::open(view.reach("/".as_ref()), OFlags::PATH).ok()?;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let directory = openat2(root, absolute, flags, 0.into(), ResolveFlags::IN_ROOT).ok()?;
    let shown = fs::read_link(procfs::path_of(&directory)).ok()?;
    view.mounts.subtree_at(&view.own_path(&shown)?)
}
