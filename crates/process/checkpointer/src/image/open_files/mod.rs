//! The open files of a job, which its processes may share.
//!
//! ```text
//!   descriptor ───────────────► open file description ───► object of some `Kind`
//!   number, close-on-exec       flags, offset              a path, the contents of a pipe, …
//! ```
//!
//! The *companion*, which is this process and traces the program, opens the files of a restored
//! process, and passes them to it. A file of an unknown kind prevents a checkpoint. To add a kind,
//! implement [`Kind`] in a new module, list it in `kinds!`, and put a program in `tests/resources`.

mod deleted;
mod epoll;
mod eventfd;
mod fdinfo;
mod fifo;
mod in_flight;
mod inotify;
mod named;
mod pidfd;
mod pipe;
mod proc;
mod signalfd;
mod socket;
mod standard_stream;
mod terminal;
mod timerfd;
pub(super) mod unnamed;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::OwnedFd;

use libc::*;
use rustix::fs::{OFlags, fcntl_setfl};
use serde::{Deserialize, Serialize};

use super::Descriptors;
use super::terminals::Masters;
use crate::error::{Context as _, Result};
use crate::files::{FileId, Location, Root};
use crate::procfs;
use crate::sys::{self, Pid, abi};
use crate::tracer::translation::restored as restored_id;
use crate::tracer::{Batch, Target, Tracee, is_same_description};
pub(super) use fdinfo::{OpenFile, is_of_process, readiness};
pub(crate) use socket::{HeldConnections, SocketNotes};
pub(super) use {deleted::Deleted, proc::Proc, terminal::Terminal};

/// The flags of `open(2)` that remain in effect afterwards.
const STATUS_FLAGS: c_int =
    O_ACCMODE | O_APPEND | O_NONBLOCK | O_SYNC | O_DIRECT | O_NOATIME | O_PATH;
const CAPTURE: &str = "inspect the program's file descriptors";
const RESTORE: &str = "restore the program's file descriptors";

/// One kind of object that a descriptor can refer to.
trait Kind: Sized {
    /// Whether the state belongs to the inode. It is then captured and created once, and opened
    /// through `/proc` for each open file description.
    fn state_is_in_inode(&self) -> bool {
        false
    }

    /// Returns whether `file` is of this kind, or refuses the checkpoint. The process may be
    /// running.
    fn matches(file: &OpenFile, process: &Target<'_>) -> Result<bool>;

    /// Reads the state of an object of a paused process, without changing it.
    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self>;

    /// Creates the object in the companion.
    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd>;

    /// Creates another open file description of an [inode](Self::state_is_in_inode).
    fn reopen(&self, file: &File, flags: OFlags) -> io::Result<File> {
        reopen_through_proc(file, flags)
    }
}

/// Creates another open file description of `file`.
fn reopen_through_proc(file: &File, flags: OFlags) -> io::Result<File> {
    sys::open(procfs::path_of(file), flags)
}

/// What [`Kind::create`] may need.
struct Creation<'a> {
    /// The flags for `open(2)`.
    flags: c_int,
    root: &'a Root,
    masters: &'a Masters,
    /// Receives the descriptions that come with a new inode, by access mode. Opening it again gives
    /// different ones: a pipe gains `O_LARGEFILE`, and a memfd can no longer be executed.
    originals: &'a Cell<Vec<(c_int, File)>>,
    streams: &'a [OwnedFd; 3],
    unnamed: &'a [(usize, File)],
    sockets: &'a socket::Restorer<'a>,
    /// The nanoseconds by which the job's monotonic clock is ahead of this process's.
    monotonic_shift: i64,
}

type Capture = fn(&OpenFile, &mut Target<'_>) -> Result<Object>;

macro_rules! kinds {
    ($($module:ident::$kind:ident,)*) => {
        /// An object of any [`Kind`].
        #[derive(Debug, Serialize, Deserialize)]
        enum Object {
            $($kind($module::$kind),)*
        }

        impl Object {
            /// Returns the function that captures `file`, or refuses the checkpoint.
            fn classify(file: &OpenFile, process: &Target<'_>) -> Result<Capture> {
                $(if $module::$kind::matches(file, process)? {
                    return Ok(|file, process| Kind::capture(file, process).map(Self::$kind));
                })*
                file.refuse()
            }

            fn state_is_in_inode(&self) -> bool {
                match self { $(Self::$kind(it) => it.state_is_in_inode(),)* }
            }

            fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
                match self { $(Self::$kind(it) => it.create(context),)* }
            }

            fn reopen(&self, file: &File, flags: OFlags) -> io::Result<File> {
                match self { $(Self::$kind(it) => it.reopen(file, flags),)* }
            }
        }
    };
}

// A file is of the first kind that matches.
kinds! {
    standard_stream::Stream,
    socket::Socket,
    pipe::Pipe,
    eventfd::Eventfd,
    epoll::Epoll,
    timerfd::Timerfd,
    signalfd::Signalfd,
    inotify::Inotify,
    pidfd::Pidfd,
    proc::Proc,
    named::Named,
    fifo::Fifo,
    terminal::Terminal,
    deleted::Deleted,
    unnamed::Unnamed,
}

/// All open file descriptions of a job, and their objects.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct OpenFiles {
    descriptions: Vec<Description>,
    objects: Vec<Object>,
    sockets: socket::Sockets,
}

#[derive(Debug, Serialize, Deserialize)]
struct Description {
    /// As for `open(2)`.
    flags: c_int,
    offset: u64,
    /// The recipient and the signal for signal-driven I/O.
    owner: Option<(abi::FileOwner, c_int)>,
    /// The index of the object.
    object: usize,
}

impl OpenFiles {
    /// Asserts that the references among the open files are valid: from open file descriptions to
    /// their objects, from queued messages to descriptions, and to sockets and their peers. These
    /// are invariants 4 and 5 of the [image](super).
    pub(super) fn assert_consistent(&self) {
        for Description { object, .. } in &self.descriptions {
            assert!(
                *object < self.objects.len(),
                "image invariant 4: object {object} is missing"
            );
        }
        for index in self.sockets.in_flight() {
            self.assert_has_description(index);
        }
        for object in &self.objects {
            if let Object::Socket(socket) = object {
                self.sockets.assert_has(socket.inode);
            }
        }
        self.sockets.assert_has_peers();
    }

    /// Asserts that `index` refers to an open file description.
    pub(super) fn assert_has_description(&self, index: usize) {
        assert!(
            index < self.descriptions.len(),
            "image invariant 4: open file description {index} is missing"
        );
    }

    /// Fails if a process, which may be running, has a file open that cannot be restored.
    pub(super) fn check(process: &Target<'_>) -> Result<()> {
        for file in OpenFile::list(process.pid)? {
            Object::classify(&file, process)?;
        }
        Ok(())
    }

    /// Returns the index of the first description of `object` that has `access_mode`, and no status
    /// flags other than `O_NONBLOCK` and `O_APPEND`, which `fcntl` can add later.
    fn first_opened_as(&self, object: usize, access_mode: c_int) -> Option<usize> {
        self.descriptions.iter().position(|description| {
            let open_flags = description.flags & STATUS_FLAGS & !(O_NONBLOCK | O_APPEND);
            description.object == object && open_flags == access_mode
        })
    }

    /// Iterates over the files that a restore opens by their names.
    pub(super) fn named(&self) -> impl Iterator<Item = &Location> {
        self.objects.iter().filter_map(|it| match it {
            Object::Named(named::Named(file)) => Some(&file.location),
            _ => None,
        })
    }

    /// Lists the sides of pseudo-terminals that the job has open.
    pub(super) fn terminals(&self) -> Vec<Terminal> {
        Vec::from_iter(self.objects.iter().filter_map(|it| match it {
            Object::Terminal(side) => Some(*side),
            _ => None,
        }))
    }

    /// Returns the unnamed files by index.
    pub(super) fn unnamed(&self) -> BTreeMap<usize, &unnamed::Unnamed> {
        let files = self.objects.iter().filter_map(|it| match it {
            Object::Unnamed(file) => Some((file.index, file)),
            _ => None,
        });
        files.collect()
    }
}

/// A descriptor of a process, through which the companion can reach an open file description.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ProcessFd {
    pub(super) pid: Pid,
    pub(super) number: i32,
}

impl ProcessFd {
    /// Returns a descriptor of the companion for the same open file description.
    pub(super) fn duplicate(self) -> io::Result<File> {
        Tracee::main(self.pid).descriptor(self.number)
    }

    /// Returns whether `other` refers to the same open file description.
    fn shares_description(self, other: Self) -> bool {
        let numbers = [self.number as u64, other.number as u64];
        is_same_description([self.pid, other.pid], numbers).unwrap_or(false)
    }
}

/// Captures each open file description and each object once.
#[derive(Default)]
pub(super) struct Collector {
    pub(super) files: OpenFiles,
    /// The unnamed files, each with its index.
    pub(super) unnamed: Vec<(usize, File)>,
    /// The sockets that have not been captured yet, by inode number.
    sockets: Vec<(u32, ProcessFd)>,
    /// The files that are only in the queues of sockets.
    in_flight: Vec<OwnedFd>,
    /// The index and a descriptor of each captured description, by file and offset. Comparing two
    /// descriptions takes a system call, so only those with the same key are compared.
    known_descriptions: BTreeMap<(FileId, u64), Vec<(usize, ProcessFd)>>,
    /// The indexes of the objects that are [inodes](Kind::state_is_in_inode).
    inodes: BTreeMap<FileId, usize>,
}

impl Collector {
    /// Returns the index in the image of the open file description of the descriptor `file`.
    /// Captures the description and its object, unless an earlier descriptor of any process shares
    /// it. Also notes whether the program uses direct I/O.
    pub(super) fn add(&mut self, file: &OpenFile, process: &mut Target<'_>) -> Result<usize> {
        let offset = procfs::field(&file.info, "pos", 10).unwrap_or(0);
        let key = (FileId::of(&file.metadata), offset);
        if let Some(index) = self.find_description(key, file.process_fd()) {
            return Ok(index);
        }

        // The description is new, and is appended to the image's list below.
        let index = self.files.descriptions.len();
        let same_key = self.known_descriptions.entry(key).or_default();
        same_key.push((index, file.process_fd()));

        let flags = file.flags();
        let object = self.add_object(file, process)?;
        // With direct I/O, a device writes to memory unnoticed by write tracking, so pages must not
        // be copied while the program runs.
        if flags & O_DIRECT != 0 {
            process.file_calls.uses_direct_io = true;
        }
        // Save the recipient and the signal of signal-driven I/O, unless both are unset (zero).
        let owner = sys::descriptors::owner(file.duplicate().context(CAPTURE)?).ok();
        self.files.descriptions.push(Description {
            owner: owner.filter(|(owner, signal)| owner.id != 0 || *signal != 0),
            flags,
            offset,
            object,
        });
        Ok(index)
    }

    /// Returns the index of the description of `descriptor`, if that has been captured. `key` is
    /// its file and its offset.
    fn find_description(&self, key: (FileId, u64), descriptor: ProcessFd) -> Option<usize> {
        let mut candidates = self.known_descriptions.get(&key)?.iter();
        let (index, _) = candidates.find(|(_, known)| known.shares_description(descriptor))?;
        Some(*index)
    }

    /// Returns the index in the image of the object (such as a file, pipe or socket) of a new open
    /// file description. Captures the object, or refuses the checkpoint for an unknown kind.
    fn add_object(&mut self, file: &OpenFile, process: &mut Target<'_>) -> Result<usize> {
        let id = FileId::of(&file.metadata);
        let capture_object = Object::classify(file, process)?;
        // An object whose state belongs to its inode, such as a pipe, is captured only once.
        if let Some(index) = self.inodes.get(&id) {
            return Ok(*index);
        }
        let index = self.files.objects.len();
        let object = capture_object(file, process)?;
        if object.state_is_in_inode() {
            self.inodes.insert(id, index);
        }

        // Note the objects that later steps complete: the contents of deleted files and memfds are
        // stored as pages, and sockets are captured together, because they refer to each other.
        match &object {
            Object::Unnamed(unnamed) => {
                let contents = File::open(file.link()).context(CAPTURE)?;
                self.unnamed.push((unnamed.index, contents));
            }
            Object::Socket(socket) => self.sockets.push((socket.inode, file.process_fd())),
            _ => {}
        }
        self.files.objects.push(object);
        Ok(index)
    }
}

/// Restores each open file description and each object once. It takes them back from their first
/// descriptor when they are needed again, so the companion keeps only the sockets.
pub(super) struct Opener<'a> {
    files: &'a OpenFiles,
    masters: Masters,
    /// The [original descriptions](Creation::originals) that no process has received yet.
    originals: BTreeMap<usize, File>,
    /// The files for which a descriptor has received the description of their mappings.
    reused_from_mappings: BTreeSet<FileId>,
    streams: &'a [OwnedFd; 3],
    unnamed: &'a [(usize, File)],
    /// The first descriptor of each description that has been restored, by its index.
    first_descriptors: BTreeMap<usize, ProcessFd>,
    /// The latest descriptor of each object that has been created, by its index.
    object_descriptors: BTreeMap<usize, ProcessFd>,
    sockets: socket::Restorer<'a>,
}

impl<'a> Opener<'a> {
    /// Creates the opener, which re-creates the saved open `files` during a restore. It hands out
    /// the objects that exist already: the job's standard `streams`, the `unnamed` files (deleted
    /// files and memfds), and the `masters` of the pseudo-terminals.
    pub(super) fn new(
        files: &'a OpenFiles,
        streams: &'a [OwnedFd; 3],
        unnamed: &'a [(usize, File)],
        masters: Masters,
    ) -> Self {
        Self {
            masters,
            originals: BTreeMap::new(),
            reused_from_mappings: BTreeSet::new(),
            files,
            streams,
            unnamed,
            first_descriptors: BTreeMap::new(),
            object_descriptors: BTreeMap::new(),
            sockets: socket::Restorer::new(&files.sockets),
        }
    }

    /// Restores the saved open file description `index`, with its object, offset and status flags,
    /// and returns a descriptor for it.
    ///
    /// The caller must install that descriptor as `destination` before the next call. The opener
    /// keeps no copy, and takes it back from there if another descriptor shares the description or
    /// its object (such as a pipe).
    pub(super) fn open(
        &mut self,
        index: usize,
        process: &Target<'_>,
        destination: ProcessFd,
    ) -> Result<File> {
        if let Some(already_restored) = self.first_descriptors.get(&index) {
            return already_restored.duplicate().context(RESTORE);
        }

        self.first_descriptors.insert(index, destination);
        let description = &self.files.descriptions[index];
        let object = &self.files.objects[description.object];
        let flags = OFlags::from_bits_retain((description.flags & STATUS_FLAGS) as u32);

        // The object is created on its first use, and later taken from its latest descriptor.
        let previous_descriptor = self
            .object_descriptors
            .insert(description.object, destination);
        let object_file = match previous_descriptor {
            Some(previous) => previous.duplicate().context(RESTORE)?,
            None => self.create_object(description, process)?,
        };
        // `object_file` refers to the right object, but may be the wrong end of a pipe, for
        // example.
        let file = self.choose_description(index, object_file, flags, process)?;
        restore_offset_and_flags(&file, object, description.offset, flags).context(RESTORE)?;
        Ok(file)
    }

    /// Returns the open file description that takes the place of the saved one `index`, whose
    /// status flags are `flags`. `object_file` is any description of the same, restored object.
    fn choose_description(
        &mut self,
        index: usize,
        object_file: File,
        flags: OFlags,
        process: &Target<'_>,
    ) -> Result<File> {
        // Some descriptions were created together with their object, like the ends of a pipe.
        if let Some(original) = self.originals.remove(&index) {
            return Ok(original);
        }

        // An object such as a FIFO is opened again for each description, with its own flags.
        let object = &self.files.objects[self.files.descriptions[index].object];
        if object.state_is_in_inode() {
            return object.reopen(&object_file, flags).context(RESTORE);
        }

        // Checkpoints can track writes through mappings only while the file has a single
        // description. So the first read-write descriptor reuses the one that was mapped.
        if flags == OFlags::RDWR
            && let Some((id, mapped)) = process.events.mapped.find(&object_file)
        {
            let is_first_reuse = self.reused_from_mappings.insert(id);
            if is_first_reuse {
                return Ok(mapped);
            }
        }
        Ok(object_file)
    }

    /// Creates the object of `description`, such as a file or a pipe, and returns a descriptor.
    ///
    /// Some objects come with [original descriptions](Creation::originals), such as the two ends of
    /// a pipe, which reopening would not reproduce exactly. Each is set aside for the first saved
    /// description of the object that has the same access mode.
    fn create_object(&mut self, description: &Description, process: &Target<'_>) -> Result<File> {
        // This is a second output of `create`: a list of `(access mode, original description)`.
        let new_originals = Cell::default();
        let created = self.files.objects[description.object].create(&Creation {
            flags: description.flags & STATUS_FLAGS,
            root: process.files.root(),
            masters: &self.masters,
            originals: &new_originals,
            streams: self.streams,
            unnamed: self.unnamed,
            sockets: &self.sockets,
            monotonic_shift: process.monotonic_shift,
        })?;

        for (access_mode, original) in new_originals.take() {
            if let Some(index) = self.files.first_opened_as(description.object, access_mode) {
                self.originals.insert(index, original);
            }
        }
        Ok(created.into())
    }

    /// Closes the companion's descriptors, and returns the last step of the restore.
    pub(super) fn finish(self) -> Notifications {
        Notifications {
            descriptors: self.first_descriptors,
        }
    }

    /// Adds the calls to `batch` for the state that depends on descriptor numbers: epoll interests
    /// and `O_ASYNC`. Process `pid` runs them once all descriptors in its `table` exist.
    pub(super) fn restore_epoll_and_async(&self, pid: Pid, table: &Descriptors, batch: &mut Batch) {
        for object in &self.files.objects {
            if let Object::Epoll(epoll) = object {
                epoll.restore_interests(pid, table, batch);
            }
        }
        for (index, first_descriptor) in &self.first_descriptors {
            let flags = self.files.descriptions[*index].flags;
            // The I/O signal reports the number of the descriptor through which `O_ASYNC` was set,
            // so the process must set the flag itself.
            if first_descriptor.pid == pid && flags & O_ASYNC != 0 {
                let arguments = [first_descriptor.number as u64, F_SETFL as u64, flags as u64];
                batch.call(RESTORE, SYS_fcntl, &arguments);
            }
        }
    }
}

/// Gives `file`, a restored description of `object`, its saved `offset` and status `flags`.
fn restore_offset_and_flags(
    mut file: &File,
    object: &Object,
    offset: u64,
    flags: OFlags,
) -> io::Result<()> {
    // A standard stream comes from outside the job, and may be another kind of file than before.
    if let Object::Stream(stream) = object {
        return stream.restore_offset_and_flags(file, flags);
    }
    // A seek in a `/proc` file generates its contents, so it is left to the end of the restore.
    if offset != 0 && !matches!(object, Object::Proc(_)) {
        file.seek(SeekFrom::Start(offset))?;
    }
    // Only some kinds of objects are created with these two flags, so set them here.
    if flags.intersects(OFlags::NONBLOCK | OFlags::APPEND) {
        fcntl_setfl(file, flags)?;
    }
    Ok(())
}

/// The state that is restored last, because the other steps of a restore would otherwise cause
/// signals and inotify events, or change what a file in `/proc` shows.
pub(super) struct Notifications {
    /// A descriptor of each open file description, by its index.
    descriptors: BTreeMap<usize, ProcessFd>,
}

impl Notifications {
    /// Restores the state of open files that must come last, because other steps of the restore
    /// would disturb it: the recipients of signal-driven I/O, the inotify watches, and the offsets
    /// of files in `/proc`. `process` is any process of the job.
    pub(super) fn enable(self, files: &OpenFiles, process: &mut Target<'_>) -> Result<()> {
        for (index, descriptor) in self.descriptors {
            let file = || descriptor.duplicate().context(RESTORE);
            let description = &files.descriptions[index];
            if let Some((mut owner, signal)) = description.owner {
                owner.id = restored_id(owner.id);
                sys::descriptors::set_owner(file()?, (owner, signal)).context(RESTORE)?;
            }
            match &files.objects[description.object] {
                Object::Inotify(inotify) => inotify.restore_watches(&file()?, process)?,
                // The seek fails if the file's process has been reaped. That is ignored, because
                // the program could not read the file either.
                Object::Proc(_) => _ = file()?.seek(SeekFrom::Start(description.offset)),
                _ => {}
            }
        }
        Ok(())
    }
}
