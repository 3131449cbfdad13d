//! The memory mappings of a process.
//!
//! Code and system data are stored in the checkpoint, so that the files need not exist any more.
//! Other files are mapped again, because they may be very large.
//!
//! A `Batch` collects system calls, which `process.run` injects into the stopped process.

mod backing;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use libc::{MAP_ANONYMOUS, MAP_FIXED_NOREPLACE, MAP_GROWSDOWN, MAP_PRIVATE, MAP_SHARED};
use libc::{O_RDONLY, O_RDWR};
use serde::{Deserialize, Serialize};

use super::Vdso;
use super::mapping_attributes::{Attributes, MAPPINGS_PER_BATCH};
use super::open_files::unnamed::find_allocated;
use crate::arch::kernel_interfaces::LEGACY_CALL_PAGE;
use crate::arch::{ADDRESS_BITS, ADDRESS_END};
use crate::error::{Context as _, Result, unsupported};
use crate::files::{Location, NamedFile};
use crate::memory::{ObjectId, PAGE_BYTES};
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::tracer::translation::shifts_clocks;
use crate::tracer::{Batch, OVERFLOW, RESERVED, Target, VDSO};
use backing::find_backing;

/// The distance that the kernel keeps between a growing stack and the mapping below it.
pub(crate) const STACK_GAP: u64 = 1 << 20;
/// The prefixes in `/proc/PID/maps` of memory that is not in a mounted file system.
const SHARED_MEMORY_NAMES: [&str; 4] = ["/dev/zero", "/memfd:", "/anon_hugepage", "[anon_shmem:"];
/// The prefixes of mappings that the kernel provides again.
const KERNEL_NAMES: [&str; 3] = ["[vvar", LEGACY_CALL_PAGE, "[uprobes]"];
const ACTION: &str = "restore the program's memory mappings";
/// Read-only files in these directories, such as locale data, are stored like code.
const SYSTEM_DIRECTORIES: [&str; 9] = [
    "/usr",
    "/lib",
    "/lib64",
    "/etc",
    "/var/lib/sss",
    "/var/cache/nscd",
    "/var/db/nscd",
    "/var/lib/nscd",
    "/run/nscd",
];

/// Returns whether a mapped file belongs to the system, and is therefore not expected to change.
pub(crate) fn is_system_file(vma: &Vma) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|it| vma.name.starts_with(it))
}

/// The mappings of each process of a job.
pub(crate) type Mappings = BTreeMap<Pid, Vec<Mapping>>;

/// One memory mapping.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Mapping {
    pub(crate) range: Range<u64>,
    pub(super) protection: i32,
    is_shared: bool,
    /// Offset in the file.
    offset: u64,
    backing: Backing,
    pub(super) attributes: Attributes,
}

/// Where the contents of a mapping come from when it is restored.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Backing {
    Anonymous,
    /// The stack of the main thread, which grows on demand.
    Stack,
    /// An object that cannot be opened. Its mapped contents become anonymous memory.
    Copy,
    /// A file with code or system data.
    Code(ObjectId),
    /// Shared memory without a descriptor.
    Shared(ObjectId),
    /// A System V segment.
    Segment {
        object: ObjectId,
        id: i32,
        /// The flags of `shmat(2)`.
        flags: i32,
    },
    /// A named file that is mapped again.
    File {
        file: NamedFile,
        is_writable: bool,
    },
    /// The unnamed file with this index, which the job also has open.
    Unnamed {
        index: usize,
        is_write_sealed: bool,
    },
}

/// The pages of a mapping that a checkpoint stores for its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    None,
    /// The private pages that the process has written.
    Modified,
    All,
}

impl Mapping {
    /// Returns the address and the length.
    pub(super) fn span(&self) -> [u64; 2] {
        [self.range.start, self.length()]
    }

    /// Returns the size in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns which pages a checkpoint stores as private memory of the process.
    pub(crate) fn contents(&self) -> Contents {
        match (&self.backing, self.is_shared) {
            (Backing::Copy, _) => Contents::All,
            (_, true) => Contents::None,
            (_, false) => Contents::Modified,
        }
    }

    /// Returns whether the pages that a checkpoint omits come from a file, and are not zero.
    pub(crate) fn is_restored_from_file(&self) -> bool {
        use Backing::{Anonymous, Copy, Stack};
        !matches!(self.backing, Anonymous | Stack | Copy)
    }

    /// Returns the object whose contents are stored once for all of its mappings.
    pub(crate) fn object(&self) -> Option<&ObjectId> {
        match &self.backing {
            Backing::Code(object) | Backing::Shared(object) | Backing::Segment { object, .. } => {
                Some(object)
            }
            _ => None,
        }
    }

    /// Returns the object if it is shared memory that can be read only through a mapping.
    pub(crate) fn shared_memory(&self) -> Option<&ObjectId> {
        match &self.backing {
            Backing::Shared(object) | Backing::Segment { object, .. } => Some(object),
            _ => None,
        }
    }

    /// Returns the id of the System V segment.
    pub(super) fn segment(&self) -> Option<i32> {
        match self.backing {
            Backing::Segment { id, .. } => Some(id),
            _ => None,
        }
    }

    /// Returns the mapped part of the file.
    pub(crate) fn offsets(&self) -> Range<u64> {
        self.offset..self.offset + self.length()
    }

    /// Returns whether the mapping is restored as private anonymous memory of a fixed size.
    pub(crate) fn is_private_memory(&self) -> bool {
        matches!(self.backing, Backing::Anonymous | Backing::Copy)
            && !self.is_shared
            && self.attributes.allows_lazy_loading()
    }

    /// Returns whether this is anonymous memory of which `fork` makes a copy.
    pub(crate) fn is_forkable(&self) -> bool {
        matches!(self.backing, Backing::Anonymous | Backing::Stack)
            && !self.is_shared
            && self.protection != libc::PROT_NONE
            && self.attributes.is_inherited()
    }

    /// Returns the index of the unnamed file, if the mapping has one.
    pub(super) fn unnamed_file(&self) -> Option<usize> {
        match self.backing {
            Backing::Unnamed { index, .. } => Some(index),
            _ => None,
        }
    }

    /// Returns the file that a restore opens by its name and maps again, if any.
    pub(crate) fn named_file(&self) -> Option<&Location> {
        match &self.backing {
            Backing::File { file, .. } => Some(&file.location),
            _ => None,
        }
    }

    /// Returns the location of the mapped file if the program can change that file by writing to
    /// this memory: the file has a name, and the mapping is shared and currently writable.
    pub(crate) fn writable_file(&self) -> Option<&Location> {
        match &self.backing {
            Backing::File { file, is_writable }
                if *is_writable && self.protection & libc::PROT_WRITE != 0 =>
            {
                Some(&file.location)
            }
            _ => None,
        }
    }
}

/// Describes the mappings of a paused process, and decides for each where a restore gets its
/// contents from. Their attributes are filled in later. `unnamed` lists the job's open deleted
/// files and memfds, each with its index in the checkpoint.
pub(super) fn capture(process: &mut Target<'_>, unnamed: &[(usize, File)]) -> Result<Vec<Mapping>> {
    let maps = program_maps(process)?;

    // All mappings of one object (a file or shared memory) must be restored alike. So first find
    // the objects that contain code, and those that can change through a shared mapping.
    let executable_files = objects_where(&maps, |vma| vma.protection & libc::PROT_EXEC != 0);
    let changeable_objects = objects_where(&maps, |vma| is_shared_and_changeable(process, vma));

    let mut mappings = Vec::with_capacity(maps.len());
    for vma in &maps {
        let object = ObjectId::without_name(vma);
        let backing = match find_backing(process, vma, &executable_files, unnamed)? {
            // An object that cannot be opened again normally becomes a private copy. If it can
            // change, it must remain shared, so that processes see each other's writes.
            Backing::Copy if changeable_objects.contains(&object) => Backing::Shared(object),
            backing => backing,
        };
        mappings.push(Mapping {
            range: vma.range.clone(),
            protection: vma.protection,
            // Copies and code cannot change, so they are restored as private mappings.
            is_shared: vma.is_shared && !matches!(backing, Backing::Copy | Backing::Code(_)),
            offset: vma.offset,
            backing,
            attributes: Attributes::default(),
        });
    }
    Ok(mappings)
}

/// Returns the objects (files and shared memory) of those `maps` that satisfy `condition`.
fn objects_where(maps: &[Vma], condition: impl Fn(&Vma) -> bool) -> BTreeSet<ObjectId> {
    let selected = maps.iter().filter(|vma| condition(vma));
    selected.map(ObjectId::without_name).collect()
}

/// Returns whether `vma` is a shared mapping whose contents can change: it is writable, its file
/// is mapped for writing, or it is shared memory, which another process may write.
fn is_shared_and_changeable(process: &Target<'_>, vma: &Vma) -> bool {
    vma.is_shared
        && (vma.protection & libc::PROT_WRITE != 0
            || process.files.is_mapped_for_writing(vma.inode)
            || SHARED_MEMORY_NAMES.iter().any(|name| vma.is_named(name)))
}

/// Lists the program's mappings, without the kernel's and those in the tracer's `RESERVED` range.
/// Refuses the checkpoint for an address space that a restore could not lay out again.
fn program_maps(process: &Target<'_>) -> Result<Vec<Vma>> {
    let mut maps = procfs::maps(process.pid)?;
    // `OVERFLOW` is the part of `RESERVED` that the tracer maps only while it injects a large batch
    // of system calls. So any mapping there is the program's.
    if maps.iter().any(|vma| vma.overlaps(&OVERFLOW)) {
        let text = format!("has a mapping in {OVERFLOW:#x?}, which Plurix reserves");
        return unsupported(text);
    }

    if !is_vdso_in_place(process, &maps) {
        return unsupported("has moved or unmapped its vDSO");
    }

    let is_kernel = |vma: &Vma| KERNEL_NAMES.iter().any(|name| vma.is_named(name));
    maps.retain(|vma| !RESERVED.contains(&vma.range.start) && !is_kernel(vma));
    if maps.last().is_some_and(|vma| vma.range.end > ADDRESS_END) {
        return unsupported(format!(
            "has a mapping above the {ADDRESS_BITS}-bit address space"
        ));
    }
    Ok(maps)
}

/// Returns whether the vDSO that the program calls, if any, is still at its recorded address, as a
/// restore requires.
fn is_vdso_in_place(process: &Target<'_>, maps: &[Vma]) -> bool {
    let vdso = &process.state.executable.vdso.range;
    // An earlier restore may have put a patched copy there, which lacks the name `[vdso]`. The copy
    // either jumps to the kernel's vDSO, which is at `vdso_code`, or shifts the clocks.
    let may_be_copy = *vdso != process.state.vdso_code || shifts_clocks();
    let is_vdso =
        |vma: &Vma| vma.range.contains(&vdso.start) && (may_be_copy || vma.is_named("[vdso]"));
    vdso.is_empty() || maps.iter().any(is_vdso)
}

/// Asserts that the `mappings` of one process consist of whole pages, are in ascending order, do
/// not overlap, and lie in user space. This is invariant 3 of the [image](super).
pub(super) fn assert_ordered(mappings: &[Mapping]) {
    let mut previous_end = 0;
    for mapping in mappings {
        let Range { start, end } = mapping.range;
        let is_aligned = start.is_multiple_of(PAGE_BYTES) && end.is_multiple_of(PAGE_BYTES);
        assert!(
            is_aligned && previous_end <= start && start < end && end <= ADDRESS_END,
            "image invariant 3: the mapping {start:#x}..{end:#x} follows {previous_end:#x}"
        );
        previous_end = end;
    }
}

/// Refuses the checkpoint if `mappings` have shared memory that cannot be stored. This concerns
/// memory without a descriptor, which can be read only through a mapping.
pub(super) fn check_shared(mappings: &[Mapping]) -> Result<()> {
    for mapping in mappings {
        // A private mapping may show its own modified pages, so the shared contents cannot be read
        // through it.
        if mapping.shared_memory().is_some() && !mapping.is_shared {
            return unsupported("maps a closed file without a name both shared and privately");
        }
    }
    Ok(())
}

impl Mapping {
    /// Opens the file that a restore maps for this mapping: a file with a name, or one of the
    /// re-created `unnamed` files (deleted files and memfds). Returns `None` for other mappings. A
    /// file that the program can write through the mapping is registered for change tracking.
    pub(super) fn open(
        &self,
        process: &mut Target<'_>,
        unnamed: &[(usize, File)],
    ) -> Result<Option<File>> {
        match &self.backing {
            Backing::File {
                file,
                is_writable: false,
            } => Ok(Some(file.open(process.files.root(), O_RDONLY)?)),
            Backing::File {
                file,
                is_writable: true,
            } => {
                let opened = file.open(process.files.root(), O_RDWR)?;
                Ok(Some(self.register_writable(process, opened)?))
            }
            Backing::Unnamed {
                index,
                is_write_sealed,
            } => {
                let file = find_allocated(unnamed, *index);
                let opened = if *is_write_sealed {
                    // The write seal is added later, which the kernel refuses while a shared
                    // mapping could become writable. So map a read-only descriptor.
                    File::open(procfs::path_of(file))
                } else {
                    file.try_clone()
                };
                Ok(Some(opened.context(ACTION)?))
            }
            _ => Ok(None),
        }
    }

    /// Registers the file `opened`, which the program can write through this mapping, for change
    /// tracking. Returns the open file description to map, which may be that of an earlier mapping.
    fn register_writable(&self, process: &mut Target<'_>, mut opened: File) -> Result<File> {
        // Tell the undo log that the file can change without a system call.
        let inode = opened.metadata().context("inspect a file")?.ino();
        process.files.on_mapped_for_writing(inode);

        // Checkpoints can track writes through mappings only while the file has a single
        // open file description. The tracer retains those of large mappings, so reuse the
        // description of an earlier mapping, and offer this one to later mappings.
        let retained = &mut process.events.mapped;
        if let Some((_, existing)) = retained.find(&opened) {
            opened = existing;
        }
        retained.on_mapped(process.pid, &opened, self.length());
        Ok(opened)
    }

    /// Adds the calls to `batch` that create this mapping at its former address. `file` is the
    /// descriptor of the mapped file in the process. It is `None` for anonymous memory and for a
    /// System V segment.
    pub(super) fn map(&self, batch: &mut Batch, file: Option<u64>) {
        let [start, length] = self.span();
        if let Backing::Segment { id, flags, .. } = self.backing {
            // `mprotect` may have split the segment into several mappings. The first one attaches
            // the whole segment, and each one then sets its own protection.
            if self.offset == 0 {
                batch.call(ACTION, libc::SYS_shmat, &[id as u64, start, flags as u64]);
            }
            let arguments = [start, length, self.protection as u64];
            batch.call(ACTION, libc::SYS_mprotect, &arguments);
        } else {
            self.add_mmap(batch, file);
        }
    }

    /// Adds the `mmap` call for this mapping to `batch`. `file` is the descriptor of the mapped
    /// file in the process, or `None` for anonymous memory.
    fn add_mmap(&self, batch: &mut Batch, file: Option<u64>) {
        let [start, length] = self.span();
        let no_descriptor = u64::MAX;
        let (anonymous_flag, descriptor, offset) = match file {
            Some(descriptor) => (0, descriptor, self.offset),
            None => (MAP_ANONYMOUS, no_descriptor, 0),
        };
        let type_flags = match self.backing {
            _ if self.is_shared => MAP_SHARED,
            Backing::Stack => MAP_PRIVATE | MAP_GROWSDOWN,
            _ => MAP_PRIVATE,
        };
        let flags =
            (type_flags | anonymous_flag | self.attributes.flags | MAP_FIXED_NOREPLACE) as u64;
        let arguments = [
            start,
            length,
            self.protection as u64,
            flags,
            descriptor,
            offset,
        ];
        batch.call(ACTION, libc::SYS_mmap, &arguments);
    }
}

/// Returns the calls that unmap everything in a new process, and move its `vdso` to [`VDSO`].
pub(crate) fn clear_address_space(pid: Pid, vdso: &mut Vdso) -> Result<Batch> {
    const ACTION: &str = "clear an address space";
    let mut batch = Batch::default();
    vdso.range = super::vdso::move_to(VDSO, procfs::maps(pid)?, &mut batch);
    batch.call(ACTION, libc::SYS_munmap, &[0, RESERVED.start]);
    let above = [RESERVED.end, ADDRESS_END - RESERVED.end];
    batch.call(ACTION, libc::SYS_munmap, &above);
    Ok(batch)
}

/// Makes `process` restore those attributes of its `mappings` that must wait until the pages have
/// been written, such as guard regions, memory locks, protection keys and seals.
pub(super) fn restore_late_attributes(
    process: &mut Target<'_>,
    mappings: &[Mapping],
) -> Result<()> {
    for mappings in mappings.chunks(MAPPINGS_PER_BATCH) {
        let mut batch = Batch::default();
        for mapping in mappings {
            mapping.attributes.restore_after_loading(
                &mut batch,
                mapping.span(),
                mapping.protection as u64,
            );
        }
        process.run(&mut batch)?;
    }
    Ok(())
}
