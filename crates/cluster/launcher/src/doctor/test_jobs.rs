//! Runs small jobs on this host, with the same commands as a user.
//!
//! The *test program* creates the file `ready`, and then waits for the file `resumed`. To *preempt*
//! a job is to send SIGTERM to `plurix run`, which then takes a checkpoint and exits.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use flate2::read::{GzDecoder, GzEncoder};
#[cfg(target_arch = "x86_64")]
use plurix_companion::TEST_PROGRAM;
use rustix::fs::{Access, access};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::EXIT_PREEMPTED;
use crate::error::{Context, Result, bail};
use crate::hosts::ssh::OWN_EXECUTABLE;

#[cfg(not(target_arch = "x86_64"))]
const TEST_PROGRAM: &[u8] = &[];
const POLL_PERIOD: Duration = Duration::from_millis(10);
/// Time allowed for one command.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout tolerates a busy host. A resumed job may wait that long for its previous worker.
const RUN: &str = "run --quiet --failure-timeout 5s";

/// How a command is expected to end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Success,
    /// The job is preempted as soon as the test program has created the file `ready`.
    Preemption,
}

/// A private directory. Commands run in its subdirectory `work`, which has the test program.
struct Workspace(TempDir);

impl Workspace {
    fn new() -> Result<Self> {
        // The temporary directory may be mounted with `noexec`.
        Self::new_in(&std::env::temp_dir())
            .or_else(|error| Self::new_in(&std::env::home_dir().ok_or(error)?))
            .context("cannot store a test program; set TMPDIR to a directory that allows execution")
    }

    /// Creates a private temporary directory in `parent`, with a working directory that contains
    /// the test program of `plurix doctor`. Fails if `parent` is mounted with `noexec`.
    fn new_in(parent: &Path) -> std::io::Result<Self> {
        let private = fs::Permissions::from_mode(0o700);
        let mut builder = tempfile::Builder::new();
        builder.prefix("plurix-doctor-");
        builder.permissions(private.clone());
        let workspace = Self(builder.tempdir_in(parent)?);
        let program = workspace.path("test-program");
        fs::create_dir(workspace.work_dir())?;
        fs::write(&program, TEST_PROGRAM)?;
        fs::set_permissions(&program, private)?;
        access(&program, Access::EXEC_OK)?;
        Ok(workspace)
    }

    fn work_dir(&self) -> PathBuf {
        self.0.path().join("work")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.work_dir().join(name)
    }

    /// Runs `plurix` with `arguments` in this workspace. Fails with the last lines of its standard
    /// error unless it has the expected `ending`.
    fn run(&self, arguments: &str, ending: Ending) -> Result<()> {
        let mut log = tempfile::tempfile_in(&self.0)?;
        let mut command = Command::new(OWN_EXECUTABLE);
        command.arg0("plurix").args(arguments.split(' '));
        // Clear the environment, because Slurm's variables would spread the job over other hosts.
        command.env_clear().env("TMPDIR", std::env::temp_dir());
        command.current_dir(self.work_dir()).stdin(Stdio::null());
        command.stdout(Stdio::null()).stderr(log.try_clone()?);
        // The job would depend on the files behind them, such as this executable on a remote host.
        plurix_sys::withhold_descriptors_from_children()?;
        let mut child = command.spawn()?;

        let expected_code = match ending {
            Ending::Success => 0,
            Ending::Preemption => EXIT_PREEMPTED,
        };
        let outcome = match self.await_exit(&mut child, ending)? {
            Some(status) if status.code() == Some(expected_code.into()) => return Ok(()),
            Some(status) => status.to_string(),
            None => "timed out".to_owned(),
        };

        log.rewind()?;
        let log = std::io::read_to_string(log)?;
        let lines = Vec::from_iter(log.lines());
        let last = lines[lines.len().saturating_sub(3)..].join("; ");
        bail!(Hosts: "a test job has failed ({outcome}): {last}")
    }

    /// Waits for the exit of `child`, or kills it after `TIMEOUT` and returns `None`. Meanwhile
    /// preempts the job if `ending` calls for that.
    fn await_exit(&self, child: &mut Child, ending: Ending) -> Result<Option<ExitStatus>> {
        let start = Instant::now();
        let mut is_preemption_pending = ending == Ending::Preemption;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(Some(status));
            }
            if start.elapsed() > TIMEOUT {
                child.kill().and_then(|()| child.wait())?;
                return Ok(None);
            }
            if is_preemption_pending && self.path("ready").exists() {
                is_preemption_pending = false;
                kill_process(Pid::from_child(child), Signal::TERM)
                    .context("cannot stop a test job")?;
            } else {
                std::thread::sleep(POLL_PERIOD);
            }
        }
    }
}

/// Runs a team whose stations exchange pages, and which verifies its result.
pub(super) fn team() -> Result<()> {
    Workspace::new()?.run("test-team", Ending::Success)
}

/// Runs the test program with its threads on two stations, and checkpoints and restores it.
pub(super) fn distribute() -> Result<()> {
    let line = format!("{RUN} --stations 2 --always-distribute --dir ../heap ./test-program");
    let workspace = Workspace::new()?;
    workspace.run(&line, Ending::Preemption)?;
    File::create(workspace.path("resumed"))?;
    workspace.run(&line, Ending::Success)
}

/// The objects of a backup: their paths relative to its location, and their contents.
type Objects = Vec<(PathBuf, bytes::Bytes)>;

/// Starts the test program, and preempts it, which writes a backup of its checkpoint. Returns the
/// files of that backup as one compressed archive, from which any host can resume the program.
pub(super) fn checkpoint() -> Result<Vec<u8>> {
    let workspace = Workspace::new()?;
    let backup_options = "--backup-to ../backup --server-option backup-keep=1";
    let line = format!("{RUN} --dir ../heap {backup_options} ./test-program");
    workspace.run(&line, Ending::Preemption)?;

    let objects = read_objects(&workspace.path("../backup"))?;
    let packed = postcard::to_vec(&objects).context("cannot pack a backup")?;
    let mut bytes = Vec::new();
    GzEncoder::new(&packed[..], flate2::Compression::fast()).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads all files below `backup_dir`.
fn read_objects(backup_dir: &Path) -> std::io::Result<Objects> {
    let mut objects = Objects::new();
    let mut pending = vec![backup_dir.to_owned()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(path)? {
                pending.push(entry?.path());
            }
        } else {
            let name = path.strip_prefix(backup_dir).unwrap_or(&path);
            objects.push((name.to_owned(), fs::read(&path)?.into()));
        }
    }
    Ok(objects)
}

/// Unpacks the backup that [`checkpoint`] has returned, possibly on another host, and resumes the
/// test program from it. Fails unless the program then exits successfully.
pub(super) fn resume(checkpoint: &[u8]) -> Result<()> {
    let workspace = Workspace::new()?;
    let mut packed = Vec::new();
    GzDecoder::new(checkpoint).read_to_end(&mut packed)?;
    let mut folders = fs::DirBuilder::new();
    folders.recursive(true).mode(0o700);
    for (name, bytes) in postcard::from_bytes::<Objects>(&packed).context("invalid backup")? {
        let path = workspace.path("../backup").join(name);
        if let Some(parent) = path.parent() {
            folders.create(parent)?;
        }
        fs::write(path, bytes)?;
    }

    workspace.run("restore --from ../backup --dir ../heap", Ending::Success)?;
    // The program created `ready` before its checkpoint, but in another workspace.
    File::create(workspace.path("ready"))?;
    // This lets the program finish. A program that started over would fail on finding `resumed`,
    // so a success proves that it has resumed.
    File::create(workspace.path("resumed"))?;
    workspace.run(
        &format!("{RUN} --dir ../heap ./test-program"),
        Ending::Success,
    )
}
