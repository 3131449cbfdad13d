//! The executable of a job, its shared libraries, and the settings that it inherits from the
//! client.
//!
//! ```text
//!   length of the manifest (u64) │ manifest │ executable │ script │ dynamic loader │ libraries …
//! ```
//!
//! The program runs from in-memory copies of these files, so it does not matter whether a host has
//! the originals, or whether they change.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use object::read::elf::{ElfFile64, ProgramHeader as _};
use plurix::envelope::Format;
use plurix::{Ptr, Station};
use plurix_checkpointer::distributed::Invalidation;
use plurix_checkpointer::{CpuFeatures, Error, Library, Limit, Result, path_of};
use rustix::fs::{MemfdFlags, Mode, memfd_create};
use serde::{Deserialize, Serialize};

use crate::{WorkerError, host_error, script};

/// Raise the version when any type in a [`Manifest`] changes.
const FORMAT: Format = Format::new("bundle manifest", 3);
/// The index that the dynamic loader uses to find libraries.
const LOADER_CACHE: &str = "/etc/ld.so.cache";
/// The name of the in-memory copy of the dynamic loader.
const LOADER_NAME: &str = "ld.so";

/// An error while collecting the files of a program.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BundleError {
    /// A file cannot be read.
    #[error("{0}: {1}")]
    File(PathBuf, #[source] io::Error),
    /// The executable cannot be run.
    #[error("{0} {1}")]
    Unsupported(PathBuf, String),
}

/// How a job is connected to its client.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct BundleOptions {
    /// Whether this process prints the output while the job runs. The program then sees a terminal
    /// where this process has one, and waits if the output is not consumed.
    pub is_attached: bool,
    /// Whether output is released only once a checkpoint contains it.
    pub holds_output: bool,
    /// Whether the job fails if its checkpoints are paused.
    pub requires_checkpoints: bool,
    /// Whether the heap is deleted when the job ends.
    pub is_temporary: bool,
    /// Whether to print a profile of the distributed threads when the program exits.
    pub is_profiling: bool,
    /// Whether threads stay distributed even if one station would be faster.
    pub always_distributes: bool,
    /// The protocol for the pages of distributed threads.
    pub invalidation: Invalidation,
}

/// Where a program's standard input comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InputKind {
    /// `/dev/null`.
    Empty,
    /// A file that the job's host may not see, and whose contents are stored with the job.
    Stored,
    /// A file that the job opens.
    File(InputFile),
    /// A pipe or a socket.
    Stream,
    Terminal,
}

/// The file on standard input, as the client has found it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InputFile {
    /// The path, which may be relative to the job's directory.
    pub(crate) path: OsString,
    /// The flags of `open(2)`, and the offset to start at.
    pub(crate) flags: u32,
    pub(crate) offset: u64,
    pub(crate) inode: u64,
    pub(crate) version: FileVersion,
    /// Whether the contents are also stored with the job, in case the file is replaced.
    pub(crate) has_copy: bool,
}

/// The size and the modification time of a file.
pub(crate) type FileVersion = (u64, Option<SystemTime>);

pub(crate) fn file_version(metadata: &fs::Metadata) -> FileVersion {
    (metadata.len(), metadata.modified().ok())
}

/// A script, whose interpreter is the executable of the bundle.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Script {
    /// The canonical path of the interpreter.
    pub(crate) interpreter: OsString,
    /// The arguments that replace the program's name. The last is the path of the script.
    pub(crate) command: Vec<OsString>,
    /// `None` once the interpreter has opened the script.
    contents: Option<Range<usize>>,
}

/// The start of a bundle. File ranges are relative to its end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    executable: Range<usize>,
    pub(crate) script: Option<Script>,
    /// The dynamic loader, and where the executable has its path.
    loader: Option<(Range<usize>, Range<usize>)>,
    /// The libraries by the path at which the loader has found them.
    libraries: Vec<(OsString, Range<usize>)>,
    pub(crate) options: BundleOptions,
    pub(crate) input: InputKind,
    /// The rows and columns of standard output and of standard error, if they are terminals.
    pub(crate) terminals: [Option<(u16, u16)>; 2],
    pub(crate) limits: Vec<Limit>,
    pub(crate) umask: u32,
    pub(crate) cpu: CpuFeatures,
    pub(crate) directory_inode: u64,
}

/// Builds the bundle for `executable`, the contents of the ELF file or script at `path`.
///
/// # Errors
/// [`BundleError::Unsupported`] for a setuid executable, or a missing library or interpreter.
pub fn bundle(
    path: &Path,
    executable: &[u8],
    input: &crate::Input,
    options: BundleOptions,
) -> Result<Vec<u8>, BundleError> {
    let script = path;
    let resolved = script::is_script(executable).then(|| script::resolve(script));
    let resolved = resolved.transpose()?;
    let (path, executable) = match &resolved {
        Some((command, interpreter)) => (Path::new(&command[0]), &interpreter[..]),
        None => (path, executable),
    };
    let unsupported = |reason: String| BundleError::Unsupported(path.to_owned(), reason);
    let failed = |path: &Path| {
        let path = path.to_owned();
        |error| BundleError::File(path, error)
    };
    if fs::metadata(path).map_err(failed(path))?.mode() & 0o6000 != 0 {
        let reason = "is setuid or setgid, which has no effect under Plurix; run a copy without \
                      those bits";
        return Err(unsupported(reason.to_owned()));
    }
    let elf = ElfFile64::<object::Endianness>::parse(executable);
    let elf = elf.map_err(|error| unsupported(format!("is not a valid executable: {error}")))?;
    let mut headers = elf.elf_program_headers().iter();
    let loader = headers.find_map(|it| Some((it.interpreter(elf.endian(), executable).ok()??, it)));
    let mut files = executable.to_vec();
    let mut add = |path: &Path| {
        let start = files.len();
        let copied = File::open(path).and_then(|mut it| io::copy(&mut it, &mut files));
        copied.map_err(failed(path))?;
        Ok(start..files.len())
    };
    let mut manifest = Manifest {
        executable: 0..executable.len(),
        script: None,
        loader: None,
        libraries: Vec::new(),
        options,
        input: input.kind.clone(),
        terminals: [rustix::stdio::stdout(), rustix::stdio::stderr()]
            .map(|it| terminal_size(it).filter(|_| options.is_attached)),
        limits: plurix_checkpointer::limits().map_err(failed(path))?,
        umask: umask(),
        cpu: CpuFeatures::of_host(),
        directory_inode: fs::metadata(".").map_err(failed(Path::new(".")))?.ino(),
    };
    if let Some((command, _)) = &resolved {
        manifest.script = Some(Script {
            interpreter: path.canonicalize().map_err(failed(path))?.into(),
            command: command.clone(),
            contents: Some(add(script)?),
        });
    }
    if let Some((name, header)) = loader {
        let loader = Path::new(OsStr::from_bytes(name));
        let start = header.p_offset(elf.endian()) as usize;
        manifest.loader = Some((add(loader)?, start..start + name.len()));
        let found = list_libraries(loader, path)
            .map_err(|it| unsupported(format!("cannot be loaded: {it}")))?;
        let cache = Some(PathBuf::from(LOADER_CACHE)).filter(|it| it.exists());
        for library in found.into_iter().filter(|it| it != loader).chain(cache) {
            let range = add(&library)?;
            manifest.libraries.push((library.into(), range));
        }
    }
    let manifest = FORMAT.encode(&manifest);
    let manifest = manifest.map_err(|it| unsupported(it.to_string()))?;
    // Inserting needs no second buffer, whose page faults would delay the start of the job.
    let header = (manifest.len() as u64).to_le_bytes();
    files.splice(..0, header.into_iter().chain(manifest));
    Ok(files)
}

fn terminal_size(stream: BorrowedFd<'_>) -> Option<(u16, u16)> {
    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    Some((size.ws_row, size.ws_col))
}

fn umask() -> u32 {
    let mask = rustix::process::umask(Mode::RWXO);
    rustix::process::umask(mask);
    mask.as_raw_mode()
}

/// Asks the dynamic loader which libraries it loads for the executable at `path`.
fn list_libraries(loader: &Path, path: &Path) -> io::Result<Vec<PathBuf>> {
    let path = path.canonicalize()?;
    let output = Command::new(loader).arg("--list").arg(path).output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(message.trim()));
    }
    // The lines are `NAME => PATH (ADDRESS)` or `PATH (ADDRESS)`.
    let parse = |line: &[u8]| {
        let line = &line[..line.iter().rposition(|it| *it == b'(')?];
        let arrow = line.windows(4).position(|it| it == b" => ");
        let path = line[arrow.map_or(0, |it| it + 4)..].trim_ascii();
        Some(PathBuf::from(OsStr::from_bytes(path))).filter(|it| it.is_file())
    };
    let lines = output.stdout.split(|it| *it == b'\n');
    Ok(lines.filter_map(parse).collect())
}

fn truncated() -> Error {
    host_error(WorkerError::TruncatedBundle)
}

/// A bundle in the heap, from which files are fetched when they are needed.
#[derive(Debug)]
pub(crate) struct Bundle {
    pub(crate) manifest: Manifest,
    files: Ptr<[u8]>,
    /// The indexes of the libraries that the program has yet to load.
    unloaded: BTreeSet<usize>,
    /// The copy of the dynamic loader, which the copy of the executable refers to.
    loader: Option<File>,
    /// The name of the copy of the executable.
    executable_name: OsString,
}

impl Bundle {
    pub(crate) fn open(station: &mut Station, bundle: Ptr<[u8]>) -> Result<Self> {
        let mut read = |range| {
            let bytes = bundle.range(range).ok_or_else(truncated)?;
            let bytes = station.transaction(|tx| Ok(tx.get(bytes)?.to_vec()));
            bytes.map_err(host_error)
        };
        let end = u64::from_le_bytes(read(0..8)?.as_chunks().0[0]).saturating_add(8) as usize;
        let manifest: Manifest = FORMAT.decode(&read(8..end)?)?;
        let libraries = manifest.libraries.iter().enumerate();
        let libraries = libraries.filter(|(_, it)| it.0 != LOADER_CACHE);
        Ok(Self {
            unloaded: libraries.map(|(index, _)| index).collect(),
            manifest,
            files: bundle.range(end..bundle.len()).ok_or_else(truncated)?,
            loader: None,
            executable_name: OsString::new(),
        })
    }

    /// Records that the program is past its startup, because it is being restored.
    pub(crate) fn skip_startup(&mut self) {
        self.unloaded.clear();
        (self.manifest.script.iter_mut()).for_each(|it| it.contents = None);
    }

    /// Returns the job's script the first time that an interpreter opens it as `path`.
    pub(crate) fn script(&mut self, station: &mut Station, path: &Path) -> Result<Option<File>> {
        let script = self.manifest.script.as_mut();
        let script = script.filter(|it| it.command.last().is_some_and(|it| it == path));
        let contents = script.and_then(|it| it.contents.take());
        contents.map(|it| self.fetch(station, path, it)).transpose()
    }

    fn fetch(&self, station: &mut Station, name: &Path, range: Range<usize>) -> Result<File> {
        let bytes = self.files.range(range).ok_or_else(truncated)?;
        memory_file(station, name.file_name().unwrap_or_default(), bytes)
    }

    /// Returns a copy of the executable that uses a copy of the dynamic loader.
    pub(crate) fn executable(&mut self, station: &mut Station, path: &Path) -> Result<File> {
        self.executable_name = path.file_name().unwrap_or_default().to_owned();
        let executable = self.fetch(station, path, self.manifest.executable.clone())?;
        if let Some((loader, name)) = self.manifest.loader.clone() {
            let loader = self.fetch(station, Path::new(LOADER_NAME), loader)?;
            let mut path = path_of(&loader).into_os_string().into_encoded_bytes();
            // A loader with a very short path must exist on this host.
            if path.len() <= name.len() {
                path.resize(name.len(), 0);
                let written = executable.write_all_at(&path, name.start as u64);
                written.map_err(host_error)?;
            }
            self.loader = Some(loader);
        }
        Ok(executable)
    }

    /// Returns the contents of the in-memory file `name`, from which the program has mapped code.
    pub(crate) fn contents(&self, station: &mut Station, name: &OsStr) -> Option<Vec<u8>> {
        let manifest = &self.manifest;
        let has_name = |it: &&(OsString, _)| Path::new(&it.0).file_name() == Some(name);
        let range = match manifest.libraries.iter().find(has_name) {
            Some((_, range)) => range,
            None if name == LOADER_NAME => &manifest.loader.as_ref()?.0,
            None if name == self.executable_name => &manifest.executable,
            None => return None,
        };
        let mut contents = Vec::new();
        for chunk in station.read_chunks(self.files.range(range.clone())?) {
            contents.extend_from_slice(&chunk.ok()?);
        }
        Some(contents)
    }

    /// Makes the dynamic loader find each library where it did on the submitting host.
    pub(crate) fn library(&mut self, station: &mut Station, path: &Path) -> Result<Library> {
        let libraries = &self.manifest.libraries;
        if let Some(index) = libraries.iter().position(|it| it.0 == path)
            && (path != Path::new(LOADER_CACHE) || !self.unloaded.is_empty())
        {
            self.unloaded.remove(&index);
            let file = self.fetch(station, path, libraries[index].1.clone())?;
            return Ok(Library::Stored(file.into()));
        }
        let unloaded = || self.unloaded.iter().map(|it| Path::new(&libraries[*it].0));
        Ok(if unloaded().any(|it| it.file_name() == path.file_name()) {
            Library::Absent
        } else if unloaded().any(|it| it.parent() == Some(path)) {
            Library::Directory
        } else {
            Library::OnHost
        })
    }
}

/// Copies `bytes` from the heap to an in-memory file.
pub(crate) fn memory_file(station: &mut Station, name: &OsStr, bytes: Ptr<[u8]>) -> Result<File> {
    // The kernel limits the length of the name.
    let name = &name.as_bytes()[..name.len().min(200)];
    // `vm.memfd_noexec=1` requires the flag `EXEC`, which kernels before 6.3 reject.
    let create = |flags| memfd_create(name, MemfdFlags::CLOEXEC | flags);
    let file = create(MemfdFlags::EXEC).or_else(|_| create(MemfdFlags::empty()));
    let mut file = File::from(file.map_err(host_error)?);
    for chunk in station.read_chunks(bytes) {
        file.write_all(&chunk.map_err(host_error)?)
            .map_err(host_error)?;
    }
    Ok(file)
}
