//! Resolves paths as the kernel does for a traced thread: in its root, with its mounts, and with
//! its own `/proc/self`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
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
const HANDLE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// What a path leads to.
pub(super) enum Resolved {
    Existing(File),
    Absent(Entry),
}

/// What a symbolic link leads to.
enum Target {
    Path(PathBuf),
    /// A link in `/proc` refers to an object, which may have no path.
    Object(File),
}

/// The directories in which one thread has recently changed entries. Checking that a path still
/// leads to one of them takes a single system call.
#[derive(Debug)]
pub(crate) struct DirectoryCache {
    pub(crate) tracee: Tracee,
    /// The thread's directory in `/proc`.
    task: File,
    /// Each directory has the path that has led to it without a symbolic link.
    directories: BTreeMap<FileId, (PathBuf, Arc<File>)>,
    capacity: usize,
}

impl DirectoryCache {
    pub(crate) fn new(tracee: Tracee) -> io::Result<Self> {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        Ok(Self {
            tracee,
            task: sys::open(format!("/proc/{}/task/{}", tracee.pid, tracee.tid), HANDLE)?,
            directories: BTreeMap::new(),
            capacity: limit.map_or(CACHED_MAX, |it| CACHED_MAX.min(it / 8)) as usize,
        })
    }

    /// Returns the cached directory at `path`, which is relative to the thread's descriptor
    /// `start`, with its current status.
    fn find(&self, start: c_int, path: &Path) -> Option<(Arc<File>, Stat)> {
        let mut link = match start {
            _ if path.has_root() => "root/".into(),
            AT_FDCWD => "cwd/".into(),
            number => std::ffi::OsString::from(format!("fd/{number}/")),
        };
        link.extend([path.as_os_str(), ".".as_ref()]);
        let stat = Stat::at(&self.task, link).ok()??;
        let (known, directory) = self.directories.get(&stat.id)?;
        (known.as_os_str() == path).then(|| (Arc::clone(directory), stat))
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
    /// The descriptor of the directory at which a relative path starts, or `AT_FDCWD`.
    start: c_int,
    /// Whether that directory is also the root, as with `RESOLVE_IN_ROOT`.
    pub(super) is_confined: bool,
    links: u32,
}

/// Splits `path` into its directory and its last component, without any trailing slashes.
fn split(path: &Path) -> (&Path, &OsStr) {
    let mut bytes = path.as_os_str().as_bytes();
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

fn is_ordinary(name: &OsStr) -> bool {
    !matches!(name.as_bytes(), b"" | b"." | b"..")
}

impl<'a> Resolver<'a> {
    pub(super) fn new(tid: Pid, start: c_int, cache: Option<&'a mut DirectoryCache>) -> Self {
        Self {
            tid,
            cache,
            start,
            is_confined: false,
            links: 0,
        }
    }

    /// Returns an `O_PATH` descriptor of the object at which a relative path starts.
    pub(super) fn start(&self) -> io::Result<File> {
        match self.start {
            AT_FDCWD => sys::open(format!("/proc/{}/cwd", self.tid), HANDLE),
            number => sys::open(format!("/proc/{}/fd/{number}", self.tid), HANDLE),
        }
    }

    fn root(&self) -> io::Result<File> {
        if self.is_confined {
            return self.start();
        }
        sys::open(format!("/proc/{}/root", self.tid), HANDLE)
    }

    /// Returns the entry that `path` names, without following it.
    pub(super) fn entry(&mut self, path: &Path) -> io::Result<Entry> {
        let (parent, name) = split(path);
        if !is_ordinary(name) {
            return Err(Errno::INVAL.into());
        }
        let (directory, stat) = self.directory(parent)?;
        let is_other =
            |it: rustix::fs::Stat| FileType::from_raw_mode(it.st_mode) != FileType::Directory;
        if has_trailing_slash(path)
            && statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(is_other)
        {
            return Err(Errno::NOTDIR.into());
        }
        Ok(Entry {
            directory,
            stat,
            name: name.to_owned(),
        })
    }

    /// Opens and examines the directory at `path`, which is empty or ends with a slash.
    fn directory(&mut self, path: &Path) -> io::Result<(Arc<File>, Stat)> {
        if let Some(found) = self.cache.as_ref().and_then(|it| it.find(self.start, path)) {
            return Ok(found);
        }
        let directory = Arc::new(self.walk(None, path)?);
        let stat = Stat::of(&directory)?;
        // A link can lead through `/proc/self`, which means something else in this process.
        if self.links == 0
            && let Some(cache) = &mut self.cache
        {
            cache.insert(stat.id, path, &directory);
        }
        Ok((directory, stat))
    }

    /// Returns the object at `path`, or else the entry that `open(2)` would create.
    pub(super) fn resolve(&mut self, path: &Path, follows: bool) -> io::Result<Resolved> {
        self.resolve_from(None, path, follows)
    }

    /// Like [`resolve`](Self::resolve), for a `path` that is relative to `start` if that is given.
    /// `follows` applies to a symbolic link in the last component.
    fn resolve_from(
        &mut self,
        start: Option<File>,
        path: &Path,
        follows: bool,
    ) -> io::Result<Resolved> {
        let (parent, name) = split(path);
        if !is_ordinary(name) || has_trailing_slash(path) {
            return self.walk(start, path).map(Resolved::Existing);
        }
        let directory = match start {
            None if self.cache.is_some() => self.directory(parent)?.0,
            start => Arc::new(self.walk(start, parent)?),
        };
        let file = match openat(&directory, name, HANDLE | OFlags::NOFOLLOW, 0.into()) {
            Err(Errno::NOENT) => {
                return Ok(Resolved::Absent(Entry {
                    stat: Stat::of(&directory)?,
                    directory,
                    name: name.to_owned(),
                }));
            }
            file => File::from(file?),
        };
        if !follows || Stat::identify(&file)?.kind() != S_IFLNK {
            return Ok(Resolved::Existing(file));
        }
        match self.read_link(&directory, name)? {
            Target::Object(file) => Ok(Resolved::Existing(file)),
            Target::Path(path) => self.resolve_from(Some(directory.try_clone()?), &path, true),
        }
    }

    /// Opens the object at `path`, which is relative to `start` if that is given. All symbolic
    /// links are followed, and `..` stays within the thread's root.
    fn walk(&mut self, start: Option<File>, path: &Path) -> io::Result<File> {
        let (mut directory, path) = match (path.strip_prefix("/"), start) {
            (Ok(rest), _) => (self.root()?, rest),
            (Err(_), Some(start)) => (start, path),
            (Err(_), None) => (self.start()?, path),
        };
        // Without links and `..`, a path means the same for every thread.
        let rules = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
        if !path.as_os_str().is_empty()
            && let Ok(file) = openat2(&directory, path, HANDLE, 0.into(), rules)
        {
            return Ok(file.into());
        }
        for name in path {
            directory = match name.as_bytes() {
                b"." => continue,
                b".." if Stat::identify(&directory)?.id == Stat::identify(self.root()?)?.id => {
                    continue;
                }
                b".." => openat(&directory, name, HANDLE, 0.into())?.into(),
                _ => match self.resolve_from(Some(directory), name.as_ref(), true)? {
                    Resolved::Existing(file) => file,
                    Resolved::Absent(_) => return Err(Errno::NOENT.into()),
                },
            };
        }
        Ok(directory)
    }

    /// Reads the symbolic link `name` in `directory` as the thread would.
    fn read_link(&mut self, directory: &File, name: &OsStr) -> io::Result<Target> {
        self.links += 1;
        if self.links > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        if fstatfs(directory)?.f_type == PROC_SUPER_MAGIC {
            if Stat::identify(directory)?.id.inode != PROC_ROOT_INODE {
                return Ok(Target::Object(
                    openat(directory, name, HANDLE, 0.into())?.into(),
                ));
            } else if name == "self" || name == "thread-self" {
                return sys::open(format!("/proc/{}", self.tid), HANDLE).map(Target::Object);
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
