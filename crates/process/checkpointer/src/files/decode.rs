//! Decodes system calls into the file operations of the undo log.
//!
//! The *undo log* records how to revert a change to a file before the program makes it. A call is
//! first decoded to a `Request`, whose paths are then resolved to give an `Operation`.

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use libc::*;
use plurix_undo::{Creation, Entry, Operation, Stat};
use rustix::fs::{Access, OFlags};

use super::resolve::{DirectoryCache, FinalLink, Resolved, Resolver};
use crate::error::{Context as _, Result};
use crate::sys::{self, ptrace::Syscall};
use crate::tracer::Tracee;
use crate::{arch, procfs};

/// The path address with which a [`PathArgument`] names its descriptor itself.
const NO_PATH: u64 = 0;
/// The position of the path in the address of a Unix socket, after the two-byte family.
pub(super) const SUN_PATH_OFFSET: u64 = 2;

/// The arguments of a system call that name a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PathArgument {
    pub(crate) directory: c_int,
    /// The address of the path, or [`NO_PATH`] if the call applies to `directory` itself.
    pub(crate) address: u64,
    final_link: FinalLink,
    /// Set for `RESOLVE_IN_ROOT`.
    is_confined: bool,
}

impl PathArgument {
    fn at(directory: u64, address: u64) -> Self {
        Self {
            directory: directory as c_int,
            address,
            final_link: FinalLink::Follow,
            is_confined: false,
        }
    }

    /// Makes the argument name a symbolic link itself, instead of the link's target.
    fn no_follow(self) -> Self {
        Self {
            final_link: FinalLink::NoFollow,
            ..self
        }
    }

    fn resolver(self, tracee: Tracee, cache: Option<&mut DirectoryCache>) -> Resolver<'_> {
        let mut resolver = Resolver::new(tracee.tid, self.directory, cache);
        resolver.is_confined = self.is_confined;
        resolver
    }
}

/// A path argument that the calling thread has copied, which saves reading its memory.
pub(crate) struct CopiedPath {
    pub(crate) address: u64,
    pub(crate) path: PathBuf,
}

/// Resolves the path arguments of one call.
struct Paths<'a> {
    tracee: Tracee,
    cache: Option<&'a mut DirectoryCache>,
    copies: &'a [CopiedPath],
}

impl<'a> Paths<'a> {
    fn read(&self, address: u64) -> io::Result<Cow<'a, Path>> {
        Ok(match self.copies.iter().find(|it| it.address == address) {
            Some(copy) => Cow::Borrowed(&copy.path),
            None => Cow::Owned(self.tracee.read_path(address)?),
        })
    }

    /// Returns the directory entry that `argument` names, which need not exist.
    fn entry(&mut self, argument: PathArgument) -> io::Result<Entry> {
        let path = self.read(argument.address)?;
        let mut resolver = argument.resolver(self.tracee, self.cache.as_deref_mut());
        resolver.entry(&path)
    }

    /// Returns the file that the path `argument` names, or its directory entry if there is no such
    /// file.
    fn resolve(&mut self, argument: PathArgument) -> io::Result<Resolved> {
        let path = match argument.address {
            NO_PATH => None,
            address => Some(self.read(address)?),
        };
        let mut resolver = argument.resolver(self.tracee, self.cache.as_deref_mut());
        match path {
            None => resolver.open_call_directory().map(Resolved::Existing),
            Some(path) => resolver.resolve(&path, argument.final_link),
        }
    }

    fn file(&mut self, argument: PathArgument) -> io::Result<File> {
        match self.resolve(argument)? {
            Resolved::Existing(file) => Ok(file),
            Resolved::Absent(_) => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

/// An [`Operation`] other than a write or a mapping, before its paths are resolved.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Open(PathArgument, c_int),
    /// `truncate`, with a path and a size.
    Truncate(PathArgument, u64),
    /// `ftruncate`, with a descriptor and a size.
    Resize(c_int, u64),
    Allocate(c_int, Range<u64>, c_int),
    SetAttributes(PathArgument),
    Create(PathArgument, Creation),
    Link(PathArgument, PathArgument),
    Unlink(PathArgument),
    RemoveDirectory(PathArgument),
    Rename(PathArgument, PathArgument, c_uint),
}

impl Request {
    /// Classifies a system call of the stopped `tracee` by the change that it would make to a file
    /// or directory, so that the undo log can record the change first. Writes and mappings are
    /// decoded elsewhere.
    ///
    /// Returns `None` for a call that changes no file. Paths stay addresses in the tracee's memory
    /// until `resolve` looks them up, so this needs no file I/O.
    pub(crate) fn decode(tracee: Tracee, call: &Syscall) -> Option<Self> {
        // Convert legacy calls such as `open` to their `*at` forms, so that one arm handles both.
        let call = arch::to_portable(call);
        let at = PathArgument::at;
        let at_cwd = |address| at(AT_FDCWD as u64, address);
        let has = |flags: u64, flag: c_int| flags as c_int & flag != 0;
        Some(match (call.number, call.arguments) {
            (SYS_openat, [directory, path, flags, ..]) => {
                Self::open(at(directory, path), flags as c_int)?
            }
            (SYS_openat2, [directory, path, how, ..]) => {
                let [flags, _mode, resolve_flags] = tracee.read::<[u64; 3]>(how).ok()?;
                let mut path = at(directory, path);
                path.is_confined = resolve_flags & RESOLVE_IN_ROOT != 0;
                Self::open(path, flags as c_int)?
            }

            // With a negative size or offset these calls fail, so there is nothing to record.
            (SYS_truncate, [path, size, ..]) if size as i64 >= 0 => {
                Self::Truncate(at_cwd(path), size)
            }
            (SYS_ftruncate, [file, size, ..]) if size as i64 >= 0 => {
                Self::Resize(file as c_int, size)
            }
            (SYS_fallocate, [file, mode, start, length, ..])
                if start as i64 >= 0 && length as i64 >= 0 =>
            {
                Self::Allocate(file as c_int, start..start + length, mode as c_int)
            }

            (SYS_setxattr | SYS_removexattr, [path, ..]) => Self::SetAttributes(at_cwd(path)),
            (SYS_lsetxattr | SYS_lremovexattr, [path, ..]) => {
                Self::SetAttributes(at_cwd(path).no_follow())
            }
            (SYS_fchmod | SYS_fchown | SYS_fsetxattr | SYS_fremovexattr, [file, ..]) => {
                Self::SetAttributes(at(file, NO_PATH))
            }
            (SYS_fchmodat, [directory, path, ..]) => Self::SetAttributes(at(directory, path)),
            (SYS_utimensat, [directory, path, _, flags, ..])
            | (SYS_fchownat, [directory, path, _, _, flags, _]) => {
                if has(flags, AT_SYMLINK_NOFOLLOW) {
                    Self::SetAttributes(at(directory, path).no_follow())
                } else {
                    Self::SetAttributes(at(directory, path))
                }
            }

            (SYS_mkdirat, [directory, path, ..]) => {
                Self::Create(at(directory, path), Creation::Directory)
            }
            (SYS_mknodat, [directory, path, ..]) | (SYS_symlinkat, [_, directory, path, ..]) => {
                Self::Create(at(directory, path), Creation::Other)
            }
            (SYS_bind, [_, address, ..]) if names_socket_file(tracee, address) => {
                Self::Create(at_cwd(address + SUN_PATH_OFFSET), Creation::Other)
            }
            (SYS_linkat, [old_directory, old, new_directory, new, flags, _]) => {
                let mut old = at(old_directory, old);
                if !has(flags, AT_SYMLINK_FOLLOW) {
                    old = old.no_follow();
                }
                Self::Link(old, at(new_directory, new))
            }
            (SYS_unlinkat, [directory, path, flags, ..]) => match flags as c_int {
                0 => Self::Unlink(at(directory, path)),
                AT_REMOVEDIR => Self::RemoveDirectory(at(directory, path)),
                _ => return None,
            },
            (SYS_renameat2, [old_directory, old, new_directory, new, flags, _]) => Self::Rename(
                at(old_directory, old),
                at(new_directory, new),
                flags as c_uint,
            ),
            _ => return None,
        })
    }

    /// Classifies an `open` call with `flags`. Returns `None` if it neither creates nor truncates.
    fn open(path: PathArgument, flags: c_int) -> Option<Self> {
        // With `O_PATH`, the kernel ignores both of the other flags.
        let may_change_file = flags & (O_CREAT | O_TRUNC) != 0 && flags & O_PATH == 0;
        let is_exclusive_creation = flags & O_CREAT != 0 && flags & O_EXCL != 0;
        if !may_change_file {
            None
        } else if is_exclusive_creation {
            // The call fails if the name exists, so it can only create a file.
            Some(Self::Create(path, Creation::Open(flags)))
        } else if flags & O_NOFOLLOW != 0 {
            Some(Self::Open(path.no_follow(), flags))
        } else {
            // Whether the call creates or truncates depends on what `look_up` finds at the path.
            Some(Self::Open(path, flags))
        }
    }

    /// Returns the request that an `open` call amounts to if its name does not exist. Recording
    /// that for an existing name has the outcome [`Retry`](plurix_undo::Outcome::Retry).
    pub(crate) fn as_creation(&self) -> Option<Self> {
        match *self {
            Self::Open(path, flags) if flags & O_CREAT != 0 => {
                Some(Self::Create(path, Creation::Open(flags)))
            }
            _ => None,
        }
    }

    /// Returns the path that the call creates, truncates or deletes.
    pub(crate) fn destination(&self) -> Option<PathArgument> {
        match self {
            Self::Open(path, _)
            | Self::Truncate(path, _)
            | Self::Create(path, _)
            | Self::Unlink(path) => Some(*path),
            _ => None,
        }
    }

    /// Returns whether this is an `open` call that is known, without any I/O, to neither create nor
    /// truncate a file, such as a shell's `>>log` or `>/dev/null`. After `false`, only
    /// [`resolve`](Self::resolve) can tell.
    pub(crate) fn is_known_to_change_nothing(&self, tracee: Tracee) -> bool {
        let Self::Open(argument, flags) = *self else {
            return false;
        };
        let resolver = argument.resolver(tracee, None);
        let path = tracee.read_path(argument.address);
        let Ok(file) = path.and_then(|path| resolver.open_if_cached(&path)) else {
            return false;
        };
        // The kernel truncates only regular files.
        flags & O_TRUNC == 0 || Stat::identify(&file).is_ok_and(|it| !it.is_file())
    }

    /// Looks up the files that this request names, and returns the operation for the undo log.
    /// Returns `None` if the call changes no file, or is bound to fail.
    ///
    /// Paths are read from the memory of `tracee`, unless `copies` already has them.
    pub(crate) fn resolve(
        &self,
        tracee: Tracee,
        cache: Option<&mut DirectoryCache>,
        copies: &[CopiedPath],
    ) -> Result<Option<Operation>> {
        match self.look_up(Paths {
            tracee,
            cache,
            copies,
        }) {
            // This process lacks resources, so the program's own lookup may still succeed.
            Err(error) if matches!(error.raw_os_error(), Some(EMFILE | ENFILE | ENOMEM)) => {
                Err(error).context("look up a file of the program")
            }
            // The program's call will fail in the same way, and change nothing.
            Err(_) => Ok(None),
            Ok(operation) => Ok(operation),
        }
    }

    /// Resolves the paths and descriptors of this decoded system call to open files and directory
    /// entries, and returns the operation that the undo log must record before the call runs.
    ///
    /// Returns `None` if the call would change nothing, such as `O_CREAT` for an existing file. A
    /// failed lookup returns the error that the program's own call would get.
    fn look_up(&self, mut paths: Paths<'_>) -> io::Result<Option<Operation>> {
        let tracee = paths.tracee;
        let writable_regular_file = |descriptor| {
            let (file, stat) = open_if_writable(tracee, descriptor)?;
            stat.is_file().then_some(file)
        };
        Ok(match *self {
            Self::Open(path, flags) => effect_of_open(paths.resolve(path)?, flags)?,
            Self::Truncate(path, size) => effect_of_truncation(paths.file(path)?, size)?,
            Self::Resize(descriptor, size) => {
                writable_regular_file(descriptor).map(|file| Operation::Resize(file, size))
            }
            Self::Allocate(descriptor, ref range, mode) => writable_regular_file(descriptor)
                .map(|file| Operation::Allocate(file, range.clone(), mode)),
            Self::SetAttributes(path) => Some(Operation::SetAttributes(paths.file(path)?)),
            Self::Create(path, creation) => Some(Operation::Create(paths.entry(path)?, creation)),
            Self::Link(from, to) => Some(Operation::Link(paths.file(from)?, paths.entry(to)?)),
            Self::Unlink(path) => Some(Operation::Unlink(paths.entry(path)?)),
            Self::RemoveDirectory(path) => Some(Operation::RemoveDirectory(paths.entry(path)?)),
            Self::Rename(from, to, flags) => Some(Operation::Rename(
                paths.entry(from)?,
                paths.entry(to)?,
                flags,
            )),
        })
    }
}

/// Returns whether the socket address at `address` in `tracee` is a Unix path, for which `bind`
/// creates a file. A path that starts with NUL is abstract, and has no file.
fn names_socket_file(tracee: Tracee, address: u64) -> bool {
    let Ok([family @ .., first_path_byte]) = tracee.read::<[u8; 3]>(address) else {
        return false;
    };
    c_int::from(u16::from_ne_bytes(family)) == AF_UNIX && first_path_byte != 0
}

/// Returns the operation to record in the undo log for an `open` of `target` with `flags`, or
/// `None` if the call neither creates nor truncates a file.
fn effect_of_open(target: Resolved, flags: c_int) -> io::Result<Option<Operation>> {
    match target {
        Resolved::Absent(entry) if flags & O_CREAT != 0 => {
            Ok(Some(Operation::Create(entry, Creation::Open(flags))))
        }
        Resolved::Existing(file) if flags & O_TRUNC != 0 => effect_of_truncation(file, 0),
        _ => Ok(None),
    }
}

/// Returns the operation to record in the undo log for truncating `file` to `size`. Returns `None`
/// if the truncation has no effect, because the program may not write the file or it is not
/// regular.
fn effect_of_truncation(file: File, size: u64) -> io::Result<Option<Operation>> {
    let is_permitted = match rustix::fs::access(procfs::path_of(&file), Access::WRITE_OK) {
        // `access` checks our rights, but the program may be root in a user namespace, and can then
        // write the user's read-only files. So assume that it may write those.
        Err(rustix::io::Errno::ACCESS) => {
            file.metadata()?.uid() == rustix::process::geteuid().as_raw()
        }
        result => result.is_ok(),
    };
    let has_effect = is_permitted && Stat::identify(&file)?.is_file();
    Ok(has_effect.then_some(Operation::Resize(file, size)))
}

/// Reopens the file that `tracee` has open as descriptor `number`, with `O_PATH`, and returns it
/// with its status. Returns `None` if the tracee's descriptor is closed or not open for writing.
pub(crate) fn open_if_writable(tracee: Tracee, number: c_int) -> Option<(File, Stat)> {
    let link = format!("/proc/{}/fd/{number}", tracee.tid);
    // The kernel sets the link's write permission exactly if the descriptor is open for writing.
    if std::fs::symlink_metadata(&link).ok()?.mode() & S_IWUSR == 0 {
        return None;
    }
    let file = sys::open(link, OFlags::PATH).ok()?;
    let stat = Stat::identify(&file).ok()?;
    Some((file, stat))
}

/// Reads the path at `address` in `tracee`, which is relative to its descriptor `directory`, and
/// returns a path through `/proc/TID` by which this process reaches the same file. Returns `None`
/// if the path is unreadable.
///
/// The result ignores a `chroot` of the tracee. That is harmless as long as it is used only for
/// checkpoints, which are refused for such a process.
pub(crate) fn reachable_path(tracee: Tracee, directory: c_int, address: u64) -> Option<PathBuf> {
    let path = tracee.read_path(address).ok()?;
    let task = PathBuf::from(format!("/proc/{}", tracee.tid));

    // These paths refer to the process that looks them up, so replace each with its equivalent
    // below the tracee's `/proc/TID`.
    let aliases = [
        ("/proc/self", ""),
        ("/proc/thread-self", ""),
        ("/dev/fd", "fd"),
        ("/dev/stdin", "fd/0"),
        ("/dev/stdout", "fd/1"),
        ("/dev/stderr", "fd/2"),
    ];
    for (alias, target) in aliases {
        if let Ok(rest) = path.strip_prefix(alias) {
            return Some(task.join(target).iter().chain(rest).collect());
        }
    }

    // `join` leaves an absolute `path` as it is.
    Some(match directory {
        AT_FDCWD => task.join("cwd").join(path),
        number => task.join(format!("fd/{number}")).join(path),
    })
}

#[cfg(test)]
mod tests {
    use super::Request::*;
    use super::*;
    use crate::tracer::syscall_policy::{Logged, Treatment};

    /// Decodes a call whose addresses refer to the memory of this process.
    fn decode(number: c_long, arguments: &[u64]) -> Option<Request> {
        let mut all = [0; 6];
        all[..arguments.len()].copy_from_slice(arguments);
        let tracee = Tracee::main(std::process::id() as sys::Pid);
        Request::decode(tracee, &Syscall::new(number, all))
    }

    #[test]
    fn calls_are_decoded_to_the_change_that_they_make() {
        let (old, new) = (PathArgument::at(3, 100), PathArgument::at(4, 200));
        let in_cwd = PathArgument::at(AT_FDCWD as u64, 100);
        let link = old.no_follow();
        let [follow, no_follow, directory] =
            [AT_SYMLINK_FOLLOW, AT_SYMLINK_NOFOLLOW, AT_REMOVEDIR].map(|it| it as u64);
        let negative = u64::MAX;
        let cases: &[(c_long, &[u64], Option<Request>)] = &[
            (SYS_truncate, &[100, 7], Some(Truncate(in_cwd, 7))),
            (SYS_truncate, &[100, negative], None),
            (SYS_ftruncate, &[3, 7], Some(Resize(3, 7))),
            (SYS_ftruncate, &[3, negative], None),
            (SYS_fallocate, &[3, 1, 10, 5], Some(Allocate(3, 10..15, 1))),
            (SYS_fallocate, &[3, 1, negative, 5], None),
            (SYS_setxattr, &[100], Some(SetAttributes(in_cwd))),
            (
                SYS_lsetxattr,
                &[100],
                Some(SetAttributes(in_cwd.no_follow())),
            ),
            (
                SYS_fchmod,
                &[3],
                Some(SetAttributes(PathArgument::at(3, 0))),
            ),
            (SYS_utimensat, &[3, 100], Some(SetAttributes(old))),
            (
                SYS_fchownat,
                &[3, 100, 0, 0, no_follow],
                Some(SetAttributes(link)),
            ),
            (
                SYS_mkdirat,
                &[3, 100],
                Some(Create(old, Creation::Directory)),
            ),
            (
                SYS_symlinkat,
                &[100, 4, 200],
                Some(Create(new, Creation::Other)),
            ),
            (SYS_linkat, &[3, 100, 4, 200], Some(Link(link, new))),
            (SYS_linkat, &[3, 100, 4, 200, follow], Some(Link(old, new))),
            (SYS_unlinkat, &[3, 100], Some(Unlink(old))),
            (
                SYS_unlinkat,
                &[3, 100, directory],
                Some(RemoveDirectory(old)),
            ),
            (SYS_unlinkat, &[3, 100, 1], None),
            (
                SYS_renameat2,
                &[3, 100, 4, 200, 2],
                Some(Rename(old, new, 2)),
            ),
            (SYS_read, &[3, 100, 1], None),
        ];
        for (number, arguments, expected) in cases {
            let request = decode(*number, arguments);
            assert_eq!(request, *expected, "call {number} with {arguments:?}");
        }
    }

    #[test]
    fn opening_is_a_change_only_if_it_may_create_or_truncate() {
        let path = PathArgument::at(3, 100);
        let (exclusive, no_follow) = (O_CREAT | O_EXCL, O_TRUNC | O_NOFOLLOW);
        for (flags, expected) in [
            (O_RDWR, None),
            (O_CREAT | O_PATH, None),
            (O_CREAT, Some(Open(path, O_CREAT))),
            (no_follow, Some(Open(path.no_follow(), no_follow))),
            (exclusive, Some(Create(path, Creation::Open(exclusive)))),
        ] {
            let how = [flags as u64, 0, 0];
            let address = how.as_ptr() as u64;
            assert_eq!(decode(SYS_openat, &[3, 100, flags as u64]), expected);
            assert_eq!(decode(SYS_openat2, &[3, 100, address]), expected);
        }
    }

    #[test]
    fn only_an_open_that_keeps_an_existing_file_is_known_to_change_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        std::fs::write(root.join("file"), "").unwrap();
        std::os::unix::fs::symlink("absent", root.join("link")).unwrap();
        let tracee = Tracee::main(std::process::id() as sys::Pid);
        let has_cached_lookups = Resolver::new(tracee.tid, AT_FDCWD, None)
            .open_if_cached("/dev/null".as_ref())
            .is_ok();
        for (name, flags, changes_nothing) in [
            ("file", O_CREAT | O_APPEND, true),
            ("/dev/null", O_CREAT | O_TRUNC, true),
            ("file", O_CREAT | O_TRUNC, false),
            ("absent", O_CREAT | O_APPEND, false),
            ("link", O_CREAT | O_APPEND, false),
        ] {
            let path = std::ffi::CString::new(root.join(name).to_str().unwrap()).unwrap();
            let request = Open(
                PathArgument::at(AT_FDCWD as u64, path.as_ptr() as u64),
                flags,
            );
            // A concurrent mount or rename on this host makes a cached lookup fail.
            let is_known = (0..100).any(|_| request.is_known_to_change_nothing(tracee));
            assert!(changes_nothing || !is_known, "{name}");
            assert!(
                is_known || !changes_nothing || !has_cached_lookups,
                "{name}"
            );
        }
    }

    #[test]
    fn binding_creates_a_file_only_for_a_unix_path() {
        let bind = |address: &[u8]| decode(SYS_bind, &[3, address.as_ptr() as u64]);
        assert!(matches!(bind(&[AF_UNIX as u8, 0, b'a']), Some(Create(..))));
        assert_eq!(bind(&[AF_UNIX as u8, 0, 0]), None);
        assert_eq!(bind(&[AF_INET as u8, 0, 80]), None);
    }

    /// A call that is not decoded would change its file without a record in the undo log.
    #[test]
    fn every_call_that_is_logged_as_a_change_is_decoded() {
        let how = [O_CREAT as u64, 0, 0];
        // The calls that open a file need `O_CREAT`, in a register or in memory.
        let candidates = [0, O_CREAT as u64, how.as_ptr() as u64];
        for (number, policy) in (0..).zip(arch::syscall_table::BY_NUMBER.iter()) {
            if policy.treatment == Treatment::Logged(Logged::Change) {
                let is_decoded = |value| decode(number, &[value; 6]).is_some();
                assert!(candidates.into_iter().any(is_decoded), "call {number}");
            }
        }
    }
}
