//! The *private* file systems of a container, which the host has not mounted.
//!
//! A tmpfs is stored with its contents. An overlay and a read-only image are mounted again from
//! their parts, and the kernel's own file systems are mounted empty. A restore makes these mounts
//! in the staging directory of a [`Scaffold`] process.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use libc::{MS_NODEV, MS_NOEXEC, MS_NOSUID};
use serde::{Deserialize, Serialize};

use super::ACTION;
use super::scaffold::{Scaffold, add_mount, below};
use super::tmpfs::{PagedFiles, Tmpfs, Unfinished};
use crate::container::{Containers, Contents, FuseCommand, Mount, Subtree};
use crate::error::{Context as _, Result, unsupported};
use crate::files::{Files, Location, Root};
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::{Batch, ProcessTree};

/// The types whose contents the kernel derives from the namespaces of the mounting process.
const KERNEL_TYPES: [&str; 4] = ["proc", "sysfs", "devpts", "mqueue"];
/// The prefixes of the options that a restore repeats. Others describe the host or the old paths.
const KEPT_OPTIONS: [&str; 9] = [
    "size=",
    "nr_inodes=",
    "huge=",
    "mode=",
    "ptmxmode=",
    "hidepid=",
    "subset=",
    "userxattr",
    "xino=",
];

/// A file or directory that is mounted in a container, or is a layer of an overlay.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Source {
    Host(Location),
    Private {
        /// An index into the container's file systems.
        file_system: usize,
        /// The absolute path within that file system.
        path: OsString,
    },
}

impl Source {
    /// Returns the path of this source in a scaffold.
    pub(super) fn staged_path(&self, root: &Root) -> Result<PathBuf> {
        match self {
            Self::Host(location) => Ok(Scaffold::host_file(&root.canonicalize(location)?)),
            Self::Private { file_system, path } => {
                Ok(below(Scaffold::file_system(*file_system), path.as_ref()))
            }
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FileSystem {
    /// The type, as for `mount(2)`.
    kind: String,
    options: Vec<OsString>,
    state: State,
}

#[derive(Debug, Serialize, Deserialize)]
enum State {
    Tmpfs(Tmpfs),
    Overlay {
        /// From the top to the bottom.
        lower: Vec<Source>,
        /// The upper and the work directory.
        writable: Option<[Source; 2]>,
    },
    Image {
        server: FuseCommand,
        /// The image file. Unlike the path in `server`, it follows a move of the job's directory.
        file: Location,
    },
    Kernel,
}

/// Captures each private file system of one container once.
pub(super) struct FileSystemCollector<'a> {
    pub(super) containers: &'a Containers,
    paged: PagedFiles<'a>,
    saved: Vec<FileSystem>,
    /// The index in `saved` of each file system, by its device.
    indexes: BTreeMap<u64, usize>,
}

impl<'a> FileSystemCollector<'a> {
    /// Creates a collector for the container with the paused `members`. It adds the files whose
    /// contents must be stored as pages to `paged`.
    pub(super) fn new(
        tree: &'a mut ProcessTree,
        members: &[Pid],
        paged: &'a mut Vec<(usize, File)>,
    ) -> Result<Self> {
        let mut shared_mappings = BTreeSet::new();
        for &pid in members {
            let shared = procfs::maps(pid)?.into_iter().filter(|vma| vma.is_shared);
            shared_mappings.extend(shared.map(|vma| (vma.device, vma.inode)));
        }
        Ok(Self {
            containers: &tree.containers,
            paged: PagedFiles {
                files: &mut tree.files,
                list: paged,
                shared_mappings,
            },
            saved: Vec::new(),
            indexes: BTreeMap::new(),
        })
    }

    /// Returns the devices of the captured file systems, and their states.
    pub(super) fn finish(self) -> (Vec<u64>, Vec<FileSystem>) {
        (self.indexes.into_keys().collect(), self.saved)
    }

    pub(super) fn files(&self) -> &Files {
        self.paged.files
    }

    /// Describes the file or directory that `mount` shows, and captures its file system if that is
    /// private. `point` leads this process to the mount.
    pub(super) fn source_of_mount(&mut self, mount: &Mount, point: &Path) -> Result<Source> {
        let is_on_host = |other: &Mount| other.device == mount.device;
        if KERNEL_TYPES.contains(&mount.kind.as_str())
            && !self.indexes.contains_key(&mount.device)
            && !self.containers.views.host.iter().any(is_on_host)
        {
            self.insert(mount, State::Kernel);
        }
        match self.source_of(&mount.subtree())? {
            Some(source) if self.include_if_deleted(&source, point)? => Ok(source),
            _ => unsupported(format!(
                "has a container whose {} mount at {} cannot be made again; bind a directory of \
                 the host instead",
                mount.kind,
                mount.point.display()
            )),
        }
    }

    /// Saves the file that is mounted at `point` if its `source` has been deleted from a tmpfs, as
    /// after `bwrap --ro-bind-data`. Returns whether a restore can provide `source`.
    fn include_if_deleted(&mut self, source: &Source, point: &Path) -> Result<bool> {
        if let Source::Private { file_system, path } = source
            && let State::Tmpfs(tmpfs) = &mut self.saved[*file_system].state
            && !tmpfs.contains(path.as_ref())
        {
            return tmpfs.add_deleted(path.as_ref(), point, &mut self.paged);
        }
        Ok(true)
    }

    /// Describes `subtree`, or returns `None` if a restore could not provide it.
    fn source_of(&mut self, subtree: &Subtree) -> Result<Option<Source>> {
        if let Some(path) = self.containers.views.host.path_of(subtree) {
            return Ok(Some(Source::Host(self.files().root().locate(&path))));
        }
        if !self.indexes.contains_key(&subtree.device)
            && let Some((mount, contents)) = self.containers.private_mounts.get(subtree.device)
            && let Some(state) = self.capture_state(mount, contents)?
        {
            self.insert(mount, state);
        }
        let Some(&file_system) = self.indexes.get(&subtree.device) else {
            return Ok(None);
        };
        let path = subtree.path.clone().into();
        Ok(Some(Source::Private { file_system, path }))
    }

    /// Saves the file system of `mount`, or returns `None` if a restore could not provide it.
    fn capture_state(&mut self, mount: &Mount, contents: &Contents) -> Result<Option<State>> {
        match contents {
            Contents::Tmpfs(root) => Ok(Some(State::Tmpfs(Tmpfs::capture(root, &mut self.paged)?))),
            Contents::Overlay {
                lower, writable, ..
            } => self.capture_overlay(lower, writable.as_ref()),
            Contents::Fuse => {
                let server = self.containers.fuse_servers.command(mount.device);
                let server = server.filter(|server| Path::new(&server.image).exists());
                Ok(server.map(|server| State::Image {
                    file: self.files().root().locate(server.image.as_ref()),
                    server: server.clone(),
                }))
            }
        }
    }

    fn capture_overlay(
        &mut self,
        lower: &[Subtree],
        writable: Option<&[Subtree; 2]>,
    ) -> Result<Option<State>> {
        let mut sources = Vec::new();
        for layer in lower.iter().chain(writable.into_iter().flatten()) {
            let Some(source) = self.source_of(layer)? else {
                return Ok(None);
            };
            sources.push(source);
        }
        let writable: Option<[Source; 2]> = sources.split_off(lower.len()).try_into().ok();
        // The undo log does not see the changes that the overlay makes to its upper directory.
        if let Some([Source::Host(_), _]) = writable {
            return unsupported(
                "has a container with a persistent overlay, whose changes cannot be rolled back; \
                 use a bind mount instead",
            );
        }
        Ok(Some(State::Overlay {
            lower: sources,
            writable,
        }))
    }

    fn insert(&mut self, mount: &Mount, state: State) {
        let is_kept = |option: &&OsString| {
            let option = option.to_string_lossy();
            KEPT_OPTIONS.iter().any(|prefix| option.starts_with(prefix))
        };
        self.indexes.insert(mount.device, self.saved.len());
        self.saved.push(FileSystem {
            kind: mount.kind.clone(),
            options: mount.options.iter().filter(is_kept).cloned().collect(),
            state,
        });
    }
}

impl FileSystem {
    /// Returns the indexes of the files whose contents are stored as pages.
    pub(super) fn paged_files(&self) -> Vec<usize> {
        match &self.state {
            State::Tmpfs(tmpfs) => tmpfs.paged_files().collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the index of the file system to which this one writes, if it is an overlay.
    pub(super) fn upper_layer(&self) -> Option<usize> {
        match &self.state {
            State::Overlay {
                writable: Some([Source::Private { file_system, .. }, _]),
                ..
            } => Some(*file_system),
            _ => None,
        }
    }

    /// Iterates over the host's directories that are layers of this file system.
    pub(super) fn host_layers(&self) -> impl Iterator<Item = &Location> {
        let layers = match &self.state {
            State::Overlay { lower, .. } => &lower[..],
            _ => &[],
        };
        layers.iter().filter_map(|layer| match layer {
            Source::Host(location) => Some(location),
            Source::Private { .. } => None,
        })
    }

    /// Makes `scaffold` mount this file system under `index`. For a tmpfs, adds the files that have
    /// yet to be loaded from pages to `paged`, and returns the work that must follow that.
    pub(super) fn create(
        &self,
        tree: &mut ProcessTree,
        scaffold: &Scaffold,
        index: usize,
        paged: &mut Vec<(usize, File)>,
    ) -> Result<Option<Unfinished<'_>>> {
        let point = Scaffold::file_system(index);
        fs::create_dir(scaffold.reach(&point)).context(ACTION)?;
        let mut batch = Batch::default();
        match &self.state {
            State::Tmpfs(tmpfs) => {
                self.add_mount(&mut batch, &point, 0, Vec::new());
                tree.events.run(scaffold.tracee(), &mut batch)?;
                return tmpfs.fill(&scaffold.reach(&point), paged).map(Some);
            }
            State::Overlay { lower, writable } => {
                let layers = layer_options(tree.files.root(), lower, writable.as_ref())?;
                self.add_mount(&mut batch, &point, 0, layers);
                tree.events.run(scaffold.tracee(), &mut batch)?;
            }
            State::Image { server, file } => {
                let mut server = server.clone();
                server.image = tree.files.root().canonicalize(file)?.into();
                let servers = &mut tree.containers.fuse_servers;
                servers.mount(&mut tree.events, scaffold.tracee(), server, &point)?;
            }
            // The scaffold lacks the namespaces that determine the contents.
            State::Kernel => {}
        }
        Ok(None)
    }

    /// If this is one of the kernel's file systems, adds the call to `batch` with which a member of
    /// the container mounts it under `index`.
    pub(super) fn mount_in_member(&self, batch: &mut Batch, index: usize) {
        if let State::Kernel = self.state {
            // Terminals are devices. For `/proc`, the kernel requires the flags of the host's.
            let devices = if self.kind == "devpts" { 0 } else { MS_NODEV };
            let flags = MS_NOSUID | MS_NOEXEC | devices;
            self.add_mount(batch, &Scaffold::file_system(index), flags, Vec::new());
        }
    }

    /// Adds the call to `batch` that mounts this file system with its saved and further `options`.
    fn add_mount(&self, batch: &mut Batch, point: &Path, flags: u64, mut options: Vec<OsString>) {
        options.extend(self.options.iter().cloned());
        let options = options.join(",".as_ref());
        add_mount(batch, &self.kind, point, &self.kind, flags, options);
    }
}

/// Returns the options that name the layers of an overlay in a scaffold.
fn layer_options(
    root: &Root,
    lower: &[Source],
    writable: Option<&[Source; 2]>,
) -> Result<Vec<OsString>> {
    let option = |name: &str, layers: &[Source]| -> Result<OsString> {
        let paths = layers.iter().map(|it| Ok(it.staged_path(root)?.into()));
        let paths: Vec<OsString> = paths.collect::<Result<_>>()?;
        Ok([name.into(), paths.join(":".as_ref())].join("=".as_ref()))
    };
    let mut options = vec![option("lowerdir", lower)?];
    if let Some(layers) = writable {
        options.push(option("upperdir", &layers[..1])?);
        options.push(option("workdir", &layers[1..])?);
    }
    Ok(options)
}
