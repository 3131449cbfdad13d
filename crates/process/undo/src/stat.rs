//! The metadata of files.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{
    self, AtFlags, CWD, StatxFlags, StatxTimestamp, Timespec, Timestamps, XattrFlags,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::{FileId, procfs};

/// Nanoseconds since 1970.
pub(crate) type Time = i64;
pub(crate) const MILLISECOND: Time = 1_000_000;
pub(crate) const SECOND: Time = 1000 * MILLISECOND;
/// Maximum size of an extended attribute, and of the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

pub(crate) fn now() -> Time {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as Time
}

/// Identifies one state of an object's contents, like the change attribute of NFS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Version {
    /// The size of a regular file, or zero.
    pub(crate) size: u64,
    pub(crate) modified: Time,
    /// The status change time. It orders versions, but also advances with `ln` or `chmod`.
    pub(crate) changed: Time,
}

impl Version {
    /// Returns `modified` as the standard library represents it.
    pub(crate) fn modification_time(self) -> SystemTime {
        let distance = Duration::from_nanos(self.modified.unsigned_abs());
        if self.modified < 0 {
            UNIX_EPOCH - distance
        } else {
            UNIX_EPOCH + distance
        }
    }

    pub(crate) fn with_size(self, size: u64) -> Self {
        Self { size, ..self }
    }

    pub(crate) fn has_same_contents(self, other: Self) -> bool {
        (self.size, self.modified) == (other.size, other.modified)
    }
}

/// The result of `statx(2)`.
#[derive(Debug, Clone, Copy)]
pub struct Stat {
    /// The identity of the file.
    pub id: FileId,
    pub(crate) mode: u32,
    pub(crate) links: u32,
    pub(crate) owner: u32,
    group: u32,
    accessed: Time,
    pub(crate) allocated_bytes: u64,
    pub(crate) version: Version,
}

impl Stat {
    /// Examines an open file. This makes an NFS client write its modified pages.
    pub fn of(file: impl AsFd) -> io::Result<Self> {
        let fields = StatxFlags::BASIC_STATS;
        Ok(Self::read(file, "".as_ref(), AtFlags::empty(), fields)?)
    }

    /// Returns only the identity and the kind of an open file, without waiting for any server.
    pub fn identify(file: impl AsFd) -> io::Result<Self> {
        let fields = StatxFlags::TYPE | StatxFlags::INO;
        Ok(Self::read(
            file,
            "".as_ref(),
            AtFlags::STATX_DONT_SYNC,
            fields,
        )?)
    }

    /// Examines `path` in `directory` without following a final symbolic link. Returns `None` if it
    /// does not exist.
    pub fn at(directory: impl AsFd, path: impl AsRef<Path>) -> io::Result<Option<Self>> {
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        match Self::read(directory, path.as_ref(), flags, StatxFlags::BASIC_STATS) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::STALE) => Ok(None),
            stat => Ok(Some(stat?)),
        }
    }

    /// Calls `statx(2)` for `fields` and the creation time, and converts the result, with times in
    /// nanoseconds. An empty `path` stands for `directory` itself, which may then be any open file.
    /// The size is reported as zero for anything but a regular file.
    fn read(
        directory: impl AsFd,
        path: &Path,
        flags: AtFlags,
        fields: StatxFlags,
    ) -> Result<Self, Errno> {
        let stat = fs::statx(
            directory,
            path,
            flags | AtFlags::EMPTY_PATH,
            fields | StatxFlags::BTIME,
        )?;
        let time = |stamp: StatxTimestamp| {
            stamp
                .tv_sec
                .wrapping_mul(SECOND)
                .wrapping_add(stamp.tv_nsec.into())
        };
        let has_birth = stat.stx_mask & StatxFlags::BTIME.bits() != 0;
        let mode = u32::from(stat.stx_mode);
        let is_file = mode & libc::S_IFMT == libc::S_IFREG;
        let version = Version {
            size: if is_file { stat.stx_size } else { 0 },
            modified: time(stat.stx_mtime),
            changed: time(stat.stx_ctime),
        };
        // Tests simulate the older metadata that a disk has after a power failure.
        #[cfg(test)]
        let version = crate::tests::disk::as_after_power_cut(stat.stx_ino, version);
        Ok(Self {
            id: FileId {
                device: fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
                inode: stat.stx_ino,
                created: has_birth
                    .then(|| UNIX_EPOCH + Duration::from_nanos(time(stat.stx_btime) as u64)),
            },
            mode,
            links: stat.stx_nlink,
            owner: stat.stx_uid,
            group: stat.stx_gid,
            accessed: time(stat.stx_atime),
            allocated_bytes: stat.stx_blocks * 512,
            version,
        })
    }

    /// Returns the file type, such as `S_IFDIR`.
    #[must_use]
    pub fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    /// Returns whether this is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.kind() == libc::S_IFREG
    }

    /// Returns whether this is a regular file without contents, or any other kind of object.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.version.size == 0
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.kind() == libc::S_IFDIR
    }
}

/// The metadata that a program can set, apart from the modification time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Attributes {
    mode: u32,
    owner: u32,
    group: u32,
    accessed: Time,
    /// The extended attributes, which include access control lists.
    extended: Vec<(CString, Vec<u8>)>,
}

impl Attributes {
    /// Reads the attributes of `file`, which may be an `O_PATH` descriptor.
    pub(crate) fn read(file: &File, stat: &Stat) -> Self {
        Self {
            mode: stat.mode,
            owner: stat.owner,
            group: stat.group,
            accessed: stat.accessed,
            extended: read_extended(&procfs::path_of(file)),
        }
    }

    /// Returns whether a write has cleared the set-user-ID or set-group-ID bit.
    pub(crate) fn has_lost_set_id_bits(&self, now: &Stat) -> bool {
        self.mode & !now.mode & (libc::S_ISUID | libc::S_ISGID) != 0
    }

    /// Gives `file` this saved owner, group, mode, access time and extended attributes. Attempts
    /// every step even if one fails, as `chown` does without privileges, and returns the first
    /// error.
    pub(crate) fn restore(&self, file: &File) -> io::Result<()> {
        let path = procfs::path_of(file);
        let current = Self::read(file, &Stat::of(file)?);
        let mut results = Vec::new();
        if current.owner != self.owner || current.group != self.group {
            let owner = (current.owner != self.owner).then(|| fs::Uid::from_raw(self.owner));
            let group = (current.group != self.group).then(|| fs::Gid::from_raw(self.group));
            results.push(fs::chown(&path, owner, group));
        }
        if current.extended != self.extended {
            results.extend(self.restore_extended(&path, &current));
        }
        // The mode comes last and is read again, because `chown` clears the set-user-ID bit, and
        // restoring extended attributes changes permissions.
        if Stat::of(file)?.mode != self.mode {
            results.push(fs::chmod(&path, self.mode.into()));
        }
        set_times(file, Some(self.accessed), None);
        Ok(results.into_iter().collect::<Result<(), _>>()?)
    }

    /// Replaces the `current` extended attributes of `path` with these. Returns the result of each
    /// step.
    fn restore_extended(&self, path: &Path, current: &Self) -> Vec<Result<(), Errno>> {
        // Changing extended attributes requires write permission. The caller restores the mode
        // afterwards. If this call fails, the steps below report the error.
        let _ = fs::chmod(path, (current.mode | libc::S_IWUSR).into());
        let mut results = Vec::new();
        for (name, _) in &current.extended {
            if !self.extended.iter().any(|(wanted, _)| wanted == name) {
                results.push(fs::removexattr(path, name));
            }
        }
        for attribute @ (name, value) in &self.extended {
            if !current.extended.contains(attribute) {
                results.push(fs::setxattr(path, name, value, XattrFlags::empty()));
            }
        }
        results
    }
}

/// Returns the names and values of the extended attributes of `path` that can be read.
fn read_extended(path: &Path) -> Vec<(CString, Vec<u8>)> {
    // Probe with a one-byte buffer, which gives `ERANGE` exactly if there are attributes. Most
    // files have none, and thus avoid the large buffers.
    if fs::listxattr(path, &mut [0_u8; 1]) != Err(Errno::RANGE) {
        return Vec::new();
    }
    let mut names = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let length = fs::listxattr(path, &mut names[..]).unwrap_or(0);
    let read = |name: &[u8]| {
        let name = CString::from_vec_with_nul(name.to_vec()).ok()?;
        let length = fs::getxattr(path, &name, &mut value[..]).ok()?;
        Some((name, value[..length].to_vec()))
    };
    // The list consists of NUL-terminated names.
    names[..length]
        .split_inclusive(|byte| *byte == 0)
        .filter_map(read)
        .collect()
}

/// Sets the access and modification times of `file`, in nanoseconds since 1970. `None` leaves a
/// time unchanged. Errors are ignored, because only the file's owner may set its times.
pub(crate) fn set_times(file: &File, accessed: Option<Time>, modified: Option<Time>) {
    let convert = |time: Option<Time>| Timespec {
        tv_sec: time.map_or(0, |it| it.div_euclid(SECOND)),
        tv_nsec: time.map_or(fs::UTIME_OMIT, |it| it.rem_euclid(SECOND)),
    };
    let times = Timestamps {
        last_access: convert(accessed),
        last_modification: convert(modified),
    };
    // The path in `/proc` also works for an `O_PATH` descriptor.
    let _ = fs::utimensat(CWD, procfs::path_of(file), &times, AtFlags::empty());
}
