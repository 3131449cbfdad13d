//! Gives an interpreter a private copy of its script.
//!
//! A shell reads its script piece by piece, and executes garbage if the file is edited meanwhile.
//! The companion therefore follows the system calls of a new interpreter until it opens its script,
//! and redirects that call to a memfd. Checkpoints contain the memfd like any other unnamed file.
//!
//! The *companion* is the Plurix process that traces the job. Its `Host` may have a stored version
//! of the script, which then serves as the copy.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{MemfdFlags, memfd_create};

use super::task::Task;
use super::{Host, Tracee};
use crate::arch::{self, Registers, syscall_table};
use crate::error::{Context as _, Result};
use crate::files::{self, Files, Outcome};
use crate::procfs;
use crate::sys::ptrace::{self, Syscall};

const SHELLS: [&str; 9] = [
    "sh", "ash", "bash", "dash", "ksh", "mksh", "zsh", "csh", "tcsh",
];
/// A larger script is probably a self-extracting archive.
const SCRIPT_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of system calls to follow. A shell runs its start-up files first.
const CALLS_MAX: u32 = 10_000;
/// Distance below the stack pointer at which a short path fits, outside the ABI's red zone.
const STACK_OFFSET: u64 = 256;
const ACTION: &str = "open a copy of the program's script";

/// The state of an interpreter that has yet to open its script.
#[derive(Debug)]
pub(crate) enum Script {
    /// The script is the first of these `paths` that the interpreter opens.
    Expected { paths: Vec<PathBuf>, calls: u32 },
    /// The interpreter is opening the copy, and then gets its `original` registers back.
    Opening {
        _copy: File,
        original: Box<Registers>,
    },
}

impl Script {
    pub(super) fn is_opening(&self) -> bool {
        matches!(self, Self::Opening { .. })
    }

    /// Returns the state after a stop for a `call` that does not open the script, or `None` once
    /// the limit is reached. Each call counts once, at its return.
    fn after_other_call(paths: Vec<PathBuf>, calls: u32, call: &Syscall) -> Option<Self> {
        let calls = calls + u32::from(call.has_returned());
        (calls < CALLS_MAX).then_some(Self::Expected { paths, calls })
    }

    /// Returns the initial state for following program `name`, if it is an interpreter that keeps
    /// reading its script while executing it. The state lists all `arguments` that may be the
    /// script's path, because this does not parse the interpreter's options exactly.
    ///
    /// Returns `None` if there is no such argument, and for other programs, such as Python, which
    /// reads the whole file first.
    pub(super) fn for_command(name: &str, arguments: &[&str]) -> Option<Self> {
        // With `-c` or `-s`, a shell takes its commands from elsewhere, so later arguments are not
        // scripts.
        let is_inline_option = |word: &str| {
            word.starts_with('-') && !word.starts_with("--") && word.contains(['c', 's'])
        };
        let arguments = arguments.iter().copied();
        let candidates: Vec<_> = match name {
            "R" => Vec::from_iter(arguments.filter_map(|it| it.strip_prefix("--file="))),
            // The script is the first argument other than `-w`. If that is an option such as `-e`,
            // it is removed below, so that nothing is copied.
            "perl" => arguments.filter(|it| *it != "-w").take(1).collect(),
            _ if SHELLS.contains(&name) => {
                arguments.take_while(|it| !is_inline_option(it)).collect()
            }
            _ => return None,
        };
        let operands = candidates.into_iter().filter(|it| !it.starts_with('-'));
        let paths = Vec::from_iter(operands.map(PathBuf::from));
        (!paths.is_empty()).then_some(Self::Expected { paths, calls: 0 })
    }
}

impl Task {
    /// Follows the system calls of a new interpreter until it opens its script, and redirects that
    /// call to a private copy, so that editing the file does not corrupt the job. Call this at the
    /// entry and at the return of each call. It does nothing for other threads.
    pub(super) fn follow_script(&mut self, host: &mut dyn Host, files: &Files) -> Result<()> {
        let tracee = self.id;
        let Some(script) = self.script.take() else {
            return Ok(());
        };
        let call = ptrace::syscall(tracee.tid).context(ACTION)?;
        // The state advances from `Expected` to `Opening` to `None`. It skips to `None` if there
        // can be no copy, or if the script is not opened within `CALLS_MAX` calls.
        self.script = match script {
            Script::Expected { paths, calls } => match opened_path(tracee, &call) {
                Some(path) if paths.contains(&path) => {
                    open_copy(host, files, tracee, &call, &path)?
                }
                _ => Script::after_other_call(paths, calls, &call),
            },
            // The redirected call has returned.
            Script::Opening { original, .. } => {
                finish_opening(tracee, *original, call.result())?;
                None
            }
        };
        Ok(())
    }
}

/// Gives a thread its `original` registers back after its `open` was redirected to the copy of its
/// script. `result` is the descriptor of the copy, or an error.
fn finish_opening(tracee: Tracee, mut original: Registers, result: i64) -> Result<()> {
    original.set_result(result);
    ptrace::set_registers(tracee.tid, original).context(ACTION)?;
    // A process in a sandbox cannot open the companion's copy. It repeats the call with the
    // original path instead.
    if original.result() < 0 {
        tracee.repeat_syscall(original.syscall_number())?;
    }
    Ok(())
}

/// Returns the path that `call` is about to open for reading.
fn opened_path(tracee: Tracee, call: &Syscall) -> Option<PathBuf> {
    let call = arch::to_portable(call);
    let [_, path, flags, ..] = call.arguments;
    let is_opening = call.number == libc::SYS_openat && !call.has_returned();
    if !is_opening || flags as i32 & libc::O_ACCMODE != libc::O_RDONLY {
        return None;
    }
    tracee.read_path(path).ok()
}

/// Redirects a `call` that is about to open the script at `path` to a private copy, so that editing
/// the file does not affect the running interpreter. The copy is the host's stored script, or else
/// a new memfd.
///
/// Returns the state that keeps the copy open and has the registers to restore after the call, or
/// `None` if there can be no copy.
fn open_copy(
    host: &mut dyn Host,
    files: &Files,
    tracee: Tracee,
    call: &Syscall,
    path: &Path,
) -> Result<Option<Script>> {
    // The position of the path among the arguments differs between `open` and `openat`.
    let path_index = syscall_table::policy(call.number).paths[0].path;
    // A restored job must not see a directory that its rollback could not delete.
    let is_hidden = files::check_paths(files, tracee, call)? != Outcome::Proceed;
    let copy = match host.script(path)? {
        Some(stored) => Some(stored),
        // Leave the call unchanged, so that the tracer later fails it with `ENOENT`.
        None if is_hidden => None,
        None => copy_to_memory(tracee, call.arguments[path_index]),
    };
    let Some(copy) = copy else {
        return Ok(None);
    };
    let original = redirect_path_argument(tracee, path_index, &copy)?;
    Ok(Some(Script::Opening {
        _copy: copy,
        original: Box::new(original),
    }))
}

/// Points argument `index` of the thread's system call to the `/proc` path of `file`, which is
/// written to unused stack. Returns the thread's original registers.
fn redirect_path_argument(tracee: Tracee, index: usize, file: &File) -> Result<Registers> {
    let original = ptrace::registers(tracee.tid).context(ACTION)?;
    let address = original.stack_pointer() - STACK_OFFSET;
    let path = [procfs::path_of(file).as_os_str().as_bytes(), &[0]].concat();
    tracee.write(address, &path[..]).context(ACTION)?;
    let mut redirected = original;
    redirected.set_argument(index, address);
    ptrace::set_registers(tracee.tid, redirected).context(ACTION)?;
    Ok(original)
}

/// Copies the file whose path is at `address` in the memory of `tracee` to a new memfd. Returns
/// `None` unless that is a readable regular file of at most `SCRIPT_BYTES_MAX`.
fn copy_to_memory(tracee: Tracee, address: u64) -> Option<File> {
    let path = files::reachable_path(tracee, libc::AT_FDCWD, address)?;
    let metadata = path.metadata().ok()?;
    if !metadata.is_file() || metadata.len() > SCRIPT_BYTES_MAX {
        return None;
    }
    let mut copy = File::from(memfd_create(path.file_name()?, MemfdFlags::CLOEXEC).ok()?);
    io::copy(&mut File::open(path).ok()?, &mut copy).ok()?;
    Some(copy)
}
