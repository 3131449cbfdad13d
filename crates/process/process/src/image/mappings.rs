//! The memory mappings of a process.
//!
//! Code and system data are stored in the checkpoint and restored as anonymous memory, so that the
//! files need not exist any more. Other files are mapped again, because they may be very large.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use libc::{MAP_ANONYMOUS, MAP_FIXED_NOREPLACE, MAP_GROWSDOWN, MAP_PRIVATE, MAP_SHARED};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use super::Vdso;
use super::attributes::{self, Attributes, MAPPINGS_PER_BATCH};
use super::channel::Channel;
use super::open_files::unnamed::is_write_sealed;
use crate::error::{Context as _, Result, unsupported};
use crate::files::{Files, Location, NamedFile, is_unlinked};
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::tracer::{Batch, OVERFLOW, RESERVED, Target, VDSO};

/// The end of the address space that a process uses unless it asks for more.
pub(crate) const ADDRESS_END: u64 = 0x7fff_ffff_f000;
const SHARED_BYTES_MAX: u64 = 4 << 30;
const SHARED_MEMORY_NAMES: [&str; 4] = ["/dev/zero", "/memfd:", "/anon_hugepage", "[anon_shmem:"];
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
    /// An object whose mapped contents are stored in the checkpoint.
    Copy,
    /// Shared memory without a descriptor. Mappings with the same number belong to one object.
    Shared(usize),
    File {
        file: NamedFile,
        is_writable: bool,
    },
    /// The unnamed file with this index, which the process also has open.
    Unnamed {
        index: usize,
        is_write_sealed: bool,
    },
}

/// The pages of a mapping that a checkpoint stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    None,
    /// The private pages that the process has written.
    Modified,
    All,
    /// All pages, in every checkpoint, because they can change without a write by the process.
    Shared,
}

impl Mapping {
    /// Returns the address and the length.
    fn span(&self) -> [u64; 2] {
        [self.range.start, self.range.end - self.range.start]
    }

    pub(crate) fn contents(&self) -> Contents {
        match (&self.backing, self.is_shared) {
            (Backing::Shared(_), _) => Contents::Shared,
            (Backing::Copy, _) => Contents::All,
            (_, true) => Contents::None,
            (_, false) => Contents::Modified,
        }
    }

    pub(crate) fn is_restored_from_file(&self) -> bool {
        matches!(self.backing, Backing::File { .. } | Backing::Unnamed { .. })
    }

    /// Returns whether the mapping is restored as private anonymous memory of a fixed size.
    pub(super) fn is_private_memory(&self) -> bool {
        matches!(self.backing, Backing::Anonymous | Backing::Copy)
            && !self.is_shared
            && self.attributes.allows_lazy_loading()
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
        match &self.backing {
            Backing::File {
                file,
                is_writable: true,
            } if self.protection & libc::PROT_WRITE != 0 => Some(&file.location),
            _ => None,
        }
    }
}

/// Describes the mappings of the paused process, which has the `unnamed` files open.
pub(super) fn capture(process: &Target<'_>, unnamed: &[(usize, File)]) -> Result<Vec<Mapping>> {
    let mut maps = procfs::maps(process.pid)?;
    let is_kernel = |it: &Vma| {
        ["[vvar", "[vsyscall]", "[uprobes]"]
            .iter()
            .any(|name| it.is_named(name))
    };
    if maps
        .iter()
        .any(|it| it.range.start < OVERFLOW.end && OVERFLOW.start < it.range.end)
    {
        let text = format!("has a mapping in {OVERFLOW:#x?}, which Plurix reserves");
        return unsupported(text);
    }
    maps.retain(|it| !RESERVED.contains(&it.range.start) && !is_kernel(it));
    let code = maps
        .iter()
        .filter(|it| it.protection & libc::PROT_EXEC != 0);
    let code: BTreeSet<_> = code.map(|it| it.inode).collect();
    // Other shared mappings cannot change, so a private copy is stored, and only once.
    let can_change = |it: &&Vma| {
        it.is_shared
            && (it.protection & libc::PROT_WRITE != 0
                || process.files.is_mapped_for_writing(it.inode)
                || SHARED_MEMORY_NAMES.iter().any(|name| it.is_named(name)))
    };
    let objects = maps
        .iter()
        .filter(can_change)
        .map(|it| (it.inode, &it.name));
    let objects: BTreeMap<_, _> = objects.zip(0..).collect();
    let describe = |vma: &Vma| {
        let mut backing = backing(process, vma, code.contains(&vma.inode), unnamed)?;
        if let (Backing::Copy, Some(object)) = (&backing, objects.get(&(vma.inode, &vma.name))) {
            backing = Backing::Shared(*object);
        }
        let is_shared = vma.is_shared && !matches!(backing, Backing::Copy);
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
    process: &Target<'_>,
    vma: &Vma,
    is_code: bool,
    unnamed: &[(usize, File)],
) -> Result<Backing> {
    let refuse = || unsupported(format!("maps {}", vma.name.display()));
    if [
        "/SYSV",
        "anon_inode:",
        "socket:",
        "/secretmem (",
        "/dmabuf:",
    ]
    .iter()
    .any(|it| vma.is_named(it))
    {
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
    let other_name = process
        .files
        .other_name(vma.inode)
        .filter(|_| is_unlinked(&vma.name));
    if other_name.is_none() && (!vma.name.is_absolute() || is_unlinked(&vma.name)) {
        let is_mapped = |file: &File| file.metadata().is_ok_and(|it| it.ino() == vma.inode);
        let open = unnamed.iter().find(|(_, file)| is_mapped(file));
        return Ok(
            open.map_or(Backing::Copy, |(index, file)| Backing::Unnamed {
                index: *index,
                is_write_sealed: is_write_sealed(file),
            }),
        );
    }
    let is_writable = vma.is_shared && process.files.is_mapped_for_writing(vma.inode);
    let is_system = is_system_file(vma);
    if !is_writable && (is_code || is_system) {
        return Ok(Backing::Copy);
    }
    let location = other_name
        .cloned()
        .unwrap_or_else(|| process.files.root().locate(&vma.name));
    match fs::metadata(process.files.root().resolve(&location)) {
        Ok(metadata) if metadata.is_file() => {
            let file = NamedFile::new(location);
            Ok(Backing::File { file, is_writable })
        }
        Ok(_) => refuse(),
        Err(_) => Ok(Backing::Copy),
    }
}

/// Fails if the program has shared memory that cannot be stored.
pub(super) fn check_shared(mappings: &[Mapping]) -> Result<()> {
    for it in mappings
        .iter()
        .filter(|it| it.contents() == Contents::Shared)
    {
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

/// Opens the file behind `group`, which is one mapping or all mappings of a [`Backing::Shared`].
fn open(group: &[&Mapping], files: &mut Files, unnamed: &[(usize, File)]) -> Result<Option<File>> {
    Ok(Some(match &group[0].backing {
        Backing::File { file, is_writable } => {
            let flags = if *is_writable {
                libc::O_RDWR
            } else {
                libc::O_RDONLY
            };
            let file = file.open(files.root(), flags)?;
            if *is_writable {
                files.on_mapped_for_writing(file.metadata().context("inspect a file")?.ino());
            }
            file
        }
        Backing::Unnamed {
            index,
            is_write_sealed,
        } => {
            let path = procfs::path_of(&unnamed[unnamed.partition_point(|it| it.0 < *index)].1);
            // A mapping that could become writable would prevent the seal.
            File::options()
                .read(true)
                .write(!is_write_sealed)
                .open(path)
                .context(ACTION)?
        }
        Backing::Shared(_) if group.len() > 1 => {
            let file =
                File::from(memfd_create("plurix-shared", MemfdFlags::CLOEXEC).context(ACTION)?);
            let size = group.iter().map(|it| it.offset + it.span()[1]).max();
            file.set_len(size.unwrap_or(0)).context(ACTION)?;
            file
        }
        Backing::Anonymous | Backing::Stack | Backing::Copy | Backing::Shared(_) => {
            return Ok(None);
        }
    }))
}

/// Returns the calls that unmap everything in a new process, and move its `vdso` to [`VDSO`].
pub(crate) fn clear_address_space(pid: Pid, vdso: &mut Vdso) -> Result<Batch> {
    const ACTION: &str = "clear an address space";
    let mut batch = Batch::default();
    // The vDSO finds its data at a fixed distance, so both are moved together.
    let mut kernel = procfs::maps(pid)?;
    kernel.retain(|it| it.is_named("[vvar") || it.is_named("[vdso]"));
    for vma in &kernel {
        let (start, length) = (vma.range.start, vma.range.end - vma.range.start);
        let target = VDSO + (start - kernel[0].range.start);
        let flags = (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64;
        batch.call(
            ACTION,
            libc::SYS_mremap,
            &[start, length, length, flags, target],
        );
        if vma.is_named("[vdso]") {
            vdso.range = target..target + length;
        }
    }
    batch.call(ACTION, libc::SYS_munmap, &[0, RESERVED.start]);
    batch.call(
        ACTION,
        libc::SYS_munmap,
        &[RESERVED.end, ADDRESS_END - RESERVED.end],
    );
    Ok(batch)
}

/// Replaces all mappings of a new process. Returns the kernel's `vdso` at its new place.
pub(super) fn replace(
    process: &mut Target<'_>,
    mappings: &[Mapping],
    (channel, unnamed): (&Channel, &[(usize, File)]),
    mut vdso: Vdso,
) -> Result<Vdso> {
    let mut batch = clear_address_space(process.pid, &mut vdso)?;
    attributes::restore_registrations(process, &mut batch);
    let object = |it: &&Mapping| match it.backing {
        Backing::Shared(object) => Some(object),
        _ => None,
    };
    let mut sorted = Vec::from_iter(mappings);
    sorted.sort_by_key(object);
    let groups = sorted.chunk_by(|one, next| object(one).is_some() && object(one) == object(next));
    for groups in Vec::from_iter(groups).chunks(MAPPINGS_PER_BATCH) {
        for group in groups {
            let file = open(group, process.files, unnamed)?;
            let file = file
                .map(|it| channel.pass(process, &mut batch, it.as_fd()))
                .transpose()?;
            group.iter().for_each(|it| map(&mut batch, it, file));
            if let Some(file) = file {
                batch.call(ACTION, libc::SYS_close, &[file]);
            }
        }
        process.run(&mut std::mem::take(&mut batch))?;
    }
    process.program.kernel_code = vdso.range.clone();
    Ok(vdso)
}

/// Adds the calls that create a mapping of the descriptor `file`, or of anonymous memory.
fn map(batch: &mut Batch, mapping: &Mapping, file: Option<u64>) {
    let sharing = if mapping.is_shared {
        MAP_SHARED
    } else {
        MAP_PRIVATE
    };
    let (source, file, offset) = file.map_or((MAP_ANONYMOUS, !0, 0), |it| (0, it, mapping.offset));
    let (growth, protection) = match mapping.backing {
        Backing::Stack => (MAP_GROWSDOWN, mapping.protection),
        // The companion can override only the protection of private memory.
        Backing::Shared(_) => (0, libc::PROT_READ | libc::PROT_WRITE),
        _ => (0, mapping.protection),
    };
    let flags = sharing | source | growth | mapping.attributes.flags | MAP_FIXED_NOREPLACE;
    let [start, length] = mapping.span();
    batch.call(
        ACTION,
        libc::SYS_mmap,
        &[start, length, protection as u64, flags as u64, file, offset],
    );
    mapping.attributes.restore_placement(batch, mapping.span());
}

/// Restricts the access to mappings after their pages have been written.
pub(super) fn protect(process: &mut Target<'_>, mappings: &[Mapping]) -> Result<()> {
    for mappings in mappings.chunks(MAPPINGS_PER_BATCH) {
        let mut batch = Batch::default();
        for it in mappings {
            let ([start, length], protection) = (it.span(), it.protection as u64);
            if it.contents() == Contents::Shared {
                batch.call(ACTION, libc::SYS_mprotect, &[start, length, protection]);
            }
            it.attributes
                .restore_access(&mut batch, it.span(), protection);
        }
        process.run(&mut batch)?;
    }
    Ok(())
}
