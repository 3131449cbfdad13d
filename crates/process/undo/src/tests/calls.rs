//! Random system calls, which run with or without the undo log.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;

use proptest::prelude::*;
use proptest::sample::select;
use rustix::fs::{CWD, FallocateFlags, OFlags, RenameFlags, fallocate, fcntl_setfl, renameat_with};

use crate::{Operation, Write};

const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

type Name = &'static str;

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
    Mkdir(Name),
    Symlink(Name, Name),
    Link(Name, Name),
    Unlink(Name),
    Rmdir(Name),
    Rename(Name, Name, u32),
}

pub(super) fn call() -> impl Strategy<Value = Call> {
    // With few names, calls often concern the same file.
    let name = || select(&["a", "a", "b", "b", "c", "d", "d/a", "d/b", "c/a"][..]);
    // `prop_oneof!` would take longer to generate a call than the test takes to check it.
    let arguments = (0..32, name(), name(), 0..40_u64, 1..40_u64, any::<u8>());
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
        _ => Call::Rename(name, other, libc::RENAME_NOREPLACE),
    })
}

fn pattern(length: u64, first: u8) -> Vec<u8> {
    let period = Vec::from_iter(first..=u8::MAX);
    let mut bytes = period.repeat(length as usize / period.len() + 1);
    bytes.truncate(length as usize);
    bytes
}

impl Call {
    /// Describes the call, and sets the flags of the `open` file for it. Returns `None` if the call
    /// needs an open file, and there is none.
    pub(super) fn prepare(self, root: &Path, open: Option<&File>) -> Option<Operation<'static>> {
        let (path, file) = (|name| root.join(name), || open?.try_clone().ok());
        let mut flags = OFlags::empty();
        flags.set(OFlags::APPEND, matches!(self, Self::Write(None, ..)));
        open.inspect(|it| fcntl_setfl(it, flags).unwrap());
        Some(match self {
            Self::Open(name, flags) => Operation::Open(path(name), flags),
            Self::Write(offset, length, first) => Operation::Write(Write {
                file: file()?,
                metadata: open?.metadata().unwrap(),
                length,
                read: Box::new(move |_, bytes| {
                    bytes.copy_from_slice(&pattern(bytes.len() as u64, first));
                    Ok(())
                }),
                offset,
                flags: 0,
                size_limit: u64::MAX,
                is_transfer: false,
            }),
            Self::Resize(size) => Operation::Resize(file()?, size),
            Self::PunchHole(at, length) => {
                Operation::Allocate(file()?, at..at + length, PUNCH.bits() as i32)
            }
            Self::Store(_) => Operation::Map {
                file: file()?,
                length: 1,
                is_writable: true,
            },
            Self::Chmod(name, _) => Operation::ChangeMode(path(name)),
            Self::Mkdir(name) => Operation::Create(path(name), libc::S_IFDIR),
            Self::Symlink(_, name) => Operation::Create(path(name), libc::S_IFLNK),
            Self::Link(from, to) => Operation::Link(path(from), path(to)),
            Self::Unlink(name) => Operation::Unlink(path(name)),
            Self::Rmdir(name) => Operation::RemoveDirectory(path(name)),
            Self::Rename(from, to, flags) => Operation::Rename(path(from), path(to), flags),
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
