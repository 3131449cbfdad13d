//! Prepares the executable and the standard streams of a program that is started or restored.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use plurix_checkpointer::distributed::Home;
use plurix_checkpointer::{Error, Launch, Result, Root};
use plurix_jobs::unmodified::Program;
use rustix::fs::OFlags;
use rustix::termios::{Winsize, tcsetwinsize};

use crate::bundle::{Bundle, InputFile, InputKind, file_version, memory_file};
use crate::checkpoint::State;
use crate::file_settings::FileSettings;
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
    let input = match manifest.input {
        InputKind::Stream | InputKind::Terminal => {
            Feeder::new(saved.map_or(0, |it| it.positions.input)).map(|(feeder, stream)| {
                *lock(&shared.input) = Some(feeder);
                stream
            })
        }
        InputKind::Stored | InputKind::File(InputFile { has_copy: true, .. })
            if saved.is_none() =>
        {
            let file = memory_file(&mut shared.heap.station(), "stdin".as_ref(), program.input)?;
            File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map(Into::into)
        }
        // A checkpoint has the files that the program has open. See also `open_input`.
        _ => File::open("/dev/null").map(Into::into),
    };
    let [stdout, stderr] = manifest.terminals.map(output_stream);
    let (stdout, stderr) = (stdout.map_err(host_error)?, stderr.map_err(host_error)?);
    let launch = Launch {
        executable,
        path: program.path,
        name,
        arguments: program.arguments,
        environment: program.environment,
        limits: manifest.limits.clone(),
        umask: manifest.umask,
        streams: [input.map_err(host_error)?, stdout.1, stderr.1],
        is_distributed: home.is_some(),
        room: home.map_or(u64::MAX, Home::room),
        is_profiling: home.is_some() && manifest.options.is_profiling,
    };
    Ok((launch, [stdout.0, stderr.0]))
}

/// Gives a new program the file on standard input in place of its copy. Call this after the
/// rollback, because an earlier execution may have changed the file. Returns a warning if the
/// program must read the copy.
pub(crate) fn open_input(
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
    let open = || {
        // Opening the file first could block, because the name may now belong to a FIFO.
        let found = path.metadata()?;
        let is_unchanged = file_version(&found) == input.version;
        let is_input = match found.ino() == input.inode {
            // The client keeps the inode open during the first start, so its number is not reused.
            true => is_unchanged || !is_restart,
            // The user may have copied the job's directory.
            false => is_unchanged && !input.has_copy,
        };
        if !is_input {
            return Err(io::Error::other("it has changed since the job started"));
        }
        let flags = OFlags::from_bits_retain(input.flags) | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::open(&path, flags, 0.into())?);
        let is_same = file.metadata()?.ino() == found.ino();
        file.seek(SeekFrom::Start(input.offset))?;
        let replaced = || io::Error::other("it has been replaced");
        is_same.then_some(file).ok_or_else(replaced)
    };
    let name = input.path.display();
    let cause = |error| format!("cannot open standard input {name}: {error}");
    match open().map_err(cause) {
        Ok(file) => launch.streams[0] = file.into(),
        Err(cause) if input.has_copy => {
            let warning = format!("{cause}; the program reads a copy from the start of the job");
            return Ok(Some(warning));
        }
        Err(cause) => {
            return Err(Error::Incompatible(format!(
                "{cause}; keep the file unchanged where all hosts see it, or pass it through a pipe"
            )));
        }
    }
    Ok(None)
}

/// Gives the program the output files of `root` in place of its pipes. Call this after the
/// rollback. `is_start` is set if the program starts from its beginning.
pub(crate) fn pass_outputs(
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

/// Creates a terminal of the given size, or else a pipe. Returns the program's end last.
fn output_stream(terminal: Option<(u16, u16)>) -> io::Result<(OwnedFd, OwnedFd)> {
    let Some((ws_row, ws_col)) = terminal else {
        return io::pipe().map(|(reader, writer)| (reader.into(), writer.into()));
    };
    let (master, slave) = plurix_checkpointer::open_terminal()?;
    let size = Winsize {
        ws_row,
        ws_col,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    tcsetwinsize(&master, size)?;
    Ok((master, slave))
}
