//! The names of Unix sockets.
//!
//! A socket reports the path with which it was bound, but clients find it through the inode of its
//! file, which may have been renamed or deleted. A restore therefore binds the socket inside a
//! temporary root directory, where every path is available, and then moves the file into place.
//! Without namespaces, it borrows the real path for a moment instead.
//!
//! The *job* is the tree of processes that is checkpointed. It is *isolated* if it has namespaces
//! of its own. Its *root* is its working directory, and a *location* is a path that is relative to
//! the root if the file is inside it.

use std::fs::{self, DirBuilder, Permissions};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, DirEntryExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::net::{self, SocketAddrUnix};
use serde::{Deserialize, Serialize};

use super::{Address, SocketNotes};
use crate::container::Views;
use crate::files::{Location, Root, is_unlinked};
use crate::tracer::Target;
use crate::{procfs, sys};

/// The directory entry of a socket.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SocketFile {
    location: Location,
    mode: u32,
}

/// An address that leads to a socket, even if its file is deleted later.
pub(super) struct Route {
    pub(super) address: SocketAddrUnix,
    /// The descriptor whose link in `/proc` is the address.
    _file: Option<OwnedFd>,
    /// The directory in which a restore has bound the socket.
    directory: Option<TemporaryDirectory>,
}

impl Route {
    fn to_abstract_name(name: &[u8]) -> io::Result<Self> {
        Ok(Self {
            address: SocketAddrUnix::new_abstract_name(name)?,
            _file: None,
            directory: None,
        })
    }

    /// The address is the file's link in `/proc`, which is short, and survives a move of the file.
    fn to_file(path: &Path, directory: Option<TemporaryDirectory>) -> io::Result<Self> {
        let file = open_path(path)?;
        Ok(Self {
            address: SocketAddrUnix::new(procfs::path_of(&file))?,
            _file: Some(file),
            directory,
        })
    }

    /// Returns a route to the job's listener with `name` and `file`, unless it is unreachable.
    pub(super) fn to_listener(
        name: &Address,
        file: Option<&SocketFile>,
        root: &Root,
    ) -> io::Result<Option<Self>> {
        match (name, file) {
            (Address::Abstract(name), _) => Self::to_abstract_name(name).map(Some),
            (_, Some(file)) => Self::to_file(&root.resolve(&file.location), None).map(Some),
            _ => Ok(None),
        }
    }
}

/// A private directory that is removed with its contents when this value is dropped.
struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    /// Creates a directory with a random name in `parent`.
    fn new(parent: &Path) -> io::Result<Self> {
        let name = format!(".plurix-socket-{:x}", RandomState::new().hash_one(0));
        let path = parent.join(name);
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
    }

    /// Creates a directory in the first of `parents` that permits it, or fails as for the first.
    fn in_any(parents: &[PathBuf]) -> io::Result<Self> {
        match parents.iter().find_map(|parent| Self::new(parent).ok()) {
            Some(directory) => Ok(directory),
            None => Self::new(&parents[0]),
        }
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl SocketNotes {
    /// Notes where a socket is bound, because the job may change its working directory later.
    pub(crate) fn on_bind(&mut self, path: &Path) {
        self.directories
            .extend(path.parent().and_then(|it| it.canonicalize().ok()));
    }
}

impl SocketFile {
    /// Finds the current path of the file of a Unix socket that was bound to `name`. The file may
    /// have been renamed, and the kernel reports only the low 32 bits of its `inode` number.
    /// Returns `None` if the socket has no file, or if the file is deleted or cannot be found.
    pub(super) fn find(name: &Address, inode: u32, process: &mut Target<'_>) -> Option<Self> {
        let Address::Path(bound_path) = name else {
            return None;
        };
        let file_name = Path::new(bound_path).file_name()?;
        let root = process.files.root();
        let in_containers = paths_in_containers(bound_path.as_ref(), &process.containers.views);

        // Search the directories in which the job has bound sockets, and the job's own directory.
        // Forget those that no longer exist.
        let bound_in = &mut process.file_calls.sockets.directories;
        bound_in.retain(|directory| directory.exists());
        let job_directory = root.path();
        let directories = bound_in.iter().chain(&job_directory);

        // Try the original name in each directory first. Only then list them, for a renamed file.
        let original = directories.clone().map(|it| it.join(file_name));
        let renamed = directories
            .flat_map(fs::read_dir)
            .flat_map(|entries| entries.flatten())
            .filter(|entry| entry.ino() as u32 == inode)
            .map(|entry| entry.path());
        for path in in_containers.chain(original).chain(renamed) {
            if let Some(mode) = mode_if_socket_file(&path, inode) {
                let location = root.locate(&path);
                return Some(Self { location, mode });
            }
        }
        None
    }

    /// Binds `socket` to its former `name`, and puts its file at the saved location. Replaces a
    /// file that the failed original of the job has left there, but fails if anything else, such as
    /// a live socket, has the path. Returns an address through which the restore reaches the
    /// socket.
    pub(super) fn bind(
        &self,
        socket: &OwnedFd,
        name: &Address,
        process: &mut Target<'_>,
    ) -> io::Result<Route> {
        let path = process.files.root().resolve(&self.location);
        if is_occupied(&path) {
            return Err(io::ErrorKind::AddrInUse.into());
        }

        let parent = path.with_file_name("");
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&parent)?;

        // The file may have been renamed since it was bound to `name`. So it is created in a
        // temporary directory, and then moved into place.
        let route = bind_in_temporary_directory(&[parent], socket, name)?;
        if let Some(directory) = &route.directory {
            fs::rename(directory.0.join(SOCKET_FILE_NAME), &path)?;
        }
        fs::set_permissions(&path, Permissions::from_mode(self.mode))?;
        // Note the directory, so that the next checkpoint finds the file.
        process.file_calls.sockets.on_bind(&path);
        Ok(route)
    }
}

/// Returns the mode of the file at `path`, if that is the socket file with `inode` as the low 32
/// bits of its number, and the program has not deleted it.
fn mode_if_socket_file(path: &Path, inode: u32) -> Option<u32> {
    let metadata = path.symlink_metadata().ok()?;
    let is_same_file = metadata.file_type().is_socket() && metadata.ino() as u32 == inode;
    // A deleted file can still have an entry, as a hidden backup or after NFS has renamed it.
    // `is_unlinked` recognizes those names.
    (is_same_file && !is_unlinked(path)).then(|| metadata.mode())
}

/// The name of a socket's file in its temporary directory.
const SOCKET_FILE_NAME: &str = ".plurix-socket";

/// Binds a socket. Its file, if any, is deleted with the route.
pub(super) fn bind_without_file(socket: &OwnedFd, name: &Address) -> io::Result<Route> {
    let parents = ["/dev/shm".into(), "/tmp".into(), std::env::temp_dir()];
    bind_in_temporary_directory(&parents, socket, name)
}

/// Binds `socket` so that it reports `name` as its address, but leaves no file at that path. The
/// file ends up in a temporary directory, normally below the first writable one of `parents`.
/// Returns an address that reaches the socket; dropping that value deletes the directory.
fn bind_in_temporary_directory(
    parents: &[PathBuf],
    socket: &OwnedFd,
    name: &Address,
) -> io::Result<Route> {
    let path = match name {
        Address::Path(path) => Path::new(path),
        // An abstract name has no file, so it needs no directory.
        Address::Abstract(name) => {
            let route = Route::to_abstract_name(name)?;
            net::bind(socket, &route.address)?;
            return Ok(route);
        }
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };

    let directory = bind_and_hide_file(parents, socket, path)?;
    Route::to_file(&directory.0.join(SOCKET_FILE_NAME), Some(directory))
}

/// How a socket is bound to a path that another file may have.
#[derive(Clone, Copy)]
enum BindMethod {
    /// In a temporary root directory, where every path is available. This needs namespaces.
    Chroot,
    /// At the real, absolute path, which is borrowed for a moment.
    RealPath,
    /// Relative to a temporary working directory.
    RelativePath,
}

/// Binds `socket` to `path`, and moves its file to `SOCKET_FILE_NAME` in a new temporary directory,
/// which is returned. That is normally below the first writable one of `parents`.
fn bind_and_hide_file(
    parents: &[PathBuf],
    socket: &OwnedFd,
    path: &Path,
) -> io::Result<TemporaryDirectory> {
    let method = if sys::namespaces::is_isolated() {
        BindMethod::Chroot
    } else if path.is_absolute() {
        BindMethod::RealPath
    } else {
        BindMethod::RelativePath
    };

    let directory = match (method, nearest_existing(path)) {
        // The file can be moved from its real path only within one file system, so stay nearby.
        (BindMethod::RealPath, Some(ancestor)) => {
            TemporaryDirectory::in_any(&[ancestor.to_owned()])?
        }
        _ => TemporaryDirectory::in_any(parents)?,
    };

    let target = std::path::absolute(directory.0.join(SOCKET_FILE_NAME))?;
    match method {
        // Inside the new root, `target` is simply `SOCKET_FILE_NAME`.
        BindMethod::Chroot => sys::socket::in_root(&directory.0, || {
            bind_and_move(socket, path, SOCKET_FILE_NAME.as_ref())
        })?,
        BindMethod::RealPath => bind_at_real_path(socket, path, &target, &directory)?,
        BindMethod::RelativePath => bind_at_relative_path(socket, path, &target, &directory)?,
    }
    Ok(directory)
}

/// Returns the innermost directory above `path` that exists.
fn nearest_existing(path: &Path) -> Option<&Path> {
    path.ancestors().skip(1).find(|ancestor| ancestor.exists())
}

/// Binds `socket` to `path`, whose directories are created, and moves its file to `target`.
fn bind_and_move(socket: &OwnedFd, path: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(path.with_file_name(""))?;
    net::bind(socket, &SocketAddrUnix::new(path)?)?;
    fs::rename(path, target)
}

/// Binds `socket` to the absolute `path`, moves its file to `target`, and leaves `path` as it was.
/// A file that already has the path is moved into `directory` meanwhile.
fn bind_at_real_path(
    socket: &OwnedFd,
    path: &Path,
    target: &Path,
    directory: &TemporaryDirectory,
) -> io::Result<()> {
    // `bind_and_move` creates the missing directories below this one.
    let existing_ancestor = nearest_existing(path);
    let occupant = directory.0.join("occupant");
    let has_moved_occupant = fs::rename(path, &occupant).is_ok();
    let result = bind_and_move(socket, path, target);

    // Even after a failure, remove the parent directories that were created, and put the file back.
    for created in path
        .ancestors()
        .skip(1)
        .take_while(|it| Some(*it) != existing_ancestor)
    {
        let _ = fs::remove_dir(created);
    }
    if has_moved_occupant {
        fs::rename(&occupant, path)?;
    }
    result
}

/// Binds `socket` to the relative `path`, and moves its file to `target`. The path is resolved
/// inside the temporary `directory`, so that no other file is affected.
fn bind_at_relative_path(
    socket: &OwnedFd,
    path: &Path,
    target: &Path,
    directory: &TemporaryDirectory,
) -> io::Result<()> {
    // Changing the working directory is safe, because no other thread uses a relative path.
    let former_directory = open_path(".".as_ref())?;
    // Each component of the path may be `..`. Start below as many nested dummy directories, so that
    // the path cannot lead out of `directory`.
    let start = directory.0.join("d/".repeat(path.iter().count()));
    let result = fs::create_dir_all(&start)
        .and_then(|()| std::env::set_current_dir(&start))
        .and_then(|()| bind_and_move(socket, path, target));
    rustix::process::fchdir(former_directory)?;
    result
}

fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(sys::open(path, OFlags::PATH)?.into())
}

/// Returns whether there is a file at `path`, other than that of a closed socket.
fn is_occupied(path: &Path) -> bool {
    // Probe the file through `/proc`, because `path` may be too long for a socket address.
    open_path(path).is_ok_and(|file| !is_stale(&procfs::path_of(&file)))
}

/// Returns whether `path` is the file of a closed socket. An open socket does not notice the probe.
fn is_stale(path: &Path) -> bool {
    let probe = UnixDatagram::unbound().and_then(|it| it.connect(path));
    probe.is_err_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
        && path.metadata().is_ok_and(|it| it.file_type().is_socket())
}

/// Iterates over the files to which `bound_path` leads for the processes in containers.
fn paths_in_containers(bound_path: &Path, views: &Views) -> impl Iterator<Item = PathBuf> {
    let members = views
        .all
        .iter()
        .flat_map(|view| view.members.iter().map(move |pid| (view, pid)));
    members.filter_map(move |(view, pid)| {
        let base = if bound_path.is_absolute() {
            "root"
        } else {
            "cwd"
        };
        let directory = fs::read_link(format!("/proc/{pid}/{base}")).ok()?;
        let shown = directory.join(bound_path.strip_prefix("/").unwrap_or(bound_path));
        Some(views.in_view(view, &shown)?.preferred_path())
    })
}
