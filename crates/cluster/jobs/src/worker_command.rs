//! Starts the worker processes of a job on this machine.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use plurix::team::job::{self, environment};
use plurix::{Ptr, Result, Station};
use rustix::fs::{MemfdFlags, memfd_create};

use crate::invocation_encoding::Invocation;
use crate::record::Record;
use crate::rust_job::Capture;
use crate::supervisor::Channel;
use crate::unmodified::FIRST_EXECUTION_OPTION;
use crate::unmodified::{COMPANION_COMMAND, UnmodifiedState};
use crate::{Prestarted, SlotRunnerOptions};

/// A job's executable, invocation and input, as available on this machine.
#[derive(Debug)]
pub(crate) struct WorkerCommand {
    invocation: Invocation,
    path: PathBuf,
    /// The open file that `path` refers to.
    _file: Option<OwnedFd>,
    /// The job's standard input, or the reason why it could not be provided.
    input: Option<io::Result<File>>,
    /// `None` unless this is a Rust job.
    rust: Option<job::Settings>,
    /// Whether the job runs an unmodified executable.
    is_companion: bool,
    /// Set until the first start of an unmodified job that runs on one station.
    is_first_execution: AtomicBool,
    /// A process that may serve as the next worker.
    pub(crate) prestarted: Mutex<Option<Prestarted>>,
}

/// Starts the companion that restores the first job of a heap, in case this station gets that job.
/// Pass it to [`SlotRunner::new`](crate::SlotRunner::new), with the same `options`.
///
/// # Errors
/// If the process cannot be started.
pub fn prestart_companion(options: &SlotRunnerOptions) -> io::Result<Prestarted> {
    let (number, slot_index) = (1, 0);
    Prestarted::spawn(WorkerCommand::companion().command(options, number, slot_index))
}

impl WorkerCommand {
    /// Prepares the command that starts the workers of the job `record` on this host.
    ///
    /// For an unmodified job, that is a companion, which fetches the program itself. Otherwise it
    /// is the executable at its submitted path if the checksum matches, or else an in-memory copy
    /// from the heap.
    pub(crate) fn load(station: &mut Station, record: &Record) -> Result<Self> {
        if station.transaction(|tx| UnmodifiedState::exists(tx, record.number))? {
            let state = station.transaction(|tx| UnmodifiedState::get(tx, record.number))?;
            return Ok(Self {
                is_first_execution: (state.starts == 0 && record.workers == 1).into(),
                ..Self::companion()
            });
        }
        let invocation = Invocation::decode(&download(station, record.invocation)?);
        let input = if record.input.is_null() {
            None
        } else {
            Some(memory_file("plurix-input", &download(station, record.input)?).map(File::from))
        };
        // The file stays open, so that a restarted worker never runs a rebuilt executable.
        let file = match File::open(&invocation.path) {
            Ok(file) if is_executable_of(&file, record) => Some(file.into()),
            _ => memory_file("plurix-program", &download(station, record.executable)?).ok(),
        };
        let is_rust =
            station.transaction(|tx| Ok(job::State::find(tx, record.number)?.is_some()))?;
        // If no in-memory file could be created, the submitted path is the last resort.
        let path = match &file {
            Some(file) => path_of(file),
            None => invocation.path.clone().into(),
        };
        Ok(Self {
            path,
            invocation,
            _file: file,
            input,
            rust: is_rust.then(|| record.rust_settings()),
            is_companion: false,
            is_first_execution: false.into(),
            prestarted: Mutex::default(),
        })
    }

    /// Returns the command for a *companion*, the worker process that runs and checkpoints an
    /// unmodified executable. It is a subcommand of this station's own executable, with this
    /// station's environment, and fetches the job's program from the heap itself.
    fn companion() -> Self {
        let path = PathBuf::from("/proc/self/exe");
        let variable = |(name, value)| [name, value].join(OsStr::new("="));
        let invocation = Invocation {
            path: path.clone().into(),
            name: "plurix".into(),
            directory: "/".into(),
            arguments: vec![COMPANION_COMMAND.into()],
            environment: std::env::vars_os().map(variable).collect(),
        };
        Self {
            invocation,
            path,
            _file: None,
            input: None,
            rust: None,
            is_companion: true,
            is_first_execution: false.into(),
            prestarted: Mutex::default(),
        }
    }

    /// Starts the worker process for slot `slot_index` of job `number`. Its environment has the
    /// cluster's address and credentials, the job and the slot. Also returns the channel for its
    /// messages: files for a Rust program, and otherwise a pipe.
    pub(crate) fn start(
        &self,
        options: &SlotRunnerOptions,
        number: u64,
        slot_index: usize,
    ) -> io::Result<(Child, Channel)> {
        let mut command = self.command(options, number, slot_index);
        let prestarted = self
            .prestarted
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some((child, output)) = prestarted.and_then(|it| it.release_if_same(&command)) {
            return Ok((child, Channel::Pipe(output)));
        }

        let input = match &self.input {
            // Reopen the file, so that each process reads it from the beginning.
            Some(Ok(input)) => File::open(path_of(input))?.into(),
            Some(Err(error)) => {
                let text = format!("cannot store the job's input in memory: {error}");
                return Err(io::Error::new(error.kind(), text));
            }
            None => Stdio::null(),
        };
        command.stdin(input);
        let channel = if let Some(settings) = &self.rust {
            command.env(environment::TEAM, settings.to_string());
            Channel::Files(Capture::attach(&mut command)?)
        } else {
            let (reader, writer) = io::pipe()?;
            command.stdout(writer.try_clone()?).stderr(writer);
            Channel::Pipe(reader)
        };
        let path = self.invocation.path.display();
        match command.spawn() {
            Ok(child) => Ok((child, channel)),
            Err(error) => Err(io::Error::other(format!("cannot run {path}: {error}"))),
        }
    }

    /// Returns the command for the next worker in slot `slot_index` of job `number`, without its
    /// standard streams.
    fn command(&self, options: &SlotRunnerOptions, number: u64, slot_index: usize) -> Command {
        use environment::{JOB, JOIN, PARENT, SLOT};
        let mut command = Command::new(&self.path);
        command.arg0(&self.invocation.name);
        command.args(&self.invocation.arguments);
        if self.is_first_execution.swap(false, Ordering::Relaxed) {
            command.arg(FIRST_EXECUTION_OPTION);
        }
        command.env_clear();
        // The process gets its own group, so that it can be killed together with its children. A
        // companion starts a session instead, which the leader of a group cannot do.
        if !self.is_companion {
            command.process_group(0);
        }
        for variable in &self.invocation.environment {
            let mut parts = variable.as_bytes().splitn(2, |byte| *byte == b'=');
            let name = OsStr::from_bytes(parts.next().unwrap_or_default());
            let value = OsStr::from_bytes(parts.next().unwrap_or_default());
            command.env(name, value);
        }
        // A socket's path must be absolute, because the worker runs in the job's directory.
        command
            .envs(options.security_env.clone())
            .env(JOIN, options.address.clone().absolute().to_string())
            .env(JOB, number.to_string())
            .env(SLOT, slot_index.to_string())
            .env(PARENT, std::process::id().to_string());

        // If this host lacks the job's directory, use `/`. In a temporary directory, other users
        // could plant the files that the job reads.
        let directory = Path::new(&self.invocation.directory);
        let root = Path::new("/");
        command.current_dir(if directory.is_dir() { directory } else { root });
        command
    }
}

/// Reads a block of any size from the heap.
fn download(station: &mut Station, block: Ptr<[u8]>) -> Result<Vec<u8>> {
    let chunks: Result<Vec<_>> = station.read_chunks(block).collect();
    Ok(chunks?.concat())
}

/// Returns whether `file` has the length and the checksum of the executable that `job` stores.
fn is_executable_of(mut file: &File, job: &Record) -> bool {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).is_ok()
        && bytes.len() == job.executable.len()
        && u64::from(crc32fast::hash(&bytes)) == job.executable_crc
}

/// Creates an anonymous in-memory file that contains `bytes`.
fn memory_file(name: &str, bytes: &[u8]) -> io::Result<OwnedFd> {
    // `vm.memfd_noexec=1` requires the flag `EXEC`, which kernels before 6.3 reject.
    let create = |flags| memfd_create(name, MemfdFlags::CLOEXEC | flags);
    let file = create(MemfdFlags::EXEC).or_else(|_| create(MemfdFlags::empty()))?;
    File::from(file.try_clone()?).write_all(bytes)?;
    Ok(file)
}

/// Returns a `/proc` path through which other local processes can open `file`.
pub(crate) fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into()
}
