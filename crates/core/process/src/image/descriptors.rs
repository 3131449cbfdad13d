//! The file descriptors of a process.
//!
//! The companion opens the files of a restored process, which inherits them. Descriptors of other
//! kinds than [`Object`] prevent a checkpoint, because their other end cannot be rolled back.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use libc::*;
use rustix::event::{EventfdFlags, PollFd, PollFlags, epoll, eventfd, poll};
use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, memfd_create};
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, tee};
use serde::{Deserialize, Serialize};

use crate::error::{Context as _, Error, Result};
use crate::files::{FileId, Location, NamedFile, Root, is_unlinked};
use crate::procfs;
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Process, Tracee};

/// Devices that have no state.
const STATELESS_DEVICES: [&str; 5] = [
    "/dev/null",
    "/dev/zero",
    "/dev/full",
    "/dev/random",
    "/dev/urandom",
];
/// The flags of `open(2)` that remain in effect afterwards.
const STATUS_FLAGS: c_int =
    O_ACCMODE | O_APPEND | O_NONBLOCK | O_SYNC | O_DIRECT | O_NOATIME | O_PATH;
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const ACTION: &str = "restore the program's file descriptors";

/// All descriptors of a process.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Descriptors {
    descriptors: Vec<Descriptor>,
    /// The size and mode of each unnamed file, and the directory that it was in, by index.
    unnamed: BTreeMap<usize, (u64, u32, Option<Location>)>,
    /// The capacity and the contents of each pipe, by inode number.
    pipes: BTreeMap<u64, (usize, Vec<u8>)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Descriptor {
    number: i32,
    /// As for `open(2)`.
    flags: i32,
    offset: u64,
    object: Object,
    locks: Vec<Lock>,
}

/// What a descriptor refers to.
#[derive(Debug, Serialize, Deserialize)]
enum Object {
    /// The same open file description as the descriptor at this index.
    Duplicate(usize),
    /// One of [`Launch::streams`](crate::Launch::streams).
    Stream(usize),
    /// A regular file, a directory or a stateless device.
    Named(NamedFile),
    Unnamed(usize),
    Pipe(u64),
    /// An empty end of a socket pair whose other end is closed. The Java runtime keeps one.
    OrphanedSocket,
    Event {
        count: u64,
        is_semaphore: bool,
    },
    /// An epoll instance with its descriptors, event masks and user data.
    Epoll(Vec<[u64; 3]>),
}

/// A file lock, as the arguments of the system call that takes it.
#[derive(Debug, Serialize, Deserialize)]
enum Lock {
    Whole { operation: i32 },
    Range { command: i32, flock: [u64; 4] },
}

impl Lock {
    /// Parses a line such as `lock: 1: POSIX ADVISORY WRITE 7 08:01:42 0 EOF`.
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<_> = line.strip_prefix("lock:")?.split_whitespace().collect();
        let [_, class, _, access, _, _, start, last] = words[..] else {
            return None;
        };
        let (start, is_exclusive) = (start.parse().ok()?, usize::from(access == "WRITE"));
        let length = last.parse::<u64>().map_or(0, |last| last + 1 - start);
        let flock = [[F_RDLCK, F_WRLCK][is_exclusive] as u64, start, length, 0];
        let command = match class {
            "FLOCK" => {
                return Some(Self::Whole {
                    operation: [LOCK_SH, LOCK_EX][is_exclusive] | LOCK_NB,
                });
            }
            "POSIX" => F_SETLK,
            "OFDLCK" => F_OFD_SETLK,
            _ => return None,
        };
        Some(Self::Range { command, flock })
    }
}

/// Returns the number, link target and metadata of each descriptor of a process, in order.
fn list(pid: Pid) -> Result<Vec<(i32, PathBuf, Metadata)>> {
    let entries =
        fs::read_dir(format!("/proc/{pid}/fd")).context("list the program's descriptors")?;
    // A running program may close a descriptor meanwhile.
    let describe = |entry: io::Result<fs::DirEntry>| {
        let path = entry.ok()?.path();
        let number = path.file_name()?.to_str()?.parse().ok()?;
        Some((
            number,
            fs::read_link(&path).ok()?,
            fs::metadata(&path).ok()?,
        ))
    };
    Ok(entries.filter_map(describe).collect())
}

impl Process {
    /// Fails if the program has a descriptor that cannot be restored.
    pub(crate) fn check_descriptors(&self) -> Result<()> {
        let descriptors = list(self.pid)?;
        descriptors
            .iter()
            .try_for_each(|(number, target, metadata)| {
                self.check_descriptor(*number, target, metadata)
            })
    }

    fn check_descriptor(&self, number: i32, target: &Path, metadata: &Metadata) -> Result<()> {
        let (kind, name, id) = (
            metadata.file_type(),
            target.to_string_lossy(),
            FileId::of(metadata),
        );
        let is_of_process = name
            .strip_prefix("/proc/")
            .is_some_and(|it| it.starts_with(char::is_numeric));
        let text = if self.streams.contains(&Some(id))
            || (kind.is_socket()
                && Tracee::main(self.pid)
                    .descriptor(number)
                    .is_ok_and(|it| is_orphaned(&it)))
            || STATELESS_DEVICES.contains(&&*name)
            || ["pipe:", "anon_inode:[eventfd]", "anon_inode:[eventpoll]"]
                .iter()
                .any(|it| name.starts_with(it))
        {
            return Ok(());
        } else if kind.is_socket() {
            "a socket"
        } else if !target.is_absolute() || is_of_process || !(kind.is_file() || kind.is_dir()) {
            &name
        } else if is_unlinked(target) && kind.is_dir() {
            "a deleted directory"
        } else if is_unlinked(target)
            && !target.to_string_lossy().contains("/.nfs")
            && self.files.has_name(metadata)
            && self.files.other_name(metadata.ino()).is_none()
        {
            "a file whose remaining name is unknown"
        } else {
            return Ok(());
        };
        Err(Error::Unsupported(format!("has {text} open")))
    }
}

impl Descriptors {
    /// Describes the descriptors of the paused process. Also returns its unnamed files, each with
    /// its index.
    pub(super) fn capture(process: &mut Process) -> Result<(Self, Vec<(usize, File)>)> {
        const ACTION: &str = "inspect the program's file descriptors";
        let (mut all, mut unnamed) = (Self::default(), Vec::new());
        let (pid, listed) = (process.pid, list(process.pid)?);
        let mut by_file = BTreeMap::<FileId, Vec<usize>>::new();
        for (index, (number, target, metadata)) in listed.iter().enumerate() {
            process.check_descriptor(*number, target, metadata)?;
            let info = procfs::read_text(pid, &format!("fdinfo/{number}"))?;
            let flags = procfs::field(&info, "flags", 8).unwrap_or(0) as i32;
            let id = FileId::of(metadata);
            let candidates = by_file.entry(id).or_default();
            let is_same = |it: &&usize| {
                sys::is_same_description(pid, listed[**it].0, *number).unwrap_or(false)
            };
            let original = candidates.iter().find(is_same).copied();
            candidates.push(index);
            let object = if let Some(original) = original {
                Object::Duplicate(original)
            } else if let Some(stream) = process.streams.iter().position(|it| *it == Some(id)) {
                Object::Stream(stream)
            } else if metadata.file_type().is_socket() {
                Object::OrphanedSocket
            } else if metadata.file_type().is_fifo() {
                if flags & O_DIRECT != 0 {
                    return Err(Error::Unsupported(
                        "has a pipe in packet mode open".to_owned(),
                    ));
                }
                let pipe = peek(&format!("/proc/{pid}/fd/{number}")).context(ACTION)?;
                all.pipes.insert(metadata.ino(), pipe);
                Object::Pipe(metadata.ino())
            } else if let Some(count) = procfs::field(&info, "eventfd-count", 16) {
                let is_semaphore = procfs::field(&info, "eventfd-semaphore", 10) == Some(1);
                Object::Event {
                    count,
                    is_semaphore,
                }
            } else if !target.is_absolute() {
                Object::Epoll(info.lines().filter_map(parse_epoll_entry).collect())
            } else if let Some(name) = process
                .files
                .other_name(metadata.ino())
                .filter(|_| is_unlinked(target))
            {
                Object::Named(NamedFile::new(name.clone(), metadata))
            } else if is_unlinked(target) {
                let index = process.files.unnamed_index(id);
                let directory = target.parent().filter(|it| *it != Path::new("/"));
                let directory = directory.map(|it| process.files.root().locate(it));
                if all
                    .unnamed
                    .insert(index, (metadata.len(), metadata.mode(), directory))
                    .is_none()
                {
                    unnamed.push((
                        index,
                        File::open(format!("/proc/{pid}/fd/{number}")).context(ACTION)?,
                    ));
                }
                Object::Unnamed(index)
            } else {
                Object::Named(NamedFile::new(
                    process.files.root().locate(target),
                    metadata,
                ))
            };
            process.files.uses_direct_io |= flags & O_DIRECT != 0;
            all.descriptors.push(Descriptor {
                number: *number,
                flags,
                offset: procfs::field(&info, "pos", 10).unwrap_or(0),
                object,
                locks: info.lines().filter_map(Lock::parse).collect(),
            });
        }
        Ok((all, unnamed))
    }

    pub(super) fn has_locks(&self) -> bool {
        self.descriptors.iter().any(|it| !it.locks.is_empty())
    }

    pub(super) fn named_files(&self) -> impl Iterator<Item = &Location> {
        self.descriptors.iter().filter_map(|it| match &it.object {
            Object::Named(file) => Some(&file.location),
            _ => None,
        })
    }

    pub(super) fn input_files(&self) -> impl Iterator<Item = &NamedFile> {
        self.descriptors.iter().filter_map(|it| match &it.object {
            Object::Named(file) if it.flags & O_ACCMODE == O_RDONLY => Some(file),
            _ => None,
        })
    }

    /// Opens all descriptors in the companion. The unnamed files have their size, but no contents.
    pub(super) fn open(&self, root: &Root, streams: &[OwnedFd; 3]) -> Result<Opened> {
        let mut opened = Opened::default();
        for (index, (size, _, directory)) in &self.unnamed {
            let mut options = File::options();
            options
                .read(true)
                .write(true)
                .custom_flags(O_TMPFILE)
                .mode(0o600);
            let on_disk = directory
                .as_ref()
                .and_then(|it| options.open(root.resolve(it)).ok());
            let in_memory = || memfd_create("plurix-unnamed", MemfdFlags::CLOEXEC).map(File::from);
            let file = on_disk.map_or_else(in_memory, Ok).context(ACTION)?;
            file.set_len(*size).context(ACTION)?;
            opened.unnamed.push((*index, file));
        }
        // Both ends stay open until all descriptors are, because opening one end waits for the
        // other.
        let mut pipes = BTreeMap::new();
        for (inode, (capacity, contents)) in &self.pipes {
            let (reader, mut writer) = io::pipe().context(ACTION)?;
            fcntl_setpipe_size(&writer, *capacity).context(ACTION)?;
            writer.write_all(contents).context(ACTION)?;
            pipes.insert(*inode, (reader, writer));
        }
        for descriptor in &self.descriptors {
            let flags = descriptor.flags & STATUS_FLAGS;
            let reopen = |file: BorrowedFd<'_>| {
                let flags = OFlags::from_bits_retain(flags as u32) | OFlags::CLOEXEC;
                Ok(rustix::fs::open(procfs::path_of(file), flags, 0.into())?)
            };
            let file: io::Result<OwnedFd> = match &descriptor.object {
                Object::Duplicate(index) => opened.files[*index].1.try_clone().map(Into::into),
                Object::Stream(index) => streams[*index].try_clone(),
                Object::Named(file) => Ok(file.open(root, flags)?.into()),
                Object::Unnamed(index) => {
                    let position = opened.unnamed.partition_point(|it| it.0 < *index);
                    reopen(opened.unnamed[position].1.as_fd())
                }
                Object::OrphanedSocket => UnixStream::pair().map(|(own, _)| own.into()),
                Object::Pipe(inode) => reopen(pipes[inode].0.as_fd()),
                Object::Event {
                    count,
                    is_semaphore,
                } => create_event(*count, *is_semaphore),
                Object::Epoll(_) => epoll::create(epoll::CreateFlags::CLOEXEC).map_err(Into::into),
            };
            let mut file = File::from(file.context(ACTION)?);
            if descriptor.offset != 0 {
                file.seek(SeekFrom::Start(descriptor.offset))
                    .context(ACTION)?;
            }
            if flags & O_NONBLOCK != 0 {
                fcntl_setfl(&file, OFlags::from_bits_retain(flags as u32)).context(ACTION)?;
            }
            opened.files.push((descriptor.number, file));
        }
        for ((_, file), (_, mode, _)) in opened.unnamed.iter().zip(self.unnamed.values()) {
            file.set_permissions(PermissionsExt::from_mode(*mode))
                .context(ACTION)?;
        }
        Ok(opened)
    }

    /// Adds the calls that complete the inherited descriptors, and close those from `first_spare`
    /// on.
    pub(super) fn restore(&self, batch: &mut Batch, first_spare: i32) {
        batch.call(
            ACTION,
            SYS_close_range,
            &[first_spare as u64, u32::MAX.into()],
        );
        for descriptor in &self.descriptors {
            let number = descriptor.number as u64;
            if descriptor.flags & O_CLOEXEC != 0 {
                batch.call(
                    ACTION,
                    SYS_fcntl,
                    &[number, F_SETFD as u64, FD_CLOEXEC as u64],
                );
            }
            if let Object::Epoll(entries) = &descriptor.object {
                for [target, events, data] in entries {
                    // `struct epoll_event` is packed.
                    let event = batch.put(&[*events as u32, *data as u32, (data >> 32) as u32]);
                    batch.call(
                        ACTION,
                        SYS_epoll_ctl,
                        &[number, EPOLL_CTL_ADD as u64, *target, event],
                    );
                }
            }
        }
    }

    /// Takes the file locks again, which the previous process may hold until it has exited.
    pub(super) fn restore_locks(&self, process: &mut Process) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.try_restore_locks(process) {
                Err(Error::System { .. }) if start.elapsed() < LOCK_TIMEOUT => {
                    std::thread::sleep(start.elapsed() / 4);
                }
                result => return result,
            }
        }
    }

    fn try_restore_locks(&self, process: &mut Process) -> Result<()> {
        const ACTION: &str = "take a file lock that the program held";
        let mut batch = Batch::default();
        for descriptor in &self.descriptors {
            let number = descriptor.number as u64;
            for lock in &descriptor.locks {
                let (call, arguments) = match lock {
                    Lock::Whole { operation } => (SYS_flock, [number, *operation as u64, 0]),
                    Lock::Range { command, flock } => {
                        (SYS_fcntl, [number, *command as u64, batch.put(flock)])
                    }
                };
                batch.call(ACTION, call, &arguments);
            }
        }
        process.events.run(Tracee::main(process.pid), &mut batch)
    }
}

/// The files that a restored process inherits.
#[derive(Debug, Default)]
pub(super) struct Opened {
    files: Vec<(i32, File)>,
    /// The unnamed files with their indexes, in ascending order.
    pub(super) unnamed: Vec<(usize, File)>,
}

impl Opened {
    pub(super) fn numbered(&self) -> Vec<(i32, BorrowedFd<'_>)> {
        self.files
            .iter()
            .map(|(number, file)| (*number, file.as_fd()))
            .collect()
    }
}

/// Returns the capacity and the contents of the pipe at `path`, without consuming them.
fn peek(path: &str) -> io::Result<(usize, Vec<u8>)> {
    let pipe = File::options()
        .read(true)
        .custom_flags(O_NONBLOCK)
        .open(path)?;
    let (capacity, mut contents) = (fcntl_getpipe_size(&pipe)?, Vec::new());
    if rustix::io::ioctl_fionread(&pipe)? > 0 {
        let (mut reader, writer) = io::pipe()?;
        fcntl_setpipe_size(&writer, capacity)?;
        tee(&pipe, writer, capacity, SpliceFlags::NONBLOCK)?;
        reader.read_to_end(&mut contents)?;
    }
    Ok((capacity, contents))
}

/// Returns whether `socket` is an [`Object::OrphanedSocket`].
fn is_orphaned(socket: &File) -> bool {
    let Ok(stream) = socket
        .try_clone()
        .map(|it| UnixStream::from(OwnedFd::from(it)))
    else {
        return false;
    };
    let mut fds = [PollFd::new(&stream, PollFlags::empty())];
    stream.peer_addr().is_ok_and(|it| it.is_unnamed())
        && poll(&mut fds, Some(&Default::default()))
            .is_ok_and(|_| fds[0].revents() == PollFlags::HUP)
        && rustix::io::ioctl_fionread(&stream) == Ok(0)
}

fn create_event(count: u64, is_semaphore: bool) -> io::Result<OwnedFd> {
    let mut flags = EventfdFlags::CLOEXEC;
    flags.set(EventfdFlags::SEMAPHORE, is_semaphore);
    let event = eventfd(0, flags)?;
    rustix::io::write(&event, &count.to_ne_bytes())?;
    Ok(event)
}

/// Parses a line such as `tfd: 5 events: 19 data: 5 pos:0`.
fn parse_epoll_entry(line: &str) -> Option<[u64; 3]> {
    let mut values = line.strip_prefix("tfd:")?.split_whitespace().step_by(2);
    let mut next = |radix| u64::from_str_radix(values.next()?, radix).ok();
    Some([next(10)?, next(16)?, next(16)?])
}
