//! Decides where a restore gets the contents of each mapping from.
//!
//! The result is a `Backing`:
//!
//! - `Anonymous` and `Stack`: memory without a file.
//! - `File`: a file that the restore opens by its name and maps again.
//! - `Code`: a file whose contents the checkpoint stores, and that is restored as a memfd
//!   unless the host has an identical file.
//! - `Unnamed`: a deleted file or a memfd that the job also has open.
//! - `Segment`: System V shared memory.
//! - `Copy`: the checkpoint stores all pages that the mapping shows, without their file.
//!
//! An `ObjectId` identifies what is mapped by its device and inode, and optionally by its name.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{Backing, SHARED_MEMORY_NAMES, is_system_file};
use crate::container::Found;
use crate::error::{Result, device_remedy, unsupported};
use crate::files::{Location, NamedFile, is_unlinked};
use crate::image::open_files::unnamed::is_write_sealed;
use crate::image::system_v;
use crate::memory::ObjectId;
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::sys::ipc::Class;
use crate::tracer::Target;

/// The prefixes of mappings that cannot be restored.
const REFUSED_NAMES: [&str; 5] = [
    "/SYSV",
    "anon_inode:",
    "socket:",
    "/secretmem (",
    "/dmabuf:",
];

/// Decides where a restore gets the contents of the mapping `vma` from, or refuses the checkpoint.
/// `executable_files` are those that have an executable mapping, and `unnamed` lists the job's open
/// deleted files and memfds.
pub(super) fn find_backing(
    process: &mut Target<'_>,
    vma: &Vma,
    executable_files: &BTreeSet<ObjectId>,
    unnamed: &[(usize, File)],
) -> Result<Backing> {
    // The inode number of a System V segment is its id. The next check refuses the segments of
    // other processes, because `REFUSED_NAMES` includes "/SYSV".
    if vma.is_named("/SYSV") && system_v::ownership::is_owned(Class::Segment, vma.inode as i32) {
        return Ok(segment_backing(process.pid, vma));
    }
    if REFUSED_NAMES.iter().any(|name| vma.is_named(name)) {
        return refuse(vma);
    }

    if needs_file_contents(vma, executable_files) {
        file_backing(process, vma, executable_files, unnamed)
    } else if vma.is_named("[stack]") {
        Ok(Backing::Stack)
    } else if vma.is_named("[vdso]") {
        // The program has cached addresses in this vDSO, and another kernel has a different one.
        Ok(Backing::Copy)
    } else {
        Ok(Backing::Anonymous)
    }
}

/// Returns whether `vma` maps a file whose contents matter, so that anonymous memory cannot replace
/// it.
fn needs_file_contents(vma: &Vma, executable_files: &BTreeSet<ObjectId>) -> bool {
    if vma.inode == 0 {
        return false;
    }
    if vma.is_shared {
        return true;
    }
    // Libraries reserve the gaps between their segments with inaccessible mappings of their file.
    let is_gap = executable_files.contains(&ObjectId::without_name(vma))
        && vma.protection == libc::PROT_NONE;
    !is_gap && !vma.is_named("/dev/zero")
}

/// Describes the System V segment that process `pid` has attached as `vma`.
fn segment_backing(pid: Pid, vma: &Vma) -> Backing {
    // The mode of this link shows how the segment was attached, whatever `mprotect` did later.
    let Range { start, end } = vma.range;
    let link = format!("/proc/{pid}/map_files/{start:x}-{end:x}");
    let is_read_only = fs::symlink_metadata(link).is_ok_and(|it| it.permissions().readonly());
    Backing::Segment {
        // The kernel shows the segment's id as the inode number, which other shared memory may have
        // too. The name (`/SYSV` followed by the key) distinguishes the segment.
        object: ObjectId::with_name(vma),
        id: vma.inode as i32,
        flags: if is_read_only { libc::SHM_RDONLY } else { 0 },
    }
}

/// Decides where a restore gets the contents of `vma`, which maps a file.
///
/// Code and read-only system files are stored in the checkpoint, because another host may lack
/// them. Other files are mapped again by name. If the file cannot be opened, the mapped pages are
/// copied.
fn file_backing(
    process: &mut Target<'_>,
    vma: &Vma,
    executable_files: &BTreeSet<ObjectId>,
    unnamed: &[(usize, File)],
) -> Result<Backing> {
    // A file that the program can write through this mapping, if only after an `mprotect`, must be
    // mapped again itself. It is therefore never stored as code.
    let is_writable = vma.is_shared && process.files.is_mapped_for_writing(vma.inode);
    let id = ObjectId::with_name(vma);
    // `process.code` has the code files that the checkpointer already holds open. Their names no
    // longer matter.
    if !is_writable && process.code.contains(&id) {
        return Ok(Backing::Code(id));
    }

    let hard_link = surviving_hard_link(process, vma);
    let is_name_usable = vma.name.is_absolute() && !is_unlinked(&vma.name);
    if !is_name_usable && hard_link.is_none() {
        // No path leads to the file, so use a descriptor of the job, or else copy the pages.
        return Ok(unnamed_backing(vma, unnamed));
    }

    // The name is that in the mount namespace in which the file was opened.
    let path = match find_in_containers(process, vma) {
        Some(found) if found.on_host.is_none() && vma.is_shared && found.kind == "tmpfs" => {
            return Ok(unnamed_backing(vma, unnamed));
        }
        // The undo log could not back up such a file.
        Some(found) if found.on_host.is_none() && is_writable => return refuse(vma),
        Some(found) => found.preferred_path(),
        None => vma.name.clone(),
    };

    let is_code = executable_files.contains(&ObjectId::without_name(vma));
    if !is_writable && (is_code || is_system_file(vma)) {
        // This keeps the file open in `process.code`, from where the checkpoint reads it. It fails
        // if the name no longer leads to the mapped inode, or if too many files are open.
        if process.code.try_open(&id, &path) {
            return Ok(Backing::Code(id));
        }
        return Ok(Backing::Copy);
    }

    let location = hard_link.unwrap_or_else(|| process.files.root().locate(&path));
    named_backing(process, vma, location, is_writable)
}

/// Finds the named file of `vma` if the job has containers with mounts of their own.
fn find_in_containers(process: &Target<'_>, vma: &Vma) -> Option<Found> {
    let views = &process.containers.views;
    if views.all.is_empty() {
        return None;
    }
    // For an overlay, some kernels show the inode number that the file has in its layer.
    views
        .find(process.pid, &vma.name, |file| file.ino() == vma.inode)
        .or_else(|| views.in_view(views.of(process.pid)?, &vma.name))
}

/// Returns another hard link to the file of `vma`, if the mapped name has been deleted.
fn surviving_hard_link(process: &Target<'_>, vma: &Vma) -> Option<Location> {
    let root = process.files.root();
    let link = process.files.other_name(vma.inode)?;
    (is_unlinked(&vma.name) && maps_file(vma, &root.resolve(&link))).then_some(link)
}

/// Lets a restore map the file of `vma` again from `location`, or copies its pages if it is gone.
fn named_backing(
    process: &Target<'_>,
    vma: &Vma,
    location: Location,
    is_writable: bool,
) -> Result<Backing> {
    let root = process.files.root();
    match fs::metadata(root.resolve(&location)) {
        Ok(metadata) if metadata.is_file() => {
            let file = NamedFile::new(location);
            Ok(Backing::File { file, is_writable })
        }
        // This is a device or a similar object, whose state cannot be saved.
        Ok(_) => refuse(vma),
        Err(_) => Ok(Backing::Copy),
    }
}

/// Finds the file of `vma`, which has no name, among the job's open `unnamed` files (deleted files
/// and memfds). If it is not there, it cannot be opened, so the mapped pages are copied.
fn unnamed_backing(vma: &Vma, unnamed: &[(usize, File)]) -> Backing {
    for (index, file) in unnamed {
        if maps_file(vma, &procfs::path_of(file)) {
            return Backing::Unnamed {
                index: *index,
                is_write_sealed: is_write_sealed(file),
            };
        }
    }
    Backing::Copy
}

/// Refuses the checkpoint because `vma` maps a device or a similar object.
fn refuse(vma: &Vma) -> Result<Backing> {
    let name = &vma.name;
    unsupported(format!("maps {}{}", name.display(), device_remedy(name)))
}

/// Returns whether `vma`, whose name has been deleted, maps the file at `path`. Equal inode numbers
/// do not prove that, because each tmpfs counts from 1, so the file systems must match too.
fn maps_file(vma: &Vma, path: &Path) -> bool {
    let Ok(file) = path.metadata() else {
        return false;
    };
    if file.ino() != vma.inode {
        return false;
    }
    if file.dev() == vma.device {
        return true;
    }

    // The devices differ. For memfds and anonymous shared memory, that is conclusive.
    if SHARED_MEMORY_NAMES.iter().any(|name| vma.is_named(name)) {
        return false;
    }

    // For Btrfs and overlays, however, `/proc` shows another device than `stat` does.
    if device_of_surviving_ancestor(&vma.name) == Some(file.dev()) {
        return true;
    }
    // `path` may be a link in `/proc/PID/fd` that shows the same deleted name.
    fs::read_link(path).is_ok_and(|target| target == vma.name)
}

/// Returns the device of the nearest directory above `deleted` that still exists.
fn device_of_surviving_ancestor(deleted: &Path) -> Option<u64> {
    let mut directories = deleted.ancestors().skip(1);
    directories.find_map(|it| Some(it.metadata().ok()?.dev()))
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
