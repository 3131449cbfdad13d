//! The memory mappings of a process.
//!
//! Code and system data are stored in the checkpoint and restored from memory, so that the files
//! need not exist any more. Other files are mapped again, because they may be very large.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use libc::{MAP_ANONYMOUS, MAP_FIXED_NOREPLACE, MAP_GROWSDOWN, MAP_PRIVATE, MAP_SHARED};
use libc::{O_RDONLY, O_RDWR};
use serde::{Deserialize, Serialize};

use super::Vdso;
use super::mapping_attributes::{Attributes, MAPPINGS_PER_BATCH};
use super::open_files::unnamed::is_write_sealed;
use crate::arch::{ADDRESS_BITS, ADDRESS_END};
use crate::error::{Context as _, Result, device_remedy, unsupported};
use crate::files::{Location, NamedFile, is_unlinked};
use crate::memory::ObjectId;
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::tracer::{Batch, OVERFLOW, RESERVED, Target, VDSO};

/// The distance that the kernel keeps between a growing stack and the mapping below it.
pub(crate) const STACK_GAP: u64 = 1 << 20;
const SHARED_BYTES_MAX: u64 = 4 << 30;
const SHARED_MEMORY_NAMES: [&str; 4] = ["/dev/zero", "/memfd:", "/anon_hugepage", "[anon_shmem:"];
const KERNEL_NAMES: [&str; 3] = ["[vvar", "[vsyscall]", "[uprobes]"];
const REFUSED_NAMES: [&str; 5] = [
    "/SYSV",
    "anon_inode:",
    "socket:",
    "/secretmem (",
    "/dmabuf:",
];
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
    /// A System V segment, with its id and the flags of `shmat(2)`.
    Segment(ObjectId, i32, i32),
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
        [self.range.start, self.range.end - self.range.start]
    }

    pub(crate) fn contents(&self) -> Contents {
        match (&self.backing, self.is_shared) {
            (Backing::Copy, _) => Contents::All,
            (_, true) => Contents::None,
            (_, false) => Contents::Modified,
        }
    }

    pub(crate) fn is_restored_from_file(&self) -> bool {
        use Backing::{Anonymous, Copy, Stack};
        !matches!(self.backing, Anonymous | Stack | Copy)
    }

    /// Returns the object whose contents are stored once for all of its mappings.
    pub(crate) fn object(&self) -> Option<&ObjectId> {
        match &self.backing {
            Backing::Code(id) | Backing::Shared(id) | Backing::Segment(id, ..) => Some(id),
            _ => None,
        }
    }

    /// Returns the id of the System V segment.
    pub(super) fn segment(&self) -> Option<i32> {
        match self.backing {
            Backing::Segment(_, id, _) => Some(id),
            _ => None,
        }
    }

    /// Returns the mapped part of the file.
    pub(crate) fn offsets(&self) -> Range<u64> {
        self.offset..self.offset + self.span()[1]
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

    pub(super) fn maps_unnamed(&self, index: usize) -> bool {
        matches!(self.backing, Backing::Unnamed { index: it, .. } if it == index)
    }

    pub(crate) fn named_file(&self) -> Option<&Location> {
        match &self.backing {
            Backing::File { file, .. } => Some(&file.location),
            _ => None,
        }
    }

    /// Returns the named file that stores to this mapping can change.
    pub(crate) fn writable_file(&self) -> Option<&Location> {
        let is_writable = matches!(self.backing, Backing::File { is_writable, .. } if is_writable);
        let can_change = is_writable && self.protection & libc::PROT_WRITE != 0;
        self.named_file().filter(|_| can_change)
    }
}

/// Describes the mappings of the paused process. The job has the `unnamed` files open.
pub(super) fn capture(process: &mut Target<'_>, unnamed: &[(usize, File)]) -> Result<Vec<Mapping>> {
    let mut maps = procfs::maps(process.pid)?;
    let is_kernel = |it: &Vma| KERNEL_NAMES.iter().any(|name| it.is_named(name));
    if maps.iter().any(|it| it.overlaps(&OVERFLOW)) {
        let text = format!("has a mapping in {OVERFLOW:#x?}, which Plurix reserves");
        return unsupported(text);
    }
    let own = &process.state.executable.vdso.range;
    let kernel = &process.state.kernel_code;
    let may_be_copy = own != kernel || crate::tracer::translation::shifts_clocks();
    let is_vdso =
        |it: &Vma| it.range.contains(&own.start) && (may_be_copy || it.is_named("[vdso]"));
    if !own.is_empty() && !maps.iter().any(is_vdso) {
        return unsupported("has moved or unmapped its vDSO");
    }
    maps.retain(|it| !RESERVED.contains(&it.range.start) && !is_kernel(it));
    if maps.last().is_some_and(|it| it.range.end > ADDRESS_END) {
        return unsupported(format!("has a mapping above the {ADDRESS_BITS}-bit address space"));
    }
    let is_executable = |it: &&Vma| it.protection & libc::PROT_EXEC != 0;
    let code = BTreeSet::from_iter(maps.iter().filter(is_executable).map(ObjectId::of_shared));
    // Other shared mappings cannot change, so a private copy is stored, and only once.
    let can_change = |it: &&Vma| {
        it.is_shared
            && (it.protection & libc::PROT_WRITE != 0
                || process.files.is_mapped_for_writing(it.inode)
                || SHARED_MEMORY_NAMES.iter().any(|name| it.is_named(name)))
    };
    let shared = BTreeSet::from_iter(maps.iter().filter(can_change).map(ObjectId::of_shared));
    let describe = |vma: &Vma| {
        let is_code = code.contains(&ObjectId::of_shared(vma));
        let mut backing = backing(process, vma, is_code, unnamed)?;
        if matches!(backing, Backing::Copy) && shared.contains(&ObjectId::of_shared(vma)) {
            backing = Backing::Shared(ObjectId::of_shared(vma));
        }
        let is_shared = vma.is_shared && !matches!(backing, Backing::Copy | Backing::Code(_));
        Ok(Mapping {
            range: vma.range.clone(),
            protection: vma.protection,
            is_shared,
            offset: vma.offset,
            backing,
            attributes: Attributes::default(),
        })
    };
    maps.iter().map(describe).collect()
}

fn backing(
    process: &mut Target<'_>,
    vma: &Vma,
    is_code: bool,
    unnamed: &[(usize, File)],
) -> Result<Backing> {
    if vma.is_named("/SYSV") && super::system_v::is_isolated() {
        let Range { start, end } = vma.range;
        let link = format!("/proc/{}/map_files/{start:x}-{end:x}", process.pid);
        let is_read_only = fs::symlink_metadata(link).is_ok_and(|it| it.permissions().readonly());
        let flags = if is_read_only { libc::SHM_RDONLY } else { 0 };
        // The inode number is the id, so only the name tells a segment from other shared memory.
        let id = vma.inode as i32;
        return Ok(Backing::Segment(ObjectId::of_code(vma), id, flags));
    }
    let name = &vma.name;
    let refuse = || unsupported(format!("maps {}{}", name.display(), device_remedy(name)));
    if REFUSED_NAMES.iter().any(|it| vma.is_named(it)) {
        return refuse();
    }
    // Libraries reserve the gaps between their segments with inaccessible mappings.
    let is_gap = is_code && vma.protection == libc::PROT_NONE && !vma.is_shared;
    if vma.inode == 0 || is_gap || (vma.is_named("/dev/zero") && !vma.is_shared) {
        return Ok(match () {
            () if vma.is_named("[stack]") => Backing::Stack,
            () if vma.is_named("[vdso]") => Backing::Copy,
            () => Backing::Anonymous,
        });
    }
    let is_writable = vma.is_shared && process.files.is_mapped_for_writing(vma.inode);
    let id = ObjectId::of_code(vma);
    if !is_writable && process.code.contains(&id) {
        return Ok(Backing::Code(id));
    }
    let (root, other_name) = (process.files.root(), process.files.other_name(vma.inode));
    let other_name = other_name.filter(|it| is_unlinked(name) && maps_file(vma, &root.resolve(it)));
    if other_name.is_none() && (!name.is_absolute() || is_unlinked(name)) {
        let is_mapped = |file| maps_file(vma, &procfs::path_of(file));
        let Some((index, file)) = unnamed.iter().find(|it| is_mapped(&it.1)) else {
            return Ok(Backing::Copy);
        };
        return Ok(Backing::Unnamed {
            index: *index,
            is_write_sealed: is_write_sealed(file),
        });
    }
    if !is_writable && (is_code || is_system_file(vma)) {
        let opened = process.code.open(&id);
        return Ok(opened.map_or(Backing::Copy, |()| Backing::Code(id)));
    }
    let location = other_name.unwrap_or_else(|| root.locate(name));
    match fs::metadata(root.resolve(&location)) {
        Ok(metadata) if metadata.is_file() => {
            let file = NamedFile::new(location);
            Ok(Backing::File { file, is_writable })
        }
        Ok(_) => refuse(),
        Err(_) => Ok(Backing::Copy),
    }
}

/// Returns whether `vma`, whose name has been deleted, maps the file at `path`. Each tmpfs counts
/// its inodes from 1, so their numbers alone are ambiguous.
fn maps_file(vma: &Vma, path: &Path) -> bool {
    // For Btrfs and overlays, `/proc` shows another device than `stat` does.
    let is_in_directory = |device| {
        let ancestors = vma.name.ancestors().skip(1);
        let mut directories = ancestors.filter_map(|it| it.metadata().ok());
        !SHARED_MEMORY_NAMES.iter().any(|it| vma.is_named(it))
            && (directories.next().is_some_and(|it| it.dev() == device)
                || fs::read_link(path).is_ok_and(|it| it == vma.name))
    };
    (path.metadata()).is_ok_and(|it| {
        it.ino() == vma.inode && (it.dev() == vma.device || is_in_directory(it.dev()))
    })
}

/// Fails if the program has shared memory that cannot be stored.
pub(super) fn check_shared(mappings: &[Mapping]) -> Result<()> {
    let is_object = |it: &&Mapping| matches!(it.backing, Backing::Shared(_) | Backing::Segment(..));
    for it in mappings.iter().filter(is_object) {
        let text = match it.is_shared {
            false => "maps a closed file without a name both shared and privately",
            // Reading such a mapping allocates all of its pages.
            true if it.span()[1] > SHARED_BYTES_MAX => {
                "maps more than 4 GiB of shared memory without a file descriptor"
            }
            true => continue,
        };
        return unsupported(text);
    }
    Ok(())
}

impl Mapping {
    /// Opens the named or unnamed file behind the mapping, if it has one.
    pub(super) fn open(
        &self,
        process: &mut Target<'_>,
        unnamed: &[(usize, File)],
    ) -> Result<Option<File>> {
        Ok(Some(match &self.backing {
            Backing::File { file, is_writable } => {
                let flags = if *is_writable { O_RDWR } else { O_RDONLY };
                let mut file = file.open(process.files.root(), flags)?;
                if *is_writable {
                    let inode = file.metadata().context("inspect a file")?.ino();
                    process.files.on_mapped_for_writing(inode);
                    // Stores are tracked only while the file has a single description.
                    let mapped = &mut process.events.mapped;
                    file = mapped.find(&file).map_or(file, |it| it.1);
                    mapped.on_mapped(process.pid, &file, self.span()[1]);
                }
                file
            }
            Backing::Unnamed {
                index,
                is_write_sealed,
            } => {
                let file = &unnamed[unnamed.partition_point(|it| it.0 < *index)].1;
                match is_write_sealed {
                    // A mapping that could become writable would prevent the seal.
                    true => File::open(procfs::path_of(file)),
                    false => file.try_clone(),
                }
                .context(ACTION)?
            }
            _ => return Ok(None),
        }))
    }

    /// Adds the calls that map and close the descriptor `file`, or that map anonymous memory.
    pub(super) fn map(&self, batch: &mut Batch, file: Option<u64>) {
        let [start, length] = self.span();
        if let Backing::Segment(_, id, flags) = self.backing {
            if self.offset == 0 {
                batch.call(ACTION, libc::SYS_shmat, &[id as u64, start, flags as u64]);
            }
            let arguments = [start, length, self.protection as u64];
            batch.call(ACTION, libc::SYS_mprotect, &arguments);
            return;
        }
        let (source, number, offset) =
            file.map_or((MAP_ANONYMOUS, !0, 0), |it| (0, it, self.offset));
        let kind = match self.backing {
            _ if self.is_shared => MAP_SHARED,
            Backing::Stack => MAP_PRIVATE | MAP_GROWSDOWN,
            _ => MAP_PRIVATE,
        };
        let flags = (kind | source | self.attributes.flags | MAP_FIXED_NOREPLACE) as u64;
        let arguments = [start, length, self.protection as u64, flags, number, offset];
        batch.call(ACTION, libc::SYS_mmap, &arguments);
        if file.is_some() {
            batch.call(ACTION, libc::SYS_close, &[number]);
        }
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

/// Restricts the access to mappings after their pages have been written.
pub(super) fn protect(process: &mut Target<'_>, mappings: &[Mapping]) -> Result<()> {
    for mappings in mappings.chunks(MAPPINGS_PER_BATCH) {
        let mut batch = Batch::default();
        for it in mappings {
            it.attributes
                .restore_access(&mut batch, it.span(), it.protection as u64);
        }
        process.run(&mut batch)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_inode_numbers_on_different_file_systems_are_distinguished() {
        let file = tempfile::tempfile().unwrap();
        let (path, inode) = (procfs::path_of(&file), file.metadata().unwrap().ino());
        let maps = |name: &Path| {
            let line = format!("0-1000 rw-s 0 00:00 {inode} {}", name.display());
            maps_file(&Vma::parse(line.as_bytes()).unwrap(), &path)
        };
        assert!(maps(&fs::read_link(&path).unwrap()));
        assert!(!maps("/memfd:a (deleted)".as_ref()) && !maps("/proc/a (deleted)".as_ref()));
    }
}
