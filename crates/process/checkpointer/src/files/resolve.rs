//! Resolves paths as the kernel does for a traced thread: in its root, with its mounts, and with
//! its own `/proc/self`.
//!
//! The thread's root, working directory and descriptors are reached through `/proc/TID`. Symbolic
//! links are followed here, because the kernel would interpret their targets for this process.
//!
//! The *call directory* is where the relative paths of a system call start: the thread's working
//! directory, or the descriptor that it has passed to a call such as `openat`.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use libc::{AT_FDCWD, S_IFLNK, c_int};
use plurix_undo::{Entry, FileId, Stat};
use rustix::fs::{
    AtFlags, FileType, OFlags, PROC_SUPER_MAGIC, ResolveFlags, fstatfs, openat, openat2,
    readlinkat, statat,
};
use rustix::io::Errno;

use crate::sys::{self, Pid};
use crate::tracer::Tracee;

/// Maximum number of symbolic links in one lookup.
const LINKS_MAX: u32 = 40;
/// Maximum number of directories in a [`DirectoryCache`].
const CACHED_MAX: u64 = 512;
const PROC_ROOT_INODE: u64 = 1;
const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
/// Without links, and without a `..` that leaves its starting directory, a path means the same for
/// this process as for the thread, so the kernel can resolve it in one call.
const SAME_FOR_ANY_PROCESS: ResolveFlags = ResolveFlags::NO_SYMLINKS.union(ResolveFlags::BENEATH);

/// What a path leads to.
pub(super) enum Resolved {
    Existing(File),
    Absent(Entry),
}

/// What a lookup does if the last component of its path is a symbolic link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FinalLink {
    Follow,
    /// The result is the link itself, as with `O_NOFOLLOW`.
    NoFollow,
}

/// The directory at which a relative path starts.
enum Base {
    CallDirectory,
    /// A directory that the lookup has reached, such as the one that contains a symbolic link.
    Reached(File),
}

/// What a symbolic link leads to.
enum Target {
    Path(PathBuf),
    /// A link in `/proc` refers to an object, which may have no path.
    Object(File),
}

/// The directories in which one thread has recently changed entries. Checking that a path still
/// leads to one of them takes a single system call. The cache must not be used once the thread may
/// have changed its root directory.
#[derive(Debug)]
pub(crate) struct DirectoryCache {
    pub(crate) tracee: Tracee,
    /// The thread's directory in `/proc`.
    proc_directory: File,
    /// The thread's root directory. Reaching it through `/proc` would double the time of a lookup.
    root: File,
    /// Each directory has the path that has led to it without a symbolic link.
    directories: BTreeMap<FileId, (PathBuf, Arc<File>)>,
    capacity: usize,
}

impl DirectoryCache {
    /// Creates an empty cache for the thread `tracee`. Each cached directory is kept open, so the
    /// capacity is at most an eighth of this process's limit on descriptors.
    pub(crate) fn new(tracee: Tracee) -> io::Result<Self> {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let proc_path = format!("/proc/{}/task/{}", tracee.pid, tracee.tid);
        let proc_directory = sys::open(proc_path, PATH_ONLY)?;
        Ok(Self {
            tracee,
            root: openat(&proc_directory, "root", PATH_ONLY, 0.into())?.into(),
            proc_directory,
            directories: BTreeMap::new(),
            capacity: limit.map_or(CACHED_MAX, |it| CACHED_MAX.min(it / 8)) as usize,
        })
    }

    /// Returns the open directory to which `path` leads for the traced thread, with its current
    /// status, if it is in the cache. A relative `path` starts at `call_directory`.
    ///
    /// A hit costs a single `stat`, instead of a lookup component by component.
    fn find(&self, call_directory: c_int, path: &Path) -> Option<(Arc<File>, Stat)> {
        // Build the equivalent path relative to a directory that this process has open. `path` is
        // empty or ends with a slash, so the appended `.` names the directory itself.
        let (start, mut relative): (_, OsString) = match call_directory {
            _ if path.has_root() => (&self.root, ".".into()),
            AT_FDCWD => (&self.proc_directory, "cwd/".into()),
            number => (&self.proc_directory, format!("fd/{number}/").into()),
        };
        relative.extend([path.as_os_str(), ".".as_ref()]);
        // An error and a missing directory both count as a miss.
        let stat = Stat::at(start, relative).ok().flatten()?;

        // That `stat` has followed symbolic links for this process, and they may lead elsewhere for
        // the thread. So accept only the path under which the inode was cached, which had no links.
        let (cached_path, directory) = self.directories.get(&stat.id)?;
        (cached_path.as_os_str() == path).then(|| (Arc::clone(directory), stat))
    }

    fn insert(&mut self, id: FileId, path: &Path, directory: &Arc<File>) {
        if self.directories.len() >= self.capacity {
            self.directories.clear();
        }
        self.directories
            .insert(id, (path.to_owned(), Arc::clone(directory)));
    }
}

/// One lookup.
pub(super) struct Resolver<'a> {
    tid: Pid,
    cache: Option<&'a mut DirectoryCache>,
    /// A descriptor of the thread, or `AT_FDCWD`.
    call_directory: c_int,
    /// Whether that directory is also the root, as with `RESOLVE_IN_ROOT`.
    pub(super) is_confined: bool,
    followed_links: u32,
}

/// Splits `path` into its directory, which is empty or ends with a slash, and its last component.
/// For example, `a/b//` gives `a/` and `b`. Unlike `Path::file_name`, this preserves `.` and `..`.
fn split(path: &Path) -> (&Path, &OsStr) {
    let mut bytes = path.as_os_str().as_bytes();
    // Strip trailing slashes, but keep the one that is the root directory.
    while let [rest @ .., b'/'] = bytes
        && !rest.is_empty()
    {
        bytes = rest;
    }
    let last_slash = bytes.iter().rposition(|it| *it == b'/');
    let (directory, name) = bytes.split_at(last_slash.map_or(0, |it| it + 1));
    (
        Path::new(OsStr::from_bytes(directory)),
        OsStr::from_bytes(name),
    )
}

fn has_trailing_slash(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/")
}

fn is_entry_name(name: &OsStr) -> bool {
    !matches!(name.as_bytes(), b"" | b"." | b"..")
}

impl<'a> Resolver<'a> {
    pub(super) fn new(
        tid: Pid,
        call_directory: c_int,
        cache: Option<&'a mut DirectoryCache>,
    ) -> Self {
        Self {
            tid,
            cache,
            call_directory,
            is_confined: false,
            followed_links: 0,
        }
    }

    /// Returns an `O_PATH` descriptor of the object at which a relative path starts.
    pub(super) fn open_call_directory(&self) -> io::Result<File> {
        match self.call_directory {
            AT_FDCWD => sys::open(format!("/proc/{}/cwd", self.tid), PATH_ONLY),
            number => sys::open(format!("/proc/{}/fd/{number}", self.tid), PATH_ONLY),
        }
    }

    /// Returns an `O_PATH` descriptor of the directory at which an absolute path starts.
    fn open_root(&self) -> io::Result<File> {
        if self.is_confined {
            return self.open_call_directory();
        }
        sys::open(format!("/proc/{}/root", self.tid), PATH_ONLY)
    }

    /// Returns an `O_PATH` descriptor of the file at `path`, if the kernel can find it in its
    /// directory cache without following a symbolic link. This never waits for a disk or a file
    /// server, and always fails before Linux 5.12.
    pub(super) fn open_if_cached(&self, path: &Path) -> io::Result<File> {
        let (directory, path) = match path.strip_prefix("/") {
            Ok(below_root) => (self.open_root()?, below_root),
            Err(_relative) => (self.open_call_directory()?, path),
        };
        let rules = SAME_FOR_ANY_PROCESS | ResolveFlags::CACHED;
        Ok(openat2(&directory, path, PATH_ONLY, 0.into(), rules)?.into())
    }

    /// Resolves `path` for the traced thread to a directory entry: the open parent directory and
    /// the last name, as `mkdir`, `unlink` and `rename` use it. The entry need not exist, and is
    /// not followed if it is a symbolic link.
    pub(super) fn entry(&mut self, path: &Path) -> io::Result<Entry> {
        let (parent, name) = split(path);
        // An empty name, `.` and `..` can be neither created nor removed.
        if !is_entry_name(name) {
            return Err(Errno::INVAL.into());
        }
        let (directory, stat) = self.open_directory(parent)?;

        // A trailing slash requires that the entry, if it exists, is a directory.
        let is_non_directory =
            |it: rustix::fs::Stat| FileType::from_raw_mode(it.st_mode) != FileType::Directory;
        if has_trailing_slash(path)
            && statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(is_non_directory)
        {
            return Err(Errno::NOTDIR.into());
        }
        Ok(Entry {
            directory,
            stat,
            name: name.to_owned(),
        })
    }

    /// Opens the directory to which `path` leads for the traced thread, and returns it with its
    /// status. Uses and fills the thread's directory cache, if there is one. `path` is empty or
    /// ends with a slash.
    fn open_directory(&mut self, path: &Path) -> io::Result<(Arc<File>, Stat)> {
        if let Some(found) = self
            .cache
            .as_ref()
            .and_then(|it| it.find(self.call_directory, path))
        {
            return Ok(found);
        }
        let directory = Arc::new(self.open_existing(Base::CallDirectory, path)?);
        let stat = Stat::of(&directory)?;
        // Cache only a path that has followed no symbolic link. The cache validates a path by
        // looking it up in this process, where a link through `/proc/self` would lead elsewhere.
        if self.followed_links == 0
            && let Some(cache) = &mut self.cache
        {
            cache.insert(stat.id, path, &directory);
        }
        Ok((directory, stat))
    }

    /// Returns the object at `path`, or else the entry that `open(2)` would create.
    pub(super) fn resolve(&mut self, path: &Path, final_link: FinalLink) -> io::Result<Resolved> {
        self.resolve_from(Base::CallDirectory, path, final_link)
    }

    /// Looks up `path` as the traced thread would. Returns an `O_PATH` descriptor of the file or,
    /// if only the last component is missing, the directory entry that `O_CREAT` would create.
    fn resolve_from(
        &mut self,
        base: Base,
        path: &Path,
        final_link: FinalLink,
    ) -> io::Result<Resolved> {
        let (parent, name) = split(path);
        // A path that ends with `.`, `..` or a slash can only name an existing directory.
        if !is_entry_name(name) || has_trailing_slash(path) {
            return self.open_existing(base, path).map(Resolved::Existing);
        }

        let directory = self.open_parent(base, parent)?;

        // The kernel must not follow a link, because it would use our root and our `/proc/self`.
        let file = match openat(&directory, name, PATH_ONLY | OFlags::NOFOLLOW, 0.into()) {
            Err(Errno::NOENT) => {
                return Ok(Resolved::Absent(Entry {
                    stat: Stat::of(&directory)?,
                    directory,
                    name: name.to_owned(),
                }));
            }
            file => File::from(file?),
        };
        if final_link == FinalLink::NoFollow || Stat::identify(&file)?.kind() != S_IFLNK {
            return Ok(Resolved::Existing(file));
        }
        match self.read_link(&directory, name)? {
            // A link such as `/proc/PID/fd/N` leads directly to a file instead of a path.
            Target::Object(file) => Ok(Resolved::Existing(file)),
            // A relative target starts at the directory of the link.
            Target::Path(target) => {
                let base = Base::Reached(directory.try_clone()?);
                self.resolve_from(base, &target, FinalLink::Follow)
            }
        }
    }

    /// Opens the directory `parent`, through the cache if possible. The cache's relative paths all
    /// start at the call directory, so it cannot serve another `base`.
    fn open_parent(&mut self, base: Base, parent: &Path) -> io::Result<Arc<File>> {
        if matches!(base, Base::CallDirectory) && self.cache.is_some() {
            let (directory, _stat) = self.open_directory(parent)?;
            return Ok(directory);
        }
        self.open_existing(base, parent).map(Arc::new)
    }

    /// Returns an `O_PATH` descriptor of the existing file at `path`, as the traced thread sees it:
    /// all symbolic links are followed, and `..` stays within the thread's root directory.
    fn open_existing(&mut self, base: Base, path: &Path) -> io::Result<File> {
        let (directory, path) = match (path.strip_prefix("/"), base) {
            (Ok(below_root), _) => (self.open_root()?, below_root),
            (Err(_relative), Base::Reached(directory)) => (directory, path),
            (Err(_relative), Base::CallDirectory) => (self.open_call_directory()?, path),
        };

        if !path.as_os_str().is_empty()
            && let Ok(file) = openat2(&directory, path, PATH_ONLY, 0.into(), SAME_FOR_ANY_PROCESS)
        {
            return Ok(file.into());
        }

        self.open_by_components(directory, path)
    }

    /// Opens the existing file at the relative `path` below `start`, one component at a time. That
    /// lets symbolic links and `..` have the meaning that they have for the traced thread.
    fn open_by_components(&mut self, start: File, path: &Path) -> io::Result<File> {
        let mut current = start;
        for name in path {
            match name.as_bytes() {
                b"." => {}
                b".." => {
                    // At the thread's root, `..` is the root itself.
                    let is_at_root =
                        Stat::identify(&current)?.id == Stat::identify(self.open_root()?)?.id;
                    if !is_at_root {
                        current = openat(&current, name, PATH_ONLY, 0.into())?.into();
                    }
                }
                _ => match self.resolve_from(
                    Base::Reached(current),
                    name.as_ref(),
                    FinalLink::Follow,
                )? {
                    Resolved::Existing(file) => current = file,
                    Resolved::Absent(_) => return Err(Errno::NOENT.into()),
                },
            }
        }
        Ok(current)
    }

    /// Returns where the symbolic link `name` in `directory` leads for the traced thread: to a path
    /// that the caller must resolve or, for the special links in `/proc`, directly to an open file.
    fn read_link(&mut self, directory: &File, name: &OsStr) -> io::Result<Target> {
        // Like the kernel, limit the number of links in one lookup, so that a cycle ends.
        self.followed_links += 1;
        if self.followed_links > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }

        if fstatfs(directory)?.f_type == PROC_SUPER_MAGIC {
            if Stat::identify(directory)?.id.inode != PROC_ROOT_INODE {
                // Below the top of `/proc`, links such as `PID/fd/N` refer to files that may have
                // no path, so only the kernel can follow them.
                return Ok(Target::Object(
                    openat(directory, name, PATH_ONLY, 0.into())?.into(),
                ));
            } else if name == "self" || name == "thread-self" {
                // The kernel would resolve these to our process instead of the thread.
                return sys::open(format!("/proc/{}", self.tid), PATH_ONLY).map(Target::Object);
            }
        }
        let target = readlinkat(directory, name, [])?;
        Ok(Target::Path(OsStr::from_bytes(target.as_bytes()).into()))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_last_component_is_split_off() {
        for (path, directory, name) in [
            ("a", "", "a"),
            ("/a//", "/", "a"),
            ("a/b/.", "a/b/", "."),
            ("/", "/", ""),
        ] {
            assert_eq!(
                super::split(path.as_ref()),
                (directory.as_ref(), name.as_ref())
            );
        }
    }
}
