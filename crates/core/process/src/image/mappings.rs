//! The memory mappings of a process.
//!
//! Code and system data are stored in the checkpoint and restored as anonymous memory, so that the
//! files need not exist any more. Other files are mapped again, because they may be very large.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use libc::{
    MAP_ANONYMOUS, MAP_FIXED_NOREPLACE, MAP_GROWSDOWN, MAP_NORESERVE, MAP_PRIVATE, MAP_SHARED,
};
use serde::{Deserialize, Serialize};

use super::Vdso;
use crate::error::{Context as _, Error, Result};
use crate::files::{Files, Location, NamedFile, is_unlinked};
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::tracer::{Batch, Process, RESERVED, Tracee, VDSO};

/// The end of the address space that a process uses unless it asks for more.
pub(crate) const ADDRESS_END: u64 = 0x7fff_ffff_f000;
const SHARED_BYTES_MAX: u64 = 4 << 30;
/// Read-only files in these directories, such as locale data, are stored like code.
const SYSTEM_DIRECTORIES: [&str; 4] = ["/usr", "/lib", "/lib64", "/etc"];

/// Returns whether a mapped file belongs to the system, and is therefore not expected to change.
pub(crate) fn is_system_file(vma: &Vma) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|it| vma.name.starts_with(it))
}

/// One memory mapping.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Mapping {
    pub(crate) range: Range<u64>,
    protection: i32,
    is_shared: bool,
    /// Offset in the file.
    offset: u64,
    backing: Backing,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Backing {
    Anonymous,
    /// The stack of the main thread, which grows on demand.
    Stack,
    /// An object whose mapped contents are stored in the checkpoint.
    Copy,
    File {
        file: NamedFile,
        is_writable: bool,
    },
    /// The unnamed file with this index, which the process also has open.
    Unnamed(usize),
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
    pub(crate) fn contents(&self) -> Contents {
        match (&self.backing, self.is_shared) {
            (Backing::Copy, true) => Contents::Shared,
            (Backing::Copy, false) => Contents::All,
            (_, true) => Contents::None,
            (_, false) => Contents::Modified,
        }
    }

    pub(crate) fn is_restored_from_file(&self) -> bool {
        matches!(self.backing, Backing::File { .. } | Backing::Unnamed(_))
    }

    /// Returns whether the mapping is restored as private anonymous memory of a fixed size.
    pub(super) fn is_private_memory(&self) -> bool {
        matches!(self.backing, Backing::Anonymous | Backing::Copy) && !self.is_shared
    }

    pub(super) fn maps_unnamed(&self, index: usize) -> bool {
        matches!(self.backing, Backing::Unnamed(it) if it == index)
    }

    pub(super) fn named_file(&self) -> Option<&Location> {
        match &self.backing {
            Backing::File { file, .. } => Some(&file.location),
            _ => None,
        }
    }

    pub(super) fn input_file(&self) -> Option<&NamedFile> {
        match &self.backing {
            Backing::File {
                file,
                is_writable: false,
            } => Some(file),
            _ => None,
        }
    }

    /// Returns the named file that stores to this mapping can change.
    pub(super) fn writable_file(&self) -> Option<&Location> {
        match &self.backing {
            Backing::File {
                file,
                is_writable: true,
            } => Some(&file.location),
            _ => None,
        }
    }
}

impl Process {
    /// Describes the mappings of the paused process, which has the `unnamed` files open.
    pub(crate) fn mappings(&self, unnamed: &[(usize, File)]) -> Result<Vec<Mapping>> {
        let mut maps = procfs::maps(self.pid)?;
        let is_kernel = |it: &Vma| {
            ["[vvar", "[vsyscall]", "[uprobes]"]
                .iter()
                .any(|name| it.is_named(name))
        };
        maps.retain(|it| !RESERVED.contains(&it.range.start) && !is_kernel(it));
        let code = maps
            .iter()
            .filter(|it| it.protection & libc::PROT_EXEC != 0);
        let code: BTreeSet<_> = code.map(|it| it.inode).collect();
        let describe = |vma: &Vma| {
            let backing = self.backing(vma, code.contains(&vma.inode), unnamed)?;
            // A read-only copy need not be shared, and is then stored only once.
            let is_copy = matches!(backing, Backing::Copy);
            let is_shared = vma.is_shared && !(is_copy && vma.protection == libc::PROT_READ);
            let mut others = maps
                .iter()
                .filter(|it| it.inode == vma.inode && it.range != vma.range);
            if is_copy && is_shared && others.any(|it| it.offset == vma.offset) {
                return Err(Error::Unsupported("maps shared memory twice".to_owned()));
            }
            // Reading such a mapping allocates all of its pages.
            if is_copy && is_shared && vma.range.end - vma.range.start > SHARED_BYTES_MAX {
                let text = "maps more than 4 GiB of shared memory without a file descriptor";
                return Err(Error::Unsupported(text.to_owned()));
            }
            Ok(Mapping {
                range: vma.range.clone(),
                protection: vma.protection,
                is_shared,
                offset: vma.offset,
                backing,
            })
        };
        maps.iter().map(describe).collect()
    }

    fn backing(&self, vma: &Vma, is_code: bool, unnamed: &[(usize, File)]) -> Result<Backing> {
        let unsupported = || Err(Error::Unsupported(format!("maps {}", vma.name.display())));
        if vma.is_named("/SYSV") || vma.is_named("anon_inode:") {
            return unsupported();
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
        let other_name = self
            .files
            .other_name(vma.inode)
            .filter(|_| is_unlinked(&vma.name));
        if other_name.is_none() && (!vma.name.is_absolute() || is_unlinked(&vma.name)) {
            let is_mapped = |file: &File| file.metadata().is_ok_and(|it| it.ino() == vma.inode);
            let open = unnamed.iter().find(|(_, file)| is_mapped(file));
            return Ok(open.map_or(Backing::Copy, |(index, _)| Backing::Unnamed(*index)));
        }
        let is_writable = vma.is_shared && self.files.is_mapped_for_writing(vma.inode);
        let is_system = is_system_file(vma);
        if !is_writable && (is_code || is_system) {
            return Ok(Backing::Copy);
        }
        let location = other_name
            .cloned()
            .unwrap_or_else(|| self.files.root().locate(&vma.name));
        match fs::metadata(self.files.root().resolve(&location)) {
            Ok(metadata) if metadata.is_file() => {
                let file = NamedFile::new(location, &metadata);
                Ok(Backing::File { file, is_writable })
            }
            Ok(_) => unsupported(),
            Err(_) => Ok(Backing::Copy),
        }
    }
}

/// Opens the file of each mapping that has one.
pub(super) fn open(
    mappings: &[Mapping],
    files: &mut Files,
    unnamed: &[(usize, File)],
) -> Result<Vec<File>> {
    let mut opened = Vec::new();
    for mapping in mappings {
        match &mapping.backing {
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
                opened.push(file);
            }
            Backing::Unnamed(index) => {
                for (_, file) in unnamed.iter().filter(|it| it.0 == *index) {
                    opened.push(file.try_clone().context("duplicate a descriptor")?);
                }
            }
            Backing::Anonymous | Backing::Stack | Backing::Copy => {}
        }
    }
    Ok(opened)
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

/// Replaces all mappings of a new process. The files from [`open`] have consecutive descriptors
/// from `first_file` on. Returns the kernel's `vdso` at its new place.
pub(super) fn replace(
    process: &mut Process,
    mappings: &[Mapping],
    first_file: i32,
    mut vdso: Vdso,
) -> Result<Vdso> {
    const ACTION: &str = "restore the program's memory mappings";
    let mut batch = clear_address_space(process.pid, &mut vdso)?;
    let mut files = first_file as u64..;
    for mapping in mappings {
        let (flags, file, offset) = match mapping.backing {
            Backing::Anonymous | Backing::Copy => (MAP_ANONYMOUS, None, 0),
            Backing::Stack => (MAP_ANONYMOUS | MAP_GROWSDOWN, None, 0),
            Backing::File { .. } | Backing::Unnamed(_) => (0, files.next(), mapping.offset),
        };
        let sharing = if mapping.is_shared {
            MAP_SHARED
        } else {
            MAP_PRIVATE
        };
        let flags = (flags | sharing | MAP_FIXED_NOREPLACE | MAP_NORESERVE) as u64;
        let (start, length) = (mapping.range.start, mapping.range.end - mapping.range.start);
        let protection = mapping.protection as u64;
        batch.call(
            ACTION,
            libc::SYS_mmap,
            &[start, length, protection, flags, file.unwrap_or(!0), offset],
        );
    }
    process.events.run(Tracee::main(process.pid), &mut batch)?;
    process.kernel_code = vdso.range.clone();
    Ok(vdso)
}

/// What the kernel records about the address space: the bounds of the heap, the arguments and so
/// on.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Layout {
    /// The first fields of `struct prctl_mm_map`.
    addresses: [u64; 11],
    auxv: Vec<u8>,
}

impl Layout {
    pub(super) fn capture(process: &mut Process) -> Result<Self> {
        let mut batch = Batch::default();
        let call = batch.try_call(libc::SYS_brk, &[0]);
        process.events.run(Tracee::main(process.pid), &mut batch)?;
        let stat = procfs::read_text(process.pid, "stat")?;
        let fields: Vec<_> = stat
            .rsplit(')')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        // The numbers are those of proc_pid_stat(5), in which the third field follows the name.
        let field = |number: usize| fields.get(number - 3).and_then(|it| it.parse().ok());
        let mut addresses =
            [26, 27, 45, 46, 47, 47, 28, 48, 49, 50, 51].map(|it| field(it).unwrap_or(0));
        addresses[5] = batch.result(call).context("read the program break")?;
        let auxv = procfs::read(process.pid, "auxv")?;
        Ok(Self { addresses, auxv })
    }

    pub(super) fn restore(&self, batch: &mut Batch) {
        // The last word has the size of the vector, and -1 to leave `/proc/self/exe` unchanged.
        let rest = [batch.put(&self.auxv[..]), self.auxv.len() as u64 | !0 << 32];
        let map = [&self.addresses[..], &rest].concat();
        let (option, size) = (libc::PR_SET_MM_MAP as u64, size_of_val(&map[..]) as u64);
        let arguments = [libc::PR_SET_MM as u64, option, batch.put(&map[..]), size];
        batch.call("restore the program break", libc::SYS_prctl, &arguments);
    }
}
