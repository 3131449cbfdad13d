//! The names of Unix sockets.
//!
//! A socket reports the path with which it was bound, but clients find it through the inode of its
//! file, which may have been renamed or deleted. A restore therefore binds the socket inside a
//! temporary root directory, where every path is available, and then moves the file into place.
//! Without namespaces, it borrows the real path for a moment instead.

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
use crate::files::{Location, is_unlinked};
use crate::tracer::Target;
use crate::{procfs, sys};

/// The directory entry of a socket.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SocketFile {
    location: Location,
    mode: u32,
}

/// An address that leads to a restored socket, even if its file is deleted.
pub(super) struct Route {
    pub(super) address: SocketAddrUnix,
    file: Option<(OwnedFd, TemporaryDirectory)>,
}

struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    fn new(parent: &Path) -> io::Result<Self> {
        let name = format!(".plurix-socket-{:x}", RandomState::new().hash_one(0));
        let path = parent.join(name);
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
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
    /// Finds the file with number `inode` of a socket. Returns `None` if it has been deleted.
    pub(super) fn find(name: &Address, inode: u32, job: &mut Target<'_>) -> Option<Self> {
        let Address::Path(name) = name else {
            return None;
        };
        let (name, root) = (Path::new(name).file_name()?, job.files.root());
        job.file_calls.sockets.directories.retain(|it| it.exists());
        let home = root.path();
        let directories = job.file_calls.sockets.directories.iter().chain(&home);
        let listings = directories.clone().flat_map(fs::read_dir);
        let entries = listings.flatten().flatten();
        let renamed = entries.filter(|it| it.ino() as u32 == inode);
        let renamed = renamed.map(|it| it.path());
        let original = directories.map(|it| it.join(name));
        original.chain(renamed).find_map(|path| {
            let it = path.symlink_metadata().ok()?;
            let is_found = it.file_type().is_socket() && it.ino() as u32 == inode;
            (is_found && !is_unlinked(&path)).then(|| Self {
                location: root.locate(&path),
                mode: it.mode(),
            })
        })
    }

    /// Binds `socket`, and replaces the file that its predecessor may have left behind.
    pub(super) fn bind(
        &self,
        socket: &OwnedFd,
        name: &Address,
        job: &mut Target<'_>,
    ) -> io::Result<Route> {
        let path = job.files.root().resolve(&self.location);
        if open_path(&path).is_ok_and(|it| !is_stale(&procfs::path_of(&it))) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let parent = path.with_file_name("");
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&parent)?;
        let route = bind_below(&[parent], socket, name)?;
        if let Some((_, directory)) = &route.file {
            fs::rename(directory.0.join(BOUND), &path)?;
        }
        fs::set_permissions(&path, Permissions::from_mode(self.mode))?;
        job.file_calls.sockets.on_bind(&path);
        Ok(route)
    }
}

/// The name of a socket's file in its temporary directory.
const BOUND: &str = ".plurix-socket";

/// Binds a socket. Its file, if any, is deleted with the route.
pub(super) fn bind_deleted(socket: &OwnedFd, name: &Address) -> io::Result<Route> {
    let parents = ["/dev/shm".into(), "/tmp".into(), std::env::temp_dir()];
    bind_below(&parents, socket, name)
}

/// Binds a socket. Its file is created below the first of `parents` that is writable.
fn bind_below(parents: &[PathBuf], socket: &OwnedFd, name: &Address) -> io::Result<Route> {
    let path = match name {
        Address::Path(path) => Path::new(path),
        Address::Abstract(name) => {
            let address = SocketAddrUnix::new_abstract_name(name)?;
            net::bind(socket, &address)?;
            return Ok(Route {
                address,
                file: None,
            });
        }
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let is_isolated = sys::namespaces::is_isolated();
    let ancestors = || path.ancestors().skip(1);
    let existing = ancestors().find(|it| it.exists());
    let parents = match existing {
        Some(own) if !is_isolated && path.is_absolute() => &[own.to_owned()],
        _ => parents,
    };
    let create = |parent: &PathBuf| TemporaryDirectory::new(parent);
    let directory = parents.iter().find_map(|it| create(it).ok());
    let directory = directory.map_or_else(|| create(&parents[0]), Ok)?;
    let bind = |bound: &Path| {
        fs::create_dir_all(path.with_file_name(""))?;
        net::bind(socket, &SocketAddrUnix::new(path)?)?;
        fs::rename(path, bound)
    };
    let bound = std::path::absolute(directory.0.join(BOUND))?;
    if is_isolated {
        sys::socket::in_root(&directory.0, || bind(BOUND.as_ref()))?;
    } else if path.is_absolute() {
        let occupant = directory.0.join("occupant");
        let was_taken = fs::rename(path, &occupant).is_ok();
        let result = bind(&bound);
        let created = ancestors().take_while(|it| Some(*it) != existing);
        created.for_each(|it| _ = fs::remove_dir(it));
        if was_taken {
            fs::rename(&occupant, path)?;
        }
        result?;
    } else {
        // The path may lead upwards. No other thread of the companion uses a relative path.
        let former = open_path(".".as_ref())?;
        let deep = directory.0.join("d/".repeat(path.iter().count()));
        let result = fs::create_dir_all(&deep).and_then(|()| std::env::set_current_dir(&deep));
        let result = result.and_then(|()| bind(&bound));
        rustix::process::fchdir(former)?;
        result?;
    }
    let file = open_path(&directory.0.join(BOUND))?;
    Ok(Route {
        address: SocketAddrUnix::new(procfs::path_of(&file))?,
        file: Some((file, directory)),
    })
}

fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(sys::open(path, OFlags::PATH)?.into())
}

/// Returns whether `path` is the file of a closed socket. An open socket does not notice the probe.
fn is_stale(path: &Path) -> bool {
    let probe = UnixDatagram::unbound().and_then(|it| it.connect(path));
    probe.is_err_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
        && path.metadata().is_ok_and(|it| it.file_type().is_socket())
}
