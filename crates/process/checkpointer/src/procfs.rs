//! Parsers for the files in `/proc` that describe a process.
//!
//! `procfs-core` parses the files that it can. It has no parser for `fdinfo` and `timers`. Its
//! parser for `maps` and `smaps` rejects paths that are not UTF-8, trims the others, and drops
//! unknown `VmFlags`, which must prevent a checkpoint.

use std::ffi::OsStr;
use std::fs;
use std::io::Read as _;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::OnceLock;

pub(crate) use plurix_undo::strip_deleted;

use procfs_core::FromRead;
use procfs_core::process::{Stat, Status};

use crate::error::{Context as _, Result};
use crate::inspection::Inspection;
use crate::sys::{Pid, namespaces};

/// A thread of the companion whose descriptors the program may open. The kernel denies that for a
/// thread that has more capabilities than the program.
pub(crate) static UNPRIVILEGED_THREAD: OnceLock<Pid> = OnceLock::new();

/// Reads the whole file `/proc/PID/NAME`, with few system calls.
pub(crate) fn read(pid: Pid, name: &str) -> Result<Vec<u8>> {
    let path = format!("/proc/{pid}/{name}");
    // Files in `/proc` report a size of zero, so `fs::read` would start with tiny reads. Use a
    // larger buffer instead. The `take` limits nothing: it only hides the `File`, whose
    // `read_to_end` would spend system calls on asking for the size.
    let mut bytes = Vec::with_capacity(4096);
    let _inspection = Inspection::begin(pid);
    fs::File::open(&path)
        .and_then(|file| file.take(u64::MAX).read_to_end(&mut bytes))
        .context(format_args!("read {path}"))?;
    Ok(bytes)
}

/// Reads `/proc/PID/NAME` as text. If that process of the job exits meanwhile, its parent learns of
/// the exit only after the read.
///
/// # Errors
/// If the file cannot be read, usually because the process has ended.
pub fn read_text(pid: Pid, name: &str) -> Result<String> {
    Ok(String::from_utf8_lossy(&read(pid, name)?).into_owned())
}

fn parse<T: FromRead>(pid: Pid, name: &str) -> Result<T> {
    // The name of a thread need not be UTF-8.
    let parsed = T::from_read(read_text(pid, name)?.as_bytes()).map_err(std::io::Error::other);
    parsed.context(format_args!("parse /proc/{pid}/{name}"))
}

/// Parses `/proc/TID/status`.
pub(crate) fn status(tid: Pid) -> Result<Status> {
    parse(tid, "status")
}

/// Returns the ids of a thread's process and of its parent, several times faster than [`status`].
pub(crate) fn process_and_parent(tid: Pid) -> Option<(Pid, Pid)> {
    let text = read_text(tid, "status").ok()?;
    let id = |name| Some(field(&text, name, 10)? as Pid);
    id("Tgid").zip(id("PPid"))
}

/// Parses `/proc/TID/stat`.
pub(crate) fn stat(tid: Pid) -> Result<Stat> {
    parse(tid, "stat")
}

/// Returns the name of a thread, which is empty if the thread has exited.
pub(crate) fn name(tid: Pid) -> String {
    stat(tid).map(|it| it.comm).unwrap_or_default()
}

/// Returns the ids of all processes of the job, which are the descendants of this process.
#[must_use]
pub fn processes() -> Vec<i32> {
    let own_pid = std::process::id() as Pid;
    // In a private PID namespace, every other process in `/proc` belongs to the job.
    if namespaces::is_isolated() {
        return ids_in("/proc").filter(|it| *it != own_pid).collect();
    }

    // Otherwise, search the tree breadth-first, with `found` as the queue. The kernel lists the
    // children of each thread separately.
    let mut found = vec![own_pid];
    let mut visited = 0;
    while let Some(&pid) = found.get(visited) {
        for tid in ids_in(format!("/proc/{pid}/task")) {
            let children = read_text(pid, &format!("task/{tid}/children")).unwrap_or_default();
            found.extend(children.split_whitespace().flat_map(str::parse::<Pid>));
        }
        visited += 1;
    }
    // Omit the first entry, which is this process.
    found.split_off(1)
}

/// Iterates over the entries of `directory` whose names are numbers.
pub(crate) fn ids_in(directory: impl AsRef<std::path::Path>) -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Parses the number in the first line of the form `name: number`.
pub(crate) fn field(text: &str, name: &str, radix: u32) -> Option<u64> {
    let mut lines = text.lines();
    let value = lines.find_map(|it| it.strip_prefix(name)?.strip_prefix(':'))?;
    u64::from_str_radix(value.split_whitespace().next()?, radix).ok()
}

/// Returns the path through which the companion and the program can open a file of the companion.
pub fn path_of(file: impl AsFd) -> PathBuf {
    let thread = UNPRIVILEGED_THREAD.get().copied();
    let thread = thread.unwrap_or_else(|| std::process::id() as Pid);
    format!("/proc/{thread}/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// Iterates over the links in `/proc/PID/fd`. A process that has exited has none.
pub(crate) fn descriptors(pid: Pid) -> impl Iterator<Item = fs::DirEntry> {
    let links = fs::read_dir(format!("/proc/{pid}/fd"));
    links.into_iter().flatten().flatten()
}

/// One line of `/proc/PID/maps`.
#[derive(Debug, Clone)]
pub(crate) struct Vma {
    pub(crate) range: Range<u64>,
    /// A combination of `PROT_READ`, `PROT_WRITE` and `PROT_EXEC`.
    pub(crate) protection: i32,
    pub(crate) is_shared: bool,
    pub(crate) offset: u64,
    pub(crate) device: u64,
    pub(crate) inode: u64,
    /// The mapped file, a label such as `[stack]`, or nothing.
    pub(crate) name: PathBuf,
}

impl Vma {
    /// Parses a line of `/proc/PID/maps`, such as
    /// `7f00-7f80 r-xp 00001000 08:01 1234 /usr/bin/true`. Returns `None` if it is malformed.
    pub(crate) fn parse(line: &[u8]) -> Option<Self> {
        // The sixth field is the name, which may contain spaces and need not be UTF-8.
        let mut fields = line.splitn(6, |byte| *byte == b' ');
        let mut next_field = || std::str::from_utf8(fields.next()?).ok();
        let hex = |text| u64::from_str_radix(text, 16).ok();

        let (start, end) = next_field()?.split_once('-')?;
        let access = next_field()?;
        let offset = hex(next_field()?)?;
        let (major, minor) = next_field()?.split_once(':')?;
        let inode = next_field()?.parse().ok()?;
        let name = fields.next().unwrap_or_default().trim_ascii_start();

        let mut protection = libc::PROT_NONE;
        let flags = [libc::PROT_READ, libc::PROT_WRITE, libc::PROT_EXEC];
        for (letter, flag) in access.bytes().zip(flags) {
            if letter != b'-' {
                protection |= flag;
            }
        }
        Some(Self {
            range: hex(start)?..hex(end)?,
            protection,
            is_shared: access.ends_with('s'),
            offset,
            device: libc::makedev(hex(major)? as u32, hex(minor)? as u32),
            inode,
            name: OsStr::from_bytes(name).into(),
        })
    }

    pub(crate) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.range.start < range.end && range.start < self.range.end
    }

    /// Returns whether the name starts with `prefix`.
    pub(crate) fn is_named(&self, prefix: &str) -> bool {
        let name = self.name.as_os_str().as_bytes();
        name.starts_with(prefix.as_bytes())
    }
}

/// Returns the memory mappings of a process in ascending order.
pub(crate) fn maps(pid: Pid) -> Result<Vec<Vma>> {
    let text = read(pid, "maps")?;
    let lines = text.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(Vma::parse).collect())
}
