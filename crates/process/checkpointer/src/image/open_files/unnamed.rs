//! The metadata of an open file without a name: a deleted file or a memfd.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{
    MemfdFlags, OFlags, SealFlags, Timespec, Timestamps, fcntl_add_seals, fcntl_get_seals,
    memfd_create,
};
use serde::{Deserialize, Serialize};

use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result, unsupported};
use crate::files::{FileId, Location, Root, is_unlinked};
use crate::procfs;
use crate::sys::{self, Pid};
use crate::tracer::Target;

/// An unnamed file, whose contents are stored as pages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Unnamed {
    /// Determines the addresses of the pages.
    pub(super) index: usize,
    size: u64,
    mode: u32,
    /// The times of the last access and modification, each in seconds and nanoseconds.
    accessed: [i64; 2],
    modified: [i64; 2],
    origin: Origin,
}

#[derive(Debug, Serialize, Deserialize)]
enum Origin {
    /// The file was in this directory.
    Directory(Location),
    Memfd {
        name: OsString,
        seals: u32,
    },
}

/// Returns whether `file` is sealed against all writes.
pub(crate) fn is_write_sealed(file: &File) -> bool {
    fcntl_get_seals(file).is_ok_and(|it| it.contains(SealFlags::WRITE))
}

/// Returns an `O_PATH` descriptor of each deleted file or memfd that the paused `processes` have
/// open.
pub(crate) fn list(processes: &[Pid]) -> Result<impl Iterator<Item = File> + use<>> {
    let mut links = BTreeMap::new();
    for &pid in processes {
        for file in OpenFile::list(pid)? {
            if file.metadata.is_file() && is_unlinked(&file.path) && file.is_ordinary() {
                links.insert(FileId::of(&file.metadata), file.link());
            }
        }
    }
    // A process may have been killed meanwhile.
    let open = |link| sys::open(link, OFlags::PATH).ok();
    Ok(links.into_values().filter_map(open))
}

/// Returns file `index` among the [`allocated`](Unnamed::allocate) files, which are sorted.
pub(crate) fn find_allocated(allocated: &[(usize, File)], index: usize) -> &File {
    let position = allocated.binary_search_by_key(&index, |(index, _)| *index);
    let (_, file) = &allocated[position.expect("image invariant 6: the unnamed file exists")];
    file
}

/// Creates an empty memfd that can be sealed and executed.
fn create_memfd(name: &OsStr) -> rustix::io::Result<File> {
    // With `vm.memfd_noexec=1`, only the flag `EXEC` makes a memfd executable. Kernels before 6.3
    // reject that flag, so retry without it.
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let file = memfd_create(name, flags | MemfdFlags::EXEC);
    file.or_else(|_| memfd_create(name, flags)).map(File::from)
}

impl Kind for Unnamed {
    fn state_is_in_inode(&self) -> bool {
        true
    }

    /// Returns whether `file` is a deleted regular file or a memfd, whose contents a checkpoint
    /// stores. Files with a known name never get here, because their kinds are tried first. Refuses
    /// the checkpoint for a file that still has another hard link, because a restored copy would be
    /// separate from that link.
    fn matches(file: &OpenFile, process: &Target<'_>) -> Result<bool> {
        // Only regular files and directories are ordinary, except those of `/proc/PID` and kernel
        // objects that merely look like files.
        if !file.is_ordinary() {
            return Ok(false);
        }
        // NFS renames a deleted file while it is open, so its remaining link does not count.
        let is_renamed_by_nfs = file.path.to_string_lossy().contains("/.nfs");
        // `has_name` checks the link count, without the links that Plurix keeps as backups.
        if !is_renamed_by_nfs && process.files.has_name(&file.metadata) {
            let path = file.path.display();
            return unsupported(format!(
                "has {path} open, which still has a hard link at an unknown path"
            ));
        }
        Ok(true)
    }

    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let index = process.files.unnamed_index(FileId::of(&file.metadata));
        let opened = File::open(file.link()).context(CAPTURE)?;
        Self::describe(index, process.files.root(), &opened, &file.path).context(CAPTURE)
    }

    /// Returns a descriptor for the restored file, which already has its contents.
    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        // The file was allocated earlier, because mappings need it.
        let file = find_allocated(context.unnamed, self.index);
        if let Origin::Memfd { .. } = self.origin {
            // Through `originals`, the program gets this very open file description. A memfd that
            // is reopened for writing through `/proc` cannot be executed.
            let original = file.try_clone().context(RESTORE)?;
            context.originals.set(vec![(libc::O_RDWR, original)]);
        }
        Ok(file.try_clone().context(RESTORE)?.into())
    }
}

impl Unnamed {
    /// Records the metadata with which a restore re-creates the deleted file or memfd `file`.
    /// `target` is its path as `/proc` shows it, and `index` identifies its pages in the
    /// checkpoint.
    fn describe(index: usize, root: &Root, file: &File, target: &Path) -> io::Result<Self> {
        let path = procfs::strip_deleted(target).unwrap_or(target);
        let origin = match path.as_os_str().as_bytes().strip_prefix(b"/memfd:") {
            Some(name) => Origin::Memfd {
                name: OsStr::from_bytes(name).into(),
                seals: fcntl_get_seals(file)?.bits(),
            },
            // `locate` makes the path relative to the job's working directory, if it is inside.
            None => Origin::Directory(root.locate(path.parent().unwrap_or(path))),
        };
        let metadata = file.metadata()?;
        Ok(Self {
            index,
            size: metadata.len(),
            mode: metadata.mode(),
            accessed: [metadata.atime(), metadata.atime_nsec()],
            modified: [metadata.mtime(), metadata.mtime_nsec()],
            origin,
        })
    }

    /// Re-creates this deleted file or memfd with its size, but without its contents. A deleted
    /// file becomes an `O_TMPFILE` in its former directory, or a memfd if that fails.
    pub(crate) fn allocate(&self, root: &Root) -> io::Result<File> {
        let file = match &self.origin {
            Origin::Memfd { name, .. } => create_memfd(name)?,
            // `resolve` turns the saved location into a path on this host.
            Origin::Directory(directory) => File::options()
                .read(true)
                .write(true)
                .custom_flags(libc::O_TMPFILE)
                .mode(0o600)
                .open(root.resolve(directory))
                .or_else(|_| create_memfd("plurix-unnamed".as_ref()))?,
        };
        file.set_len(self.size)?;
        Ok(file)
    }

    /// Gives the re-created `file` its saved times, mode and memfd seals. This must follow filling,
    /// mapping and opening the file, which would change the times, and which the mode and the seals
    /// could forbid.
    pub(crate) fn restore_metadata(&self, file: &File) -> io::Result<()> {
        let time = |[tv_sec, tv_nsec]: [i64; 2]| Timespec { tv_sec, tv_nsec };
        let times = Timestamps {
            last_access: time(self.accessed),
            last_modification: time(self.modified),
        };
        rustix::fs::futimens(file, &times)?;
        file.set_permissions(PermissionsExt::from_mode(self.mode))?;
        if let Origin::Memfd { seals, .. } = self.origin {
            let add = |seals| fcntl_add_seals(file, SealFlags::from_bits_retain(seals));
            // The saved seals may include `F_SEAL_EXEC`, which kernels before 6.3 reject.
            add(seals).or_else(|_| add(seals & !(libc::F_SEAL_EXEC as u32)))?;
        }
        Ok(())
    }
}
