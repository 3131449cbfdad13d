//! Prepares the executable and the standard streams of a program that is started or restored.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::{AsRawFd, OwnedFd};

use plurix_jobs::native::Program;
use plurix_process::{Error, Launch, Result, Root};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::bundle::{Bundle, InputKind, Manifest, memory_file};
use crate::checkpoint::State;
use crate::input::Feeder;
use crate::worker::Shared;
use crate::{host_error, lock};

/// Fetches the executable and creates the standard streams. Also returns the other ends of the
/// output streams, which must stay open.
pub(crate) fn prepare(
    shared: &Shared,
    bundle: &mut Bundle,
    mut program: Program,
    saved: Option<&State>,
    is_distributed: bool,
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
    let Manifest {
        input,
        terminals,
        limits,
        umask,
        ..
    } = &bundle.manifest;
    let input = match input {
        InputKind::Stream | InputKind::Terminal => {
            Feeder::new(saved.map_or(0, |it| it.positions.input)).map(|(feeder, stream)| {
                *lock(&shared.input) = Some(feeder);
                stream
            })
        }
        InputKind::Stored if saved.is_none() => {
            let file = memory_file(&mut shared.heap.station(), "stdin".as_ref(), program.input)?;
            File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map(Into::into)
        }
        // A checkpoint has the files that the program has open. See also `open_input`.
        _ => File::open("/dev/null").map(Into::into),
    };
    let [stdout, stderr] = terminals.map(output_stream);
    let (stdout, stderr) = (stdout.map_err(host_error)?, stderr.map_err(host_error)?);
    let launch = Launch {
        executable,
        path: program.path,
        name,
        arguments: program.arguments,
        environment: program.environment,
        limits: limits.clone(),
        umask: *umask,
        streams: [input.map_err(host_error)?, stdout.1, stderr.1],
        is_distributed,
        is_profiling: is_distributed && bundle.manifest.options.is_profiling,
    };
    Ok((launch, [stdout.0, stderr.0]))
}

/// Opens the file on standard input for a new program, if there is one. Call this after the
/// rollback, because an earlier execution may have replaced the file.
pub(crate) fn open_input(launch: &mut Launch, input: &InputKind, root: &Root) -> Result<()> {
    let InputKind::Path(path, offset) = input else {
        return Ok(());
    };
    let file = File::open(plurix_process::path_of(&root.duplicate()?).join(path))
        .and_then(|mut it| it.seek(SeekFrom::Start(*offset)).map(|_| it));
    launch.streams[0] = OwnedFd::from(file.map_err(|error| {
        Error::Incompatible(format!(
            "cannot open the job's standard input {}: {error}; put it on a file system that all \
             hosts share, or pass it through a pipe",
            path.display()
        ))
    })?);
    Ok(())
}

/// Creates a terminal of the given size, or else a pipe. Returns the program's end last.
fn output_stream(terminal: Option<(u16, u16)>) -> io::Result<(OwnedFd, OwnedFd)> {
    let Some((ws_row, ws_col)) = terminal else {
        return io::pipe().map(|(reader, writer)| (reader.into(), writer.into()));
    };
    let (master, slave) = plurix_process::open_terminal()?;
    tcsetwinsize(
        &master,
        Winsize {
            ws_row,
            ws_col,
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )?;
    Ok((master, slave))
}
