//! System V semaphore sets, message queues and shared memory segments.
//!
//! A checkpoint has the objects that the job [owns](ownership). A restore creates them in a new IPC
//! namespace, in which their ids and keys are free.
//!
//! The *job* is the tree of processes that is checkpointed. The *image* is its saved state, except
//! for the memory pages, which are stored separately.

pub(crate) mod ownership;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};

use libc::*;
use serde::{Deserialize, Serialize};

use super::Mapping;
use crate::PAGE_BYTES;
use crate::error::{Context as _, Error, Result, unsupported};
use crate::sys::ipc::{self, Attachment, Class};

/// An id is `sequence * SLOTS + slot`.
const SLOTS: c_int = 1 << 15;
/// The mode bit of a segment that is removed when its last process detaches.
const SHM_DEST: c_int = 0o1000;
/// Maximum size of all segments that no process has attached, which are part of the image.
const DETACHED_BYTES_MAX: u64 = 64 << 20;

/// Opens the list of the objects of `class` in this thread's namespace.
fn open_table(class: Class) -> io::Result<File> {
    let name = match class {
        Class::Semaphores => "sem",
        Class::Queue => "msg",
        Class::Segment => "shm",
    };
    File::open(format!("/proc/sysvipc/{name}"))
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Object {
    class: Class,
    key: c_int,
    pub(super) id: c_int,
    mode: c_int,
    /// The number of semaphores or bytes.
    pub(super) size: u64,
    /// The time of a semaphore set's last operation, or the number of messages.
    usage: i64,
}

/// Lists the System V objects in `table`, which is the open file in `/proc/sysvipc` for their
/// `class`. The heading fails to parse as numbers, and is thereby skipped.
fn read_table(class: Class, mut table: &File) -> io::Result<Vec<Object>> {
    const QNUM_COLUMN: usize = 4;
    const OTIME_COLUMN: usize = 8;
    let usage_column = match class {
        Class::Queue => QNUM_COLUMN,
        // A segment has another number in this column, but its `usage` is never read.
        Class::Semaphores | Class::Segment => OTIME_COLUMN,
    };
    let parse = |row: &str| {
        let fields = Vec::from_iter(row.split_whitespace());
        let usage = fields.get(usage_column)?;
        Some(Object {
            class,
            key: fields[0].parse().ok()?,
            id: fields[1].parse().ok()?,
            mode: c_int::from_str_radix(fields[2], 8).ok()?,
            size: fields[3].parse().ok()?,
            usage: usage.parse().ok()?,
        })
    };
    table.rewind()?;
    let text = io::read_to_string(table)?;
    Ok(text.lines().filter_map(parse).collect())
}

/// Lists all objects of `class` in this thread's namespace.
fn list_visible(class: Class) -> Result<Vec<Object>> {
    let objects = open_table(class).and_then(|table| read_table(class, &table));
    objects.context("read /proc/sysvipc")
}

#[derive(Debug, Serialize, Deserialize)]
enum Contents {
    Values(Vec<i16>),
    Messages {
        capacity: u64,
        messages: Vec<Vec<u8>>,
    },
    /// The pages are stored like other shared memory.
    Attached,
    Detached(Vec<u8>),
}

/// All objects of a job, in ascending order of their ids.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SystemV(Vec<(Object, Contents)>);

impl SystemV {
    /// Captures the System V semaphore sets, message queues and shared memory segments of a paused
    /// job. `mappings` are those of all its processes, and show which segments are attached.
    ///
    /// An attached segment is stored as pages, like other memory. The contents of all other objects
    /// are copied into the image, which is why the size of detached segments is limited.
    pub(super) fn capture<'a>(mappings: impl Iterator<Item = &'a Mapping>) -> Result<Self> {
        let mappings = Vec::from_iter(mappings.filter(|it| it.segment().is_some()));
        let mut objects = Vec::new();
        for class in Class::ALL {
            objects.extend(ownership::list(class)?);
        }

        let mut saved = Vec::new();
        let mut detached_bytes = 0;
        for object in objects {
            let is_segment = object.class == Class::Segment;
            let is_attached = is_segment && object.check_attached(&mappings)?;
            // The owner needs read permission for the capture, and write permission for a restore.
            if object.mode & 0o600 != 0o600 {
                return unsupported("has a System V object without read and write permission");
            }
            if is_attached {
                saved.push((object, Contents::Attached));
                continue;
            }

            if is_segment {
                detached_bytes += object.size;
                if detached_bytes > DETACHED_BYTES_MAX {
                    return unsupported("has more than 64 MiB of detached System V shared memory");
                }
            }
            let contents = object.read().context("read a System V object")?;
            saved.push((object, contents));
        }

        // A restore can reproduce the ids only in ascending order.
        saved.sort_by_key(|(object, _)| object.id);
        Ok(Self(saved))
    }

    fn objects(&self) -> impl Iterator<Item = &Object> {
        self.0.iter().map(|(object, _)| object)
    }

    /// Repeats `IPC_RMID` for the segments that outlive it, once they have been attached.
    pub(super) fn remove_marked(&self) -> Result<()> {
        for object in self.objects().filter(|it| it.mode & SHM_DEST != 0) {
            object
                .class
                .remove(object.id)
                .context("remove a System V segment")?;
        }
        Ok(())
    }

    /// Creates the job's System V objects with their former ids and contents. This needs an IPC
    /// namespace of its own, in which all ids are free. Segments that were attached stay empty, and
    /// are filled later with the job's other memory.
    pub(super) fn restore(&self) -> Result<()> {
        const ACTION: &str = "restore a System V object with its id";
        if !self.0.is_empty() && !ownership::has_own_namespace() {
            let text = "cannot create an IPC namespace; check the sysctl user.max_ipc_namespaces";
            return Err(Error::Incompatible(text.to_owned()));
        }
        for class in Class::ALL {
            create_all(class, self.objects().filter(|it| it.class == class)).context(ACTION)?;
        }
        for (object, contents) in &self.0 {
            object.write(contents).context(ACTION)?;
        }
        Ok(())
    }
}

/// Creates the System V `objects`, which are sorted by id, so that each gets its former id. The
/// sysctl settings `kernel.*_next_id` require root before Linux 5.19, so this creates and removes
/// objects until the kernel assigns the wanted id.
fn create_all<'a>(class: Class, objects: impl Iterator<Item = &'a Object>) -> io::Result<()> {
    let mut cycle = IdCycle::new(class);
    for object in objects {
        cycle.create_with_former_id(object)?;
    }
    cycle.remove_fillers()
}

/// Follows and steers the kernel's assignment of ids to one class of objects in a new namespace.
///
/// An id is `sequence * SLOTS + slot`, where the slot is an index into the kernel's table. The
/// kernel assigns the free slots cyclically, and increments the sequence number when it wraps
/// around. The cycle grows with the number of existing objects, so a high slot is reached only
/// while temporary objects, the *fillers*, occupy those below it.
struct IdCycle {
    class: Class,
    /// The id that the kernel has assigned last, or -1 before the first, which is 0.
    last_id: c_int,
    /// The slots of the objects that have been restored.
    occupied_slots: BTreeSet<c_int>,
    fillers: Vec<c_int>,
}

impl IdCycle {
    fn new(class: Class) -> Self {
        Self {
            class,
            last_id: -1,
            occupied_slots: BTreeSet::new(),
            fillers: Vec::new(),
        }
    }

    /// Advances the cycle to the id of `object`, and creates the object there.
    fn create_with_former_id(&mut self, object: &Object) -> io::Result<()> {
        while self.last_id < object.id {
            let must_wrap_around = self.last_id / SLOTS != object.id / SLOTS;
            if must_wrap_around {
                // The kernel wraps around sooner without fillers.
                self.remove_fillers()?;
                self.try_create(object)?;
            } else if self.has_free_slot_before(object.id) {
                self.add_filler()?;
            } else {
                self.try_create(object)?;
            }
        }
        // The kernel has skipped the wanted id.
        if self.last_id > object.id {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        self.occupied_slots.insert(object.id % SLOTS);
        Ok(())
    }

    /// Returns whether the kernel would assign another id before `wanted_id`.
    fn has_free_slot_before(&self, wanted_id: c_int) -> bool {
        (self.last_id + 1..wanted_id).any(|id| !self.occupied_slots.contains(&(id % SLOTS)))
    }

    /// Creates `object`, and removes it again unless it gets its former id. Even such a failed
    /// attempt advances the cycle.
    fn try_create(&mut self, object: &Object) -> io::Result<()> {
        let permissions = object.mode & 0o777;
        self.last_id = self.class.create(object.key, object.size, permissions)?;
        if self.last_id != object.id {
            self.class.remove(self.last_id)?;
        }
        Ok(())
    }

    fn add_filler(&mut self) -> io::Result<()> {
        let (size, permissions) = (1, 0);
        self.last_id = self.class.create(IPC_PRIVATE, size, permissions)?;
        self.fillers.push(self.last_id);
        Ok(())
    }

    fn remove_fillers(&mut self) -> io::Result<()> {
        let class = self.class;
        self.fillers.drain(..).try_for_each(|id| class.remove(id))
    }
}

impl Object {
    /// Reads the values of a semaphore set.
    pub(super) fn values(&self) -> io::Result<Vec<i16>> {
        let value = |index| ipc::value(self.id, index as u16);
        (0..self.size).map(value).collect()
    }

    /// Returns whether this shared memory segment is among the `mappings` of the job's processes.
    /// Refuses the checkpoint if only a part of it is mapped, because a restore uses `shmat(2)`,
    /// which can only map all of it.
    fn check_attached(&self, mappings: &[&Mapping]) -> Result<bool> {
        let of_segment = mappings
            .iter()
            .copied()
            .filter(|it| it.segment() == Some(self.id));
        let of_segment = Vec::from_iter(of_segment);
        // `mprotect` splits one attachment into several mappings, so join those again.
        let is_contiguous = |first: &&Mapping, second: &&Mapping| {
            first.range.end == second.range.start && first.offsets().end == second.offsets().start
        };
        for attachment in of_segment.chunk_by(is_contiguous) {
            let mapped_bytes: u64 = attachment.iter().map(|it| it.length()).sum();
            if mapped_bytes != self.size.next_multiple_of(PAGE_BYTES) {
                return unsupported("has unmapped a part of a System V shared memory segment");
            }
        }
        Ok(!of_segment.is_empty())
    }

    /// Copies the contents of the object, which is not an attached segment, without changing it.
    fn read(&self) -> io::Result<Contents> {
        Ok(match self.class {
            Class::Semaphores => Contents::Values(self.values()?),
            Class::Queue => {
                // No message is longer than all of them together.
                let (message_count, total_bytes) = (self.usage, self.size as usize);
                let peek = |index| ipc::peek(self.id, index, total_bytes);
                Contents::Messages {
                    capacity: ipc::capacity(self.id)?,
                    messages: (0..message_count).map(peek).collect::<io::Result<_>>()?,
                }
            }
            Class::Segment => Contents::Detached(Attachment::new(self.id)?.bytes().to_vec()),
        })
    }

    /// Gives the saved `contents` to this newly created System V object: the values of a semaphore
    /// set, the messages and the capacity of a queue, or the bytes of a detached segment.
    fn write(&self, contents: &Contents) -> io::Result<()> {
        match contents {
            Contents::Values(values) => {
                // By convention, programs take a time other than zero to mean that the set is
                // initialized, so set one again.
                let last_semop_time = self.usage;
                if last_semop_time != 0 {
                    ipc::touch(self.id)?;
                }
                for (index, value) in (0..).zip(values) {
                    ipc::set_value(self.id, index, *value)?;
                }
                Ok(())
            }
            Contents::Messages { capacity, messages } => {
                messages.iter().try_for_each(|it| ipc::send(self.id, it))?;
                ipc::set_capacity(self.id, *capacity)
            }
            // An attached segment is filled later, with the job's other memory.
            Contents::Attached => Ok(()),
            Contents::Detached(bytes) => Attachment::new(self.id)?.bytes().write_all(bytes),
        }
    }
}
