//! The metadata of an open file without a name: a deleted file or a memfd.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, memfd_create};
use serde::{Deserialize, Serialize};

use crate::files::{Location, Root};
use crate::procfs;

/// An unnamed file, whose contents are stored as pages.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Unnamed {
    size: u64,
    mode: u32,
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
pub(super) fn is_write_sealed(file: &File) -> bool {
    fcntl_get_seals(file).is_ok_and(|it| it.contains(SealFlags::WRITE))
}

impl Unnamed {
    /// Describes `file`, which `/proc` shows as `target`.
    pub(super) fn capture(root: &Root, file: &File, target: &Path) -> io::Result<Self> {
        let path = procfs::strip_deleted(target).unwrap_or(target);
        let origin = match path.as_os_str().as_bytes().strip_prefix(b"/memfd:") {
            Some(name) => Origin::Memfd {
                name: OsStr::from_bytes(name).into(),
                seals: fcntl_get_seals(file)?.bits(),
            },
            None => Origin::Directory(root.locate(path.parent().unwrap_or(path))),
        };
        let metadata = file.metadata()?;
        Ok(Self {
            size: metadata.len(),
            mode: metadata.mode(),
            origin,
        })
    }

    /// Creates a file of the same size.
    pub(super) fn create(&self, root: &Root) -> io::Result<File> {
        let in_memory = |name: &OsStr| {
            // `vm.memfd_noexec=1` requires the flag `EXEC`, which kernels before 6.3 reject.
            let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
            memfd_create(name, flags | MemfdFlags::EXEC)
                .or_else(|_| memfd_create(name, flags))
                .map(File::from)
        };
        let mut options = File::options();
        options
            .read(true)
            .write(true)
            .custom_flags(libc::O_TMPFILE)
            .mode(0o600);
        let file = match &self.origin {
            Origin::Memfd { name, .. } => in_memory(name)?,
            Origin::Directory(it) => options
                .open(root.resolve(it))
                .or_else(|_| in_memory("plurix-unnamed".as_ref()))?,
        };
        file.set_len(self.size)?;
        Ok(file)
    }

    /// Sets the mode and the seals, once `file` has been mapped, filled and opened.
    pub(super) fn protect(&self, file: &File) -> io::Result<()> {
        file.set_permissions(PermissionsExt::from_mode(self.mode))?;
        if let Origin::Memfd { seals, .. } = self.origin {
            let add = |seals| fcntl_add_seals(file, SealFlags::from_bits_retain(seals));
            // Linux 6.3 has introduced this seal, and may set it by default.
            add(seals).or_else(|_| add(seals & !(libc::F_SEAL_EXEC as u32)))?;
        }
        Ok(())
    }
}
