//! The executable of a job, its shared libraries, and the settings that it inherits from the
//! client.
//!
//! ```text
//!   length of the manifest (u64) │ manifest │ executable │ script │ dynamic loader │ libraries …
//! ```
//!
//! The program runs from in-memory copies of these files, so it does not matter whether a host has
//! the originals, or whether they change.

mod collect;
mod fetch;
mod script;

use std::ffi::OsString;
use std::ops::Range;
use std::path::PathBuf;
use std::time::SystemTime;
use std::{fs, io};

use plurix::envelope::Format;
use plurix_checkpointer::distributed::Invalidation;
use plurix_checkpointer::{CpuFeatures, CpuLevel, Limit, Orphans};
use serde::{Deserialize, Serialize};

use crate::InheritedDescriptors;
pub use collect::bundle;
pub(crate) use fetch::{Bundle, memory_file};

/// Raise the version when any type in a [`Manifest`] changes.
const FORMAT: Format = Format::new("bundle manifest", 4);
/// The index that the dynamic loader uses to find libraries.
const LOADER_CACHE: &str = "/etc/ld.so.cache";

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
    /// What becomes of the processes that outlive the program.
    pub orphans: Orphans,
    /// Hides the extensions of the CPU above this level.
    pub cpu_level: Option<CpuLevel>,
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
    loader: Option<DynamicLoader>,
    libraries: Vec<StoredLibrary>,
    pub(crate) options: BundleOptions,
    pub(crate) input: InputKind,
    pub(crate) descriptors: InheritedDescriptors,
    /// The sizes of standard output and of standard error, if they are terminals.
    pub(crate) terminals: [Option<TerminalSize>; 2],
    pub(crate) limits: Vec<Limit>,
    pub(crate) umask: u32,
    pub(crate) cpu: CpuFeatures,
    pub(crate) directory_inode: u64,
}

/// The dynamic loader of the executable.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct DynamicLoader {
    contents: Range<usize>,
    /// Where the executable has the loader's path.
    path_range: Range<usize>,
}

/// A shared library, or the loader's cache.
#[derive(Debug, Serialize, Deserialize)]
struct StoredLibrary {
    /// The path at which the loader has found the file on the submitting host.
    path: OsString,
    contents: Range<usize>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TerminalSize {
    pub(crate) rows: u16,
    pub(crate) columns: u16,
}
