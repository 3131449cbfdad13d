//! Finds the files of contained processes.
//!
//! `/proc` shows the path of an open or mapped file within its own mount namespace. For this
//! process, that path may lead to another file, or to none. A *view* is the tree of mounts that
//! some contained processes see, and the *host* is the one that this process sees.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{Membership, MountTable};
use crate::error::{Result, unsupported};
use crate::procfs;
use crate::sys::Pid;

/// The mounts of the processes that have the same mount namespace and root directory.
#[derive(Debug)]
pub(crate) struct View {
    /// There is at least one.
    pub(crate) members: Vec<Pid>,
    /// The path of the root directory within the mount namespace.
    root: PathBuf,
    /// Its mount points are relative to that root directory.
    pub(crate) mounts: MountTable,
}

impl View {
    /// Reads the view of thread `tid`. Returns `None` if its root directory is neither a mount
    /// point nor a directory of the `host`.
    pub(super) fn read(tid: Pid, host: &MountTable) -> Option<Self> {
        let link = format!("/proc/{tid}/root");
        let root = fs::read_link(&link).ok()?;
        let mut mounts = MountTable::read(&tid.to_string());
        if mounts.containing("/".as_ref()).is_none() {
            if !is_same_file(&fs::metadata(&root).ok()?, &fs::metadata(&link).ok()?) {
                return None;
            }
            mounts.insert_root(host, &root)?;
        }
        Some(Self {
            members: vec![tid],
            root,
            mounts,
        })
    }

    /// Converts a path that `/proc` shows to the one that the members use.
    pub(crate) fn own_path(&self, shown: &Path) -> Option<PathBuf> {
        Some(Path::new("/").join(shown.strip_prefix(&self.root).ok()?))
    }

    /// Returns a path through which this process reaches what the members call `path`. It remains
    /// valid after a restore, because contained processes keep their ids.
    pub(crate) fn reach(&self, path: &Path) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.members[0]));
        root.join(path.strip_prefix("/").unwrap_or(path))
    }
}

fn is_same_file(first: &Metadata, second: &Metadata) -> bool {
    (first.dev(), first.ino()) == (second.dev(), second.ino())
}

/// Where a file has been found.
#[derive(Debug)]
pub(crate) struct Found {
    /// A path that leads through the mounts in which the file was opened.
    pub(crate) path: PathBuf,
    /// The canonical path on the host, unless the file is on a private file system.
    pub(crate) on_host: Option<PathBuf>,
    /// The type of its file system, such as `tmpfs`.
    pub(crate) kind: String,
}

impl Found {
    /// Returns the path on the host if there is one, because the undo log knows the file by that.
    pub(crate) fn preferred_path(self) -> PathBuf {
        self.on_host.unwrap_or(self.path)
    }
}

/// The views of all contained processes of a paused job.
#[derive(Debug, Default)]
pub(crate) struct Views {
    /// Empty if there is no view.
    pub(crate) host: MountTable,
    pub(crate) all: Vec<View>,
}

impl Views {
    /// Reads the views of those `members` whose paths mean something else than on the `host`.
    pub(super) fn read(members: &BTreeMap<Pid, Membership>, host: &Membership) -> Result<Self> {
        let mut groups = BTreeMap::<_, Vec<Pid>>::new();
        for (&pid, membership) in members {
            groups.entry(membership.view()).or_default().push(pid);
        }
        groups.remove(&host.view());
        if groups.is_empty() {
            return Ok(Self::default());
        }

        let host = MountTable::read("self");
        let mut all = Vec::new();
        for members in groups.into_values() {
            let Some(view) = View::read(members[0], &host) else {
                let name = procfs::name(members[0]);
                return unsupported(format!("runs {name} in a root directory that has no path"));
            };
            all.push(View { members, ..view });
        }
        Ok(Self { host, all })
    }

    /// Returns the view of process `pid`, or `None` if it has that of the host.
    pub(crate) fn of(&self, pid: Pid) -> Option<&View> {
        self.all.iter().find(|view| view.members.contains(&pid))
    }

    /// Finds the file with `metadata`, which process `pid` has open, and `/proc` shows as `shown`.
    pub(crate) fn find_open(&self, pid: Pid, shown: &Path, metadata: &Metadata) -> Option<Found> {
        self.find(pid, shown, |candidate| is_same_file(candidate, metadata))
    }

    /// Finds a file that process `pid` uses, and that `/proc` shows as `shown`. The process may
    /// have inherited it from another view or from the host, so `is_match` must recognize the file.
    pub(crate) fn find(
        &self,
        pid: Pid,
        shown: &Path,
        is_match: impl Fn(&Metadata) -> bool,
    ) -> Option<Found> {
        let on_host = || {
            Some(Found {
                path: shown.to_owned(),
                on_host: Some(shown.to_owned()),
                kind: self.host.containing(shown)?.kind.clone(),
            })
        };
        let in_own_view = self.of(pid).and_then(|view| self.in_view(view, shown));
        in_own_view
            .into_iter()
            .chain(on_host())
            .chain(self.all.iter().filter_map(|view| self.in_view(view, shown)))
            .find(|found| found.path.symlink_metadata().is_ok_and(|it| is_match(&it)))
    }

    /// Describes the file that `/proc` shows as `shown`, assuming that it was opened in `view`.
    pub(crate) fn in_view(&self, view: &View, shown: &Path) -> Option<Found> {
        let path = view.own_path(shown)?;
        let mount = view.mounts.containing(&path)?;
        Some(Found {
            on_host: self.host.path_of(&mount.subtree_at(&path)?),
            kind: mount.kind.clone(),
            path: view.reach(&path),
        })
    }
}
