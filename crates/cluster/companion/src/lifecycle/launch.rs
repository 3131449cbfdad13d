//! Prepares the executable and the standard streams of a program that is started or restored.

use std::fs::File;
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

/// Fetches the executable and creates the standard streams. `saved` is the state to restore, if
/// there is one. Also returns the companion's ends of the output streams, which must stay open.
pub(super) fn prepare(
    shared: &Shared,
    bundle: &mut Bundle,
    mut program: Program,
    saved: Option<&State>,
    home: Option<&Home>,
) -> Result<(Launch, [OwnedFd; 2])> {
    if saved.is_some() {
        bundle.skip_startup();
    }
    let name = program.arguments[0].clone();
    if let Some(script) = &bundle.manifest.script {
        program.path = script.interpreter.clone().into();
        program.arguments.splice(..1, script.command.clone());
    }
    let executable = bundle.executable(&mut shared.heap.station(), &program.path)?;

    let manifest = &bundle.manifest;
    let stdin = input_stream(shared, &manifest.input, program.input, saved)?;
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
        is_distributed: home.is_some(),
        room: home.map_or(u64::MAX, Home::room),
        is_profiling: home.is_some() && manifest.options.is_profiling,
    };
    Ok((launch, [stdout.companion_end, stderr.companion_end]))
}

/// Creates the program's standard input. `copy` has the contents of a file that the job stores.
fn input_stream(
    shared: &Shared,
    kind: &InputKind,
    copy: Ptr<[u8]>,
    saved: Option<&State>,
) -> Result<OwnedFd> {
    let file = match kind {
        InputKind::Stream | InputKind::Terminal => {
            let position = saved.map_or(0, |state| state.positions.input);
            let (feeder, pipe) = Feeder::new(position).map_err(host_error)?;
            *lock(&shared.input) = Some(feeder);
            return Ok(pipe);
        }
        InputKind::Stored | InputKind::File(InputFile { has_copy: true, .. })
            if saved.is_none() =>
        {
            let file = memory_file(&mut shared.heap.station(), "stdin".as_ref(), copy)?;
            // Opening the file again makes it read-only, and starts at its beginning.
            File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))
        }
        // A checkpoint has the files that the program has open. See also `open_input`.
        _ => File::open("/dev/null"),
    };
    Ok(file.map_err(host_error)?.into())
}

/// Gives a new program the file on standard input instead of its copy. Call this after the
/// rollback, because an earlier execution may have changed the file. Returns a warning if the
/// program must read the copy.
pub(super) fn open_input(
    launch: &mut Launch,
    input: &InputKind,
    root: &Root,
    is_restart: bool,
) -> Result<Option<String>> {
    let InputKind::File(input) = input else {
        return Ok(None);
    };
    let directory = root.duplicate()?;
    let path = plurix_checkpointer::path_of(&directory).join(&input.path);
    let error = match reopen_input(input, &path, is_restart) {
        Ok(file) => {
            launch.streams[0] = file.into();
            return Ok(None);
        }
        Err(error) => error,
    };

    let name = input.path.display();
    let cause = format!("cannot open standard input {name}: {error}");
    if !input.has_copy {
        return Err(Error::Incompatible(format!(
            "{cause}; keep the file unchanged where all hosts see it, or pass it through a pipe"
        )));
    }
    let warning = format!("{cause}; the program reads a copy from the start of the job");
    Ok(Some(warning))
}

/// Opens the file at `path` with the client's flags and offset, if it is still the job's `input`.
fn reopen_input(input: &InputFile, path: &Path, is_restart: bool) -> io::Result<File> {
    // Opening the file first could block, because the name may now belong to a FIFO.
    let found = path.metadata()?;
    let is_unchanged = file_version(&found) == input.version;
    let is_input = if found.ino() == input.inode {
        // The client keeps the inode open during the first start, so its number is not reused.
        is_unchanged || !is_restart
    } else {
        // The user may have copied the job's directory.
        is_unchanged && !input.has_copy
    };
    if !is_input {
        return Err(io::Error::other("it has changed since the job started"));
    }

    let flags = OFlags::from_bits_retain(input.flags) | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, 0.into())?);
    let is_replaced = file.metadata()?.ino() != found.ino();
    file.seek(SeekFrom::Start(input.offset))?;
    if is_replaced {
        return Err(io::Error::other("it has been replaced"));
    }
    Ok(file)
}

/// Gives the program the output files of `root` instead of its pipes. Call this after the
/// rollback. `is_start` is set if the program starts from its beginning.
pub(super) fn pass_outputs(
    launch: &mut Launch,
    settings: &FileSettings,
    root: &Root,
    is_start: bool,
) -> io::Result<()> {
    for (index, output) in settings.outputs.iter().enumerate() {
        let Some((output, file)) = output.as_ref().zip(root.output_file(index)) else {
            continue;
        };
        if is_start {
            output.rewind(file)?;
        }
        launch.streams[1 + index] = file.try_clone()?.into();
    }
    if let Some(dir) = settings.job_directory() {
        for (index, output) in settings.distinct_outputs() {
            // Only `plurix logs` follows the link.
            let _ = output.link(dir, index);
        }
    }
    Ok(())
}

/// The two ends of the program's standard output or standard error.
struct OutputStream {
    companion_end: OwnedFd,
    program_end: OwnedFd,
}

impl OutputStream {
    /// Creates a pseudo-terminal of the given size, or else a pipe.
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
