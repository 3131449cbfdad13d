//! Starts the worker processes of a job on this machine.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use plurix::team::job::{self, environment};
use plurix::{Result, Station};
use rustix::fs::{MemfdFlags, memfd_create};

use crate::SlotRunnerOptions;
use crate::record::Record;
use crate::rust_job::Capture;
use crate::submit::Invocation;
use crate::supervisor::Channel;
use crate::unmodified::{COMPANION_COMMAND, UnmodifiedState};

/// A job's executable, invocation and input, as available on this machine.
#[derive(Debug)]
pub(crate) struct Executable {
    invocation: Invocation,
    path: PathBuf,
    /// The open file that `path` refers to.
    _file: Option<OwnedFd>,
    input: Option<File>,
    /// `None` unless this is a Rust job.
    rust: Option<job::Settings>,
}

impl Executable {
    /// Opens the executable at its submitted path if its checksum matches, and otherwise downloads
    /// it from the heap.
    pub(crate) fn load(station: &mut Station, record: &Record) -> Result<Self> {
        if station.transaction(|tx| UnmodifiedState::exists(tx, record.number))? {
            return Ok(Self::companion());
        }
        let mut read = |from| -> Result<Vec<u8>> {
            let chunks: Result<Vec<_>> = station.read_chunks(from).collect();
            Ok(chunks?.concat())
        };
        let invocation = Invocation::decode(&read(record.invocation)?);
        let input = match record.input.is_null() {
            true => None,
            false => memory_file("plurix-input", &read(record.input)?).ok(),
        };
        let is_same = |mut file: &File| {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).is_ok()
                && bytes.len() == record.executable.len()
                && u64::from(crc32fast::hash(&bytes)) == record.executable_crc
        };
        // The file stays open, so that a restarted worker never runs a rebuilt executable.
        let file = match File::open(&invocation.path).ok().filter(is_same) {
            Some(file) => Some(file.into()),
            None => memory_file("plurix-program", &read(record.executable)?).ok(),
        };
        let is_rust =
            station.transaction(|tx| Ok(job::State::find(tx, record.number)?.is_some()))?;
        let path = file.as_ref().map(path_of);
        Ok(Self {
            path: path.unwrap_or_else(|| invocation.path.clone().into()),
            invocation,
            _file: file,
            input: input.map(File::from),
            rust: is_rust.then(|| record.rust_settings()),
        })
    }

    /// Returns the worker of an unmodified job, which fetches the job's program automatically.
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
        }
    }

    /// Starts a worker process.
    pub(crate) fn start(
        &self,
        options: &SlotRunnerOptions,
        (number, slot_index): (u64, usize),
    ) -> io::Result<(Child, Channel)> {
        use environment::{JOB, JOIN, PARENT, SLOT};
        let input = match &self.input {
            // Reopen the file, so that each process reads it from the beginning.
            Some(input) => File::open(path_of(input))?.into(),
            None => Stdio::null(),
        };
        let mut command = Command::new(&self.path);
        command.arg0(&self.invocation.name);
        command.args(&self.invocation.arguments);
        command.env_clear().stdin(input).process_group(0);
        for text in &self.invocation.environment {
            let mut parts = text.as_bytes().splitn(2, |byte| *byte == b'=');
            let mut next = || OsStr::from_bytes(parts.next().unwrap_or_default());
            command.env(next(), next());
        }
        command
            .envs(options.security_env.clone())
            .env(JOIN, options.address.to_string())
            .env(JOB, number.to_string())
            .env(SLOT, slot_index.to_string())
            .env(PARENT, std::process::id().to_string());
        let directory = Path::new(&self.invocation.directory);
        // Not a temporary directory, where other users could supply the job's input files.
        let root = Path::new("/");
        command.current_dir(if directory.is_dir() { directory } else { root });
        let channel = if let Some(settings) = &self.rust {
            command.env(environment::TEAM, settings.to_string());
            Channel::Files(Capture::attach(&mut command)?)
        } else {
            let (reader, writer) = io::pipe()?;
            command.stdout(writer.try_clone()?).stderr(writer);
            Channel::Pipe(reader)
        };
        let path = self.invocation.path.display();
        let child = command.spawn();
        let child = child.map_err(|error| io::Error::other(format!("cannot run {path}: {error}")));
        Ok((child?, channel))
    }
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
