//! Random system calls, which run with or without the undo log.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;

use proptest::prelude::*;
use proptest::sample::select;
use rustix::fs::{CWD, FallocateFlags, OFlags, RenameFlags, fallocate, fcntl_setfl, renameat_with};

use crate::{Creation, Entry, Operation, Write, access};

const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

pub(super) const ATTRIBUTE: &str = "user.test";

pub(super) type Name = &'static str;

/// A call without a name applies to the file that was opened last.
#[derive(Debug, Clone, Copy)]
pub(super) enum Call {
    Open(Name, i32),
    /// An offset, or `None` to append, a length, and the first byte.
    Write(Option<u64>, u64, u8),
    Resize(u64),
    PunchHole(u64, u64),
    /// Stores the first byte through a mapping.
    Store(u8),
    Chmod(Name, u32),
    SetAttribute(Name, u8),
    SetTime(Name),
    Mkdir(Name),
    Symlink(Name, Name),
    Link(Name, Name),
    Unlink(Name),
    Rmdir(Name),
    Rename(Name, Name, u32),
}

/// With few names, calls often concern the same file.
pub(super) fn name() -> impl Strategy<Value = Name> {
    select(&["a", "a", "b", "b", "c", "d", "d/a", "d/b", "c/a"][..])
}

pub(super) fn call() -> impl Strategy<Value = Call> {
    // `prop_oneof!` would take longer to generate a call than the test takes to check it.
    let arguments = (0..34, name(), name(), 0..40_u64, 1..40_u64, any::<u8>());
    arguments.prop_map(|(kind, name, other, offset, length, byte)| match kind {
        0..2 => Call::Open(name, 0),
        2..4 => Call::Open(name, libc::O_CREAT),
        4..6 => Call::Open(name, libc::O_CREAT | libc::O_TRUNC),
        6..9 => Call::Write(Some(offset), length, byte),
        9..12 => Call::Write(None, length, byte),
        12..15 => Call::Resize(offset.next_multiple_of(10)),
        15 => Call::PunchHole(offset, length),
        16 => Call::Store(byte),
        17 => Call::Chmod(name, 0o700 | u32::from(byte)),
        18 => Call::Mkdir(name),
        19 => Call::Symlink(name, other),
        20..22 => Call::Link(name, other),
        22..25 => Call::Unlink(name),
        25 => Call::Rmdir(name),
        26..30 => Call::Rename(name, other, 0),
        30 => Call::Rename(name, other, libc::RENAME_EXCHANGE),
        31 => Call::SetAttribute(name, byte),
        32 => Call::SetTime(name),
        _ => Call::Rename(name, other, libc::RENAME_NOREPLACE),
    })
}

fn pattern(length: u64, first: u8) -> Vec<u8> {
    let period = Vec::from_iter(first..=u8::MAX);
    let mut bytes = period.repeat(length as usize / period.len() + 1);
    bytes.truncate(length as usize);
    bytes
}

fn entry(path: &Path) -> Option<Entry> {
    let directory = access::open(path.parent()?, OFlags::PATH | OFlags::DIRECTORY).ok()?;
    Some(Entry {
        stat: crate::Stat::of(&directory).ok()?,
        directory: directory.into(),
        name: path.file_name()?.to_owned(),
    })
}

fn prepare_open(mut path: std::path::PathBuf, flags: i32) -> Option<Operation> {
    match access::open(&path, OFlags::PATH) {
        Ok(file) if flags & libc::O_TRUNC != 0 && path.is_file() => {
            Some(Operation::Resize(file, 0))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && flags & libc::O_CREAT != 0 => {
            while let Ok(target) = path.read_link() {
                path.set_file_name(target);
            }
            Some(Operation::Create(entry(&path)?, Creation::Open(flags)))
        }
        _ => None,
    }
}

impl Call {
    pub(super) fn needs_file(self) -> bool {
        matches!(
            self,
            Self::Write(..) | Self::Resize(_) | Self::PunchHole(..) | Self::Store(_)
        )
    }

    /// Describes the call, and sets the flags of the `open` file for it. Returns `None` if the call
    /// changes nothing.
    pub(super) fn prepare(self, root: &Path, open: Option<&File>) -> Option<Operation> {
        let (path, file) = (|name| root.join(name), || open?.try_clone().ok());
        let mut flags = OFlags::empty();
        flags.set(OFlags::APPEND, matches!(self, Self::Write(None, ..)));
        open.inspect(|it| fcntl_setfl(it, flags).unwrap());
        Some(match self {
            Self::Open(name, flags) => prepare_open(path(name), flags)?,
            Self::Write(offset, length, first) => Operation::Write(Write {
                file: file()?,

                length,
                read: Box::new(move |_, bytes| {
                    bytes.copy_from_slice(&pattern(bytes.len() as u64, first));
                    Ok(())
                }),
                offset,
                flags: 0,
                size_limit: u64::MAX,
                copies_from_descriptor: false,
            }),
            Self::Resize(size) => Operation::Resize(file()?, size),
            Self::PunchHole(at, length) => {
                Operation::Allocate(file()?, at..at + length, PUNCH.bits() as i32)
            }
            Self::Store(_) => Operation::Map(file()?),
            Self::Chmod(name, _) | Self::SetAttribute(name, _) | Self::SetTime(name) => {
                Operation::SetAttributes(access::open(&path(name), OFlags::PATH).ok()?)
            }
            Self::Mkdir(name) => Operation::Create(entry(&path(name))?, Creation::Directory),
            Self::Symlink(_, name) => Operation::Create(entry(&path(name))?, Creation::Other),
            Self::Link(from, to) => Operation::Link(
                access::open(&path(from), OFlags::PATH | OFlags::NOFOLLOW).ok()?,
                entry(&path(to))?,
            ),
            Self::Unlink(name) => Operation::Unlink(entry(&path(name))?),
            Self::Rmdir(name) => Operation::RemoveDirectory(entry(&path(name))?),
            Self::Rename(from, to, flags) => {
                Operation::Rename(entry(&path(from))?, entry(&path(to))?, flags)
            }
        })
    }

    /// Makes the prepared call.
    pub(super) fn execute(self, root: &Path, open: &mut Option<File>) -> io::Result<()> {
        let (path, file) = (|name| root.join(name), || open.as_ref().unwrap());
        match self {
            Self::Open(name, flags) => {
                let flags = OFlags::from_bits_retain(flags as u32) | OFlags::RDWR;
                *open = Some(rustix::fs::open(path(name), flags, 0o644.into())?.into());
            }
            Self::Write(offset, length, first) => {
                file().write_all_at(&pattern(length, first), offset.unwrap_or(0))?
            }
            Self::Resize(size) => file().set_len(size)?,
            Self::PunchHole(at, length) => fallocate(file(), PUNCH, at, length)?,
            Self::Store(_) if file().metadata()?.len() == 0 => {}
            Self::Store(byte) => file().write_all_at(&[byte], 0)?,
            Self::Chmod(name, mode) => {
                fs::set_permissions(path(name), PermissionsExt::from_mode(mode))?
            }
            Self::SetAttribute(name, value) => rustix::fs::setxattr(
                path(name),
                ATTRIBUTE,
                &[value],
                rustix::fs::XattrFlags::empty(),
            )?,
            Self::SetTime(name) => File::open(path(name))?.set_modified(std::time::UNIX_EPOCH)?,
            Self::Mkdir(name) => fs::create_dir(path(name))?,
            Self::Symlink(target, name) => symlink(target, path(name))?,
            Self::Link(from, to) => fs::hard_link(path(from), path(to))?,
            Self::Unlink(name) => fs::remove_file(path(name))?,
            Self::Rmdir(name) => fs::remove_dir(path(name))?,
            Self::Rename(from, to, flags) => {
                let flags = RenameFlags::from_bits_retain(flags);
                renameat_with(CWD, path(from), CWD, path(to), flags)?
            }
        }
        Ok(())
    }
}
