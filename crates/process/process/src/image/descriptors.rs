//! The file descriptors of a process.
//!
//! The companion opens the files of a restored process, and passes them to it. Descriptors of other
//! kinds than [`Object`] prevent a checkpoint, because their other end cannot be rolled back.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use libc::*;
use rustix::event::{PollFd, PollFlags, epoll, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, tee};
use serde::{Deserialize, Serialize};

use super::channel::{Channel, renumber};
use super::epoll::Interest;
use super::eventfd;
use super::unnamed::Unnamed;
use crate::error::{Context as _, Error, Result};
use crate::files::{FileId, Location, NamedFile, Root, is_unlinked};
use crate::procfs;
use crate::sys::{self, Pid, abi};
use crate::tracer::{Batch, Process, Tracee};

/// Devices that have no state.
const STATELESS_DEVICES: [&str; 5] = [
    "/dev/null",
    "/dev/zero",
    "/dev/full",
    "/dev/random",
    "/dev/urandom",
];
/// The magic numbers of internal file systems whose objects look like regular files in `/`.
const SPECIAL_FILES: [(i64, &str); 4] = [
    (0x1980_0202, "a POSIX message queue"),
    (0x5345_434d, "a memfd_secret descriptor"),
    (0x444d_4142, "a DMA buffer"),
    (HUGETLBFS_MAGIC, "a hugetlb memfd"),
];
/// The flags of `open(2)` that remain in effect afterwards.
const STATUS_FLAGS: c_int =
    O_ACCMODE | O_APPEND | O_NONBLOCK | O_SYNC | O_DIRECT | O_NOATIME | O_PATH;
/// An NFS 4 server keeps the locks of a failed client for up to two lease periods of 90 s.
const LOCK_TIMEOUT: Duration = Duration::from_secs(240);
const ACTION: &str = "restore the program's file descriptors";

/// All descriptors of a process.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Descriptors {
    descriptors: Vec<Descriptor>,
    /// The unnamed files, by index.
    unnamed: BTreeMap<usize, Unnamed>,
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
    /// The `struct f_owner_ex` and the signal for asynchronous I/O.
    owner: Option<([i32; 2], u64)>,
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
    Epoll(Vec<Interest>),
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

/// Returns whether `path` is in the directory of a process in `/proc`.
fn is_of_process(path: &Path) -> bool {
    let path = path.to_string_lossy();
    path.strip_prefix("/proc/")
        .is_some_and(|it| it.starts_with(char::is_numeric))
}

impl Process {
    /// Fails if the program has a descriptor or a working directory that cannot be restored.
    pub(crate) fn check_descriptors(&self) -> Result<()> {
        if fs::read_link(format!("/proc/{}/cwd", self.pid)).is_ok_and(|it| is_of_process(&it)) {
            return Err(Error::Unsupported(
                "has its working directory in /proc".to_owned(),
            ));
        }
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
        } else if target.parent() == Some(Path::new("/"))
            && let Ok(system) = rustix::fs::statfs(format!("/proc/{}/fd/{number}", self.pid))
            && let Some((_, name)) = SPECIAL_FILES.iter().find(|it| it.0 == system.f_type)
        {
            name
        } else if !target.is_absolute()
            || is_of_process(target)
            || !(kind.is_file() || kind.is_dir())
        {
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
        let mut by_file = BTreeMap::<(FileId, u64), Vec<usize>>::new();
        for (index, (number, target, metadata)) in listed.iter().enumerate() {
            process.check_descriptor(*number, target, metadata)?;
            let info = procfs::read_text(pid, &format!("fdinfo/{number}"))?;
            let flags = procfs::field(&info, "flags", 8).unwrap_or(0) as i32;
            let locks = info.lines().filter(|it| it.starts_with("lock:"));
            let locks = locks
                .map(Lock::parse)
                .collect::<Option<_>>()
                .ok_or_else(|| {
                    Error::Unsupported(format!("holds a lease on {}", target.display()))
                })?;
            let id = FileId::of(metadata);
            let offset = procfs::field(&info, "pos", 10).unwrap_or(0);
            let candidates = by_file.entry((id, offset)).or_default();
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
                let is_semaphore = match procfs::field(&info, "eventfd-semaphore", 10) {
                    None if process.observed.has_semaphores => {
                        let event = Tracee::main(pid).descriptor(*number).context(ACTION)?;
                        eventfd::is_semaphore(&event, count).context(ACTION)?
                    }
                    mode => mode == Some(1),
                };
                Object::Event {
                    count,
                    is_semaphore,
                }
            } else if !target.is_absolute() {
                let open = Vec::from_iter(listed.iter().map(|it| it.0 as u64));
                Object::Epoll(Interest::capture(pid, *number, &info, &open)?)
            } else if let Some(name) = process
                .files
                .other_name(metadata.ino())
                .filter(|_| is_unlinked(target))
            {
                Object::Named(NamedFile::new(name.clone()))
            } else if is_unlinked(target) {
                let index = process.files.unnamed_index(id);
                let file = File::open(format!("/proc/{pid}/fd/{number}")).context(ACTION)?;
                let it = Unnamed::capture(process.files.root(), &file, target).context(ACTION)?;
                if all.unnamed.insert(index, it).is_none() {
                    unnamed.push((index, file));
                }
                Object::Unnamed(index)
            } else {
                Object::Named(NamedFile::new(process.files.root().locate(target)))
            };
            process.file_calls.uses_direct_io |= flags & O_DIRECT != 0;
            all.descriptors.push(Descriptor {
                number: *number,
                flags,
                offset,
                object,
                locks,
                owner: None,
            });
        }
        if process.observed.has_owners {
            all.capture_owners(process)?;
        }
        Ok((all, unnamed))
    }

    fn capture_owners(&mut self, process: &mut Process) -> Result<()> {
        let mut batch = Batch::default();
        let queries = Vec::from_iter(self.descriptors.iter().map(|it| {
            let (number, owner) = (it.number as u64, batch.put(&0_u64));
            batch.try_call(SYS_fcntl, &[number, abi::F_GETOWN_EX as u64, owner]);
            (
                owner,
                batch.try_call(SYS_fcntl, &[number, abi::F_GETSIG as u64]),
            )
        }));
        process.events.run(Tracee::main(process.pid), &mut batch)?;
        for (descriptor, (owner, signal)) in self.descriptors.iter_mut().zip(queries) {
            let owner = (batch.get(owner), batch.result(signal).unwrap_or(0));
            descriptor.owner = Some(owner).filter(|it| *it != ([0; 2], 0));
        }
        Ok(())
    }

    fn is_open(&self, number: u64) -> bool {
        self.descriptors
            .binary_search_by_key(&number, |it| it.number as u64)
            .is_ok()
    }

    /// Returns the lowest number that is not in use.
    pub(super) fn spare(&self) -> u64 {
        (0..)
            .zip(&self.descriptors)
            .take_while(|(index, it)| it.number == *index)
            .count() as u64
    }

    /// Returns the lowest `RLIMIT_NOFILE` that permits a restore.
    pub(super) fn required_limit(&self) -> u64 {
        self.spare()
            .max(self.descriptors.last().map_or(0, |it| it.number as u64))
            + 1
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

    /// Creates the unnamed files without their contents, in ascending order of their indexes.
    pub(super) fn create_unnamed(&self, root: &Root) -> Result<Vec<(usize, File)>> {
        let create =
            |(index, it): (&usize, &Unnamed)| Ok((*index, it.create(root).context(ACTION)?));
        self.unnamed.iter().map(create).collect()
    }

    /// Gives all descriptors to the process. The `unnamed` files must be mapped and filled.
    pub(super) fn restore(
        &self,
        process: &mut Process,
        channel: Channel,
        streams: &[OwnedFd; 3],
        unnamed: &[(usize, File)],
    ) -> Result<()> {
        let main = Tracee::main(process.pid);
        // A descriptor of each restored pipe.
        let mut pipes = BTreeMap::new();
        for descriptor in &self.descriptors {
            let (flags, root) = (descriptor.flags & STATUS_FLAGS, process.files.root());
            let reopen = |file: &File| {
                let flags = OFlags::from_bits_retain(flags as u32) | OFlags::CLOEXEC;
                Ok(rustix::fs::open(procfs::path_of(file), flags, 0.into())?)
            };
            let file: io::Result<OwnedFd> = match &descriptor.object {
                Object::Duplicate(index) => main
                    .descriptor(self.descriptors[*index].number)
                    .map(Into::into),
                Object::Stream(index) => streams[*index].try_clone(),
                Object::Named(file) => Ok(file.open(root, flags)?.into()),
                Object::Unnamed(index) => {
                    let position = unnamed.partition_point(|it| it.0 < *index);
                    reopen(&unnamed[position].1)
                }
                Object::OrphanedSocket => UnixStream::pair().map(|(own, _)| own.into()),
                Object::Pipe(inode) => reopen(&match pipes.insert(inode, descriptor.number) {
                    Some(other) => main.descriptor(other).context(ACTION)?,
                    None => create_pipe(&self.pipes[inode])?,
                }),
                Object::Event {
                    count,
                    is_semaphore,
                } => eventfd::create(*count, *is_semaphore),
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
            let mut batch = Batch::default();
            let number = channel.pass(process, &mut batch, file.as_fd())?;
            renumber(&mut batch, number, descriptor.number as u64);
            process.events.run(main, &mut batch)?;
        }
        for ((_, file), it) in unnamed.iter().zip(self.unnamed.values()) {
            it.protect(file).context(ACTION)?;
        }
        let mut batch = Batch::default();
        batch.call(ACTION, SYS_close, &[channel.number]);
        for descriptor in &self.descriptors {
            if let Object::Epoll(interests) = &descriptor.object {
                for it in interests {
                    it.restore(&mut batch, descriptor.number as u64, channel.number, |it| {
                        self.is_open(it)
                    });
                }
            }
        }
        process.events.run(main, &mut batch)
    }

    /// Sets the flags and owners of the descriptors. All threads must exist.
    pub(super) fn restore_flags(&self, process: &mut Process) -> Result<()> {
        let mut batch = Batch::default();
        for it in &self.descriptors {
            let commands = [
                (it.flags & O_CLOEXEC != 0).then_some((F_SETFD, FD_CLOEXEC as u64)),
                (it.flags & O_ASYNC != 0).then_some((F_SETFL, it.flags as u64)),
                it.owner
                    .map(|(owner, _)| (abi::F_SETOWN_EX, batch.put(&owner))),
                it.owner.map(|(_, signal)| (abi::F_SETSIG, signal)),
            ];
            for (command, argument) in commands.into_iter().flatten() {
                batch.call(
                    ACTION,
                    SYS_fcntl,
                    &[it.number as u64, command as u64, argument],
                );
            }
        }
        process.events.run(Tracee::main(process.pid), &mut batch)
    }

    /// Takes the file locks again, which the previous process may hold until it has exited.
    pub(super) fn restore_locks(&self, process: &mut Process) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.try_restore_locks(process) {
                Err(Error::System { .. }) if start.elapsed() < LOCK_TIMEOUT => {
                    std::thread::sleep(Duration::from_secs(1).min(start.elapsed() / 4));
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

/// Creates a pipe from the result of [`peek`], and returns its read end.
fn create_pipe((capacity, contents): &(usize, Vec<u8>)) -> Result<File> {
    let (reader, mut writer) = io::pipe().context(ACTION)?;
    fcntl_setpipe_size(&writer, *capacity).context(format_args!(
        "create a pipe of {capacity} bytes within fs.pipe-max-size and fs.pipe-user-pages-soft"
    ))?;
    writer.write_all(contents).context(ACTION)?;
    Ok(OwnedFd::from(reader).into())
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
