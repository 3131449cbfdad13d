//! The descriptors above 2 that the user's shell passes to a job, as in `plurix run PROGRAM 3>log`.
//!
//! The program may start on another host, so the client describes each descriptor, and the
//! companion opens it again. Checkpoints then treat it like one that the program has opened.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use plurix_checkpointer::{Error, Result, duplicate_descriptor};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

/// The highest descriptor that a redirection in a POSIX shell can name. Higher ones have usually
/// leaked from a terminal, an editor or a CI runner.
const REDIRECTED_MAX: i32 = 9;

/// The descriptors that this process has inherited, apart from its standard streams.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct InheritedDescriptors {
    passed: Vec<(i32, Source)>,
    /// Those that cannot be opened by a name, such as pipes, sockets and deleted files.
    #[serde(skip)]
    omitted: Vec<i32>,
}

/// How the companion obtains a descriptor.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Source {
    /// It duplicates the program's descriptor with this lower number, as for `3>&1`.
    Duplicate(i32),
    /// It opens a file, with these flags of `open(2)`.
    File {
        path: OsString,
        flags: u32,
        offset: u64,
    },
}

impl InheritedDescriptors {
    /// Describes the descriptors that a child of this process would inherit. Call this before
    /// creating any such descriptor.
    #[must_use]
    pub fn find() -> Self {
        let all = Descriptor::all_inheritable();
        let mut found = Self::default();
        for descriptor in all.iter().filter(|it| it.number > 2) {
            let source = match found.original_of(descriptor, &all) {
                Some(original) => Some(Source::Duplicate(original)),
                None => descriptor.as_named_file(),
            };
            if let Some(source) = source {
                found.passed.push((descriptor.number, source));
            } else if descriptor.number <= REDIRECTED_MAX {
                found.omitted.push(descriptor.number);
            }
        }
        found
    }

    /// Returns the number of a descriptor among `all` that the program already gets, and of which
    /// `descriptor` seems to be a duplicate.
    fn original_of(&self, descriptor: &Descriptor, all: &[Descriptor]) -> Option<i32> {
        let originals = all
            .iter()
            .filter(|it| self.contains(it.number) && it.seems_same_as(descriptor))
            .map(|it| it.number);
        // Choose standard input last, because it may be the same terminal as standard output.
        let is_stdin = |number: &i32| *number == 0;
        originals.min_by_key(is_stdin)
    }

    /// Returns whether the program gets descriptor `number`, which may be a standard stream.
    #[must_use]
    pub fn contains(&self, number: i32) -> bool {
        number <= 2 || self.passed.iter().any(|(passed, _)| *passed == number)
    }

    /// Returns the numbers of the redirected descriptors that the program does not get.
    #[must_use]
    pub fn omitted(&self) -> &[i32] {
        &self.omitted
    }

    /// Returns the number of a file that a redirection such as `3>log` has truncated.
    #[must_use]
    pub fn first_truncated_file(&self) -> Option<i32> {
        let is_truncated = |source: &Source| match source {
            Source::File { path, flags, .. } => {
                let flags = OFlags::from_bits_retain(*flags);
                let is_regular = fs::metadata(path).is_ok_and(|it| it.is_file());
                is_regular && flags.contains(OFlags::WRONLY) && !flags.contains(OFlags::APPEND)
            }
            Source::Duplicate(_) => false,
        };
        let mut redirected = self.passed.iter().filter(|it| it.0 <= REDIRECTED_MAX);
        redirected.find_map(|(number, source)| is_truncated(source).then_some(*number))
    }

    /// Moves this process's write-only descriptors to the ends of their files, so that the shell,
    /// which shares them, does not overwrite what the job has written.
    pub fn skip_written_bytes(&self) -> io::Result<()> {
        for (number, source) in &self.passed {
            if let Source::File { flags, .. } = source
                && OFlags::from_bits_retain(*flags).contains(OFlags::WRONLY)
            {
                duplicate_descriptor(*number)?.seek(SeekFrom::End(0))?;
            }
        }
        Ok(())
    }

    /// Opens the descriptors for a program that has the standard `streams`.
    pub(crate) fn open(&self, streams: &[OwnedFd; 3]) -> Result<Vec<(i32, OwnedFd)>> {
        let mut opened: Vec<(i32, OwnedFd)> = Vec::new();
        for (number, source) in &self.passed {
            let result = match source {
                Source::Duplicate(original) => duplicate(*original, &opened, streams),
                Source::File {
                    path,
                    flags,
                    offset,
                } => reopen(path.as_ref(), *flags, *offset),
            };
            let file = result.map_err(|error| {
                Error::Incompatible(format!(
                    "cannot open the inherited descriptor {number}: {error}; put its file where \
                     all hosts see it, or start a new job with '{number}>&-'"
                ))
            })?;
            opened.push((*number, file));
        }
        Ok(opened)
    }
}

/// Duplicates the program's descriptor `number`, which is among the `opened` ones, or else is one
/// of the standard `streams`.
fn duplicate(
    number: i32,
    opened: &[(i32, OwnedFd)],
    streams: &[OwnedFd; 3],
) -> io::Result<OwnedFd> {
    match opened.iter().find(|(it, _)| *it == number) {
        Some((_, file)) => file.try_clone(),
        None => streams[number as usize].try_clone(),
    }
}

fn reopen(path: &Path, flags: u32, offset: u64) -> io::Result<OwnedFd> {
    let flags = OFlags::from_bits_retain(flags) | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    // A descriptor with `O_PATH` cannot seek.
    if offset > 0 {
        file.seek(SeekFrom::Start(offset))?;
    }
    Ok(file.into())
}

/// A descriptor of this process.
struct Descriptor {
    number: i32,
    path: PathBuf,
    metadata: fs::Metadata,
    flags: OFlags,
    offset: u64,
}

impl Descriptor {
    /// Describes all descriptors that `execve` would leave open, or none if `/proc` is unreadable.
    fn all_inheritable() -> Vec<Self> {
        let Ok(links) = fs::read_dir("/proc/self/fd") else {
            return Vec::new();
        };
        let numbers = links
            .flatten()
            .filter_map(|link| link.file_name().to_str()?.parse().ok());
        numbers.filter_map(Self::inheritable).collect()
    }

    /// Describes descriptor `number`, unless `execve` would close it.
    fn inheritable(number: i32) -> Option<Self> {
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{number}")).ok()?;
        let field = |name| info.lines().find_map(|line| line.strip_prefix(name));
        let flags = OFlags::from_bits_retain(u32::from_str_radix(field("flags:\t")?, 8).ok()?);
        if flags.contains(OFlags::CLOEXEC) {
            return None;
        }
        let link = format!("/proc/self/fd/{number}");
        Some(Self {
            number,
            path: fs::read_link(&link).ok()?,
            metadata: fs::metadata(&link).ok()?,
            flags,
            offset: field("pos:\t")?.parse().ok()?,
        })
    }

    /// Returns whether `other` seems to be a duplicate. Two that only read a regular file do not
    /// count, because programs open a file twice in order to read it twice.
    fn seems_same_as(&self, other: &Self) -> bool {
        let is_read_only = !self.flags.intersects(OFlags::WRONLY | OFlags::RDWR);
        self.path == other.path
            && self.metadata.ino() == other.metadata.ino()
            && self.flags == other.flags
            && !(is_read_only && self.metadata.is_file())
    }

    /// Describes a regular file, a directory or `/dev/null` that this user can open by its name.
    fn as_named_file(&self) -> Option<Source> {
        let is_supported =
            self.metadata.is_file() || self.metadata.is_dir() || self.path == *"/dev/null";
        if !is_supported || self.path.starts_with("/proc") {
            return None;
        }
        let flags = self.flags.bits();
        reopen(&self.path, flags, self.offset).ok()?;
        Some(Source::File {
            path: self.path.clone().into(),
            flags,
            offset: self.offset,
        })
    }
}
