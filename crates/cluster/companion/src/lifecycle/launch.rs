//! Prepares the executable and the standard streams of a program that is started or restored.
//!
//! The *heap* is the cluster's shared storage, and a *station* is one of its compute nodes. The
//! job's *bundle* in the heap has its executable, its libraries, and a *manifest* of its settings.
//! The *companion* is this process, which traces the program. It is the program's *home* if it runs
//! some of the threads on other stations.

use std::fs::{File, Metadata};
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use plurix::Ptr;
use plurix_checkpointer::distributed::Home;
use plurix_checkpointer::{Error, Launch, Result, Root};
use plurix_jobs::unmodified::Program;
use rustix::fs::OFlags;
use rustix::termios::{Winsize, tcsetwinsize};

use crate::bundle::{Bundle, InputFile, InputKind, TerminalSize, file_version, memory_file};
use crate::checkpoint::State;
use crate::file_settings::FileSettings;
use crate::shared_state::Shared;
use crate::streams::stdin_feeder::Feeder;
use crate::{host_error, lock};

/// Whether a program that starts from its beginning has been started before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Execution {
    First,
    Restart,
}

/// Assembles what is needed to start or restore `program`, and creates its standard streams. The
/// executable is empty until [`Bundle::fetch_executable`] fills it. `saved` is the checkpoint's
/// state for a restore, and `home` is set if the program's threads may run on several stations.
///
/// Also returns this process's ends of the two output streams, which must stay open.
pub(super) fn prepare(
    shared: &Shared,
    bundle: &mut Bundle,
    mut program: Program,
    saved: Option<&State>,
    home: Option<&Home>,
) -> Result<(Launch, [OwnedFd; 2])> {
    if saved.is_some() {
        // A restored program has already loaded its libraries and opened its script.
        bundle.skip_startup();
    }

    // The process is named after the user's command, even if an interpreter replaces that below.
    let name = program.arguments[0].clone();
    // A script runs as an argument of its interpreter, which is the bundled executable.
    if let Some(script) = &bundle.manifest.script {
        program.path = script.interpreter.clone().into();
        program.arguments.splice(..1, script.command.clone());
    }
    let executable = bundle.create_executable(&program.path)?;

    let manifest = &bundle.manifest;
    let stdin = create_stdin(shared, &manifest.input, program.input, saved)?;
    let [stdout_terminal, stderr_terminal] = manifest.terminals;
    let stdout = OutputStream::create(stdout_terminal).map_err(host_error)?;
    let stderr = OutputStream::create(stderr_terminal).map_err(host_error)?;
    let launch = Launch {
        executable,
        path: program.path,
        name,
        arguments: program.arguments,
        environment: program.environment,
        limits: manifest.limits.clone(),
        umask: manifest.umask,
        streams: [stdin, stdout.program_end, stderr.program_end],
        descriptors: Vec::new(),
        orphans: manifest.options.orphans,
        cpu_level: manifest.options.cpu_level,
        is_distributed: home.is_some(),
        // The other stations have not connected yet.
        resources: Default::default(),
        // The bytes that a restore may load on this host. Only a distributed program has a limit.
        room: home.map_or(u64::MAX, Home::room),
        is_profiling: home.is_some() && manifest.options.is_profiling,
    };
    Ok((launch, [stdout.companion_end, stderr.companion_end]))
}

/// Creates the descriptor for the standard input of a program that starts, or that is restored from
/// `saved`:
///
/// - A stream or a terminal becomes a pipe. Its feeder, which supplies the input from the
///   checkpoint's position on, is left in `shared` for the stream thread.
/// - If a file's contents were stored with the job, as `copy`, a starting program gets them as an
///   in-memory file.
/// - In all other cases the result is `/dev/null`.
fn create_stdin(
    shared: &Shared,
    kind: &InputKind,
    copy: Ptr<[u8]>,
    saved: Option<&State>,
) -> Result<OwnedFd> {
    if matches!(kind, InputKind::Stream | InputKind::Terminal) {
        let position = saved.map_or(0, |state| state.positions.input);
        let (feeder, pipe) = Feeder::new(position).map_err(host_error)?;
        *lock(&shared.input) = Some(feeder);
        return Ok(pipe);
    }

    // A `Stored` file exists only as its copy. A `File` has a name, and may also have a copy.
    let has_copy = matches!(
        kind,
        InputKind::Stored | InputKind::File(InputFile { has_copy: true, .. })
    );
    let is_starting = saved.is_none();
    let file = if has_copy && is_starting {
        let in_memory = memory_file(&mut shared.heap.station(), "stdin".as_ref(), copy)?;
        // Opening the file again makes it read-only, and starts at its beginning.
        File::open(format!("/proc/self/fd/{}", in_memory.as_raw_fd()))
    } else {
        // Unless the input is empty, this is only a placeholder. A restore reopens the program's
        // files itself, and for a starting program `open_input` substitutes the named file.
        File::open("/dev/null")
    };
    Ok(file.map_err(host_error)?.into())
}

/// If the standard input of a starting program is a named file, opens it relative to the working
/// directory `root`, and puts it into `launch`. Call this after the files have been rolled back,
/// because an earlier execution may have changed the file.
///
/// If the file is missing or has changed, `launch` keeps the copy that was stored with the job, and
/// this returns a warning. Without such a copy, it fails.
pub(super) fn open_input(
    launch: &mut Launch,
    input: &InputKind,
    root: &Root,
    execution: Execution,
) -> Result<Option<String>> {
    let InputKind::File(input) = input else {
        return Ok(None);
    };
    // Resolve the path through the directory's descriptor in `/proc`.
    let directory = root.duplicate()?;
    let path = plurix_checkpointer::path_of(&directory).join(&input.path);
    match reopen_input(input, &path, execution) {
        Ok(file) => {
            launch.streams[0] = file.into();
            Ok(None)
        }
        Err(error) => fall_back_to_copy(input, &error).map(Some),
    }
}

/// Returns the warning that the program reads the stored copy of `input`, because opening the file
/// has failed with `error`. Fails if there is no copy.
fn fall_back_to_copy(input: &InputFile, error: &io::Error) -> Result<String> {
    let name = input.path.display();
    let cause = format!("cannot open standard input {name}: {error}");
    if !input.has_copy {
        return Err(Error::Incompatible(format!(
            "{cause}; keep the file unchanged where all hosts see it, or pass it through a pipe"
        )));
    }
    let warning = format!("{cause}; the program reads a copy from the start of the job");
    Ok(warning)
}

/// Opens the file at `path` as the program's standard input, with the flags and the offset that it
/// had at submission. Fails unless the file can stand for the one that `input` describes.
fn reopen_input(input: &InputFile, path: &Path, execution: Execution) -> io::Result<File> {
    // Check before opening: the name may now belong to a FIFO, on which `open` would block.
    let found = path.metadata()?;
    if !can_stand_for(&found, input, execution) {
        return Err(io::Error::other("it has changed since the job started"));
    }

    let flags = OFlags::from_bits_retain(input.flags) | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, 0.into())?);
    // Another file may have replaced this one between the check above and the `open`.
    let is_replaced = file.metadata()?.ino() != found.ino();
    file.seek(SeekFrom::Start(input.offset))?;
    if is_replaced {
        return Err(io::Error::other("it has been replaced"));
    }
    Ok(file)
}

/// Returns whether the program may read the `found` file as the submitted `input`.
fn can_stand_for(found: &Metadata, input: &InputFile, execution: Execution) -> bool {
    let has_same_size_and_time = file_version(found) == input.version;
    if found.ino() == input.inode {
        // During the first execution the submitting command keeps the file open, so the inode
        // number cannot have been reused, and suffices as proof.
        has_same_size_and_time || execution == Execution::First
    } else {
        // The user may have copied the job's directory, so accept another file that looks the same,
        // unless the job has stored the original contents, which are the safer choice.
        has_same_size_and_time && !input.has_copy
    }
}

/// If standard output or standard error is redirected to a file, replaces its pipe in `launch` with
/// that file, so that the program writes it directly. Also links to the file from the job's `--dir`
/// (its data directory), for `plurix logs`. Call this after the files have been rolled back.
///
/// `settings` describes the output files, and `root`, the job's working directory, holds their open
/// descriptors.
///
/// `saved` is the state to restore. Without one, the program starts from its beginning, so the
/// files are positioned where its output starts.
pub(super) fn pass_outputs(
    launch: &mut Launch,
    settings: &FileSettings,
    root: &Root,
    saved: Option<&State>,
) -> io::Result<()> {
    for (index, output) in settings.outputs.iter().enumerate() {
        let (Some(output), Some(file)) = (output, root.output_file(index)) else {
            // This stream keeps its pipe.
            continue;
        };
        let is_starting = saved.is_none();
        if is_starting {
            output.rewind(file)?;
        }
        // Stream 0 is standard input.
        launch.streams[1 + index] = file.try_clone()?.into();
    }
    link_outputs(settings);
    Ok(())
}

/// Links to the output files from the job's `--dir`, if it has one.
fn link_outputs(settings: &FileSettings) {
    let Some(dir) = settings.job_directory() else {
        return;
    };
    // If both streams share a file, it gets only one link.
    for (index, output) in settings.distinct_outputs() {
        // A missing link must not fail the job.
        let _ = output.link(dir, index);
    }
}

/// The two ends of the program's standard output or standard error.
struct OutputStream {
    companion_end: OwnedFd,
    program_end: OwnedFd,
}

impl OutputStream {
    /// Creates the channel for one of the program's output streams: a pseudo-terminal if the user's
    /// stream is a `terminal`, so that the program behaves as it would there, and otherwise a pipe.
    fn create(terminal: Option<TerminalSize>) -> io::Result<Self> {
        let Some(terminal) = terminal else {
            let (reader, writer) = io::pipe()?;
            return Ok(Self {
                companion_end: reader.into(),
                program_end: writer.into(),
            });
        };
        let (master, slave) = plurix_checkpointer::open_terminal()?;
        let size = Winsize {
            ws_row: terminal.rows,
            ws_col: terminal.columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        tcsetwinsize(&master, size)?;
        Ok(Self {
            companion_end: master,
            program_end: slave,
        })
    }
}
