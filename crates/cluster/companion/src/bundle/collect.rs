//! Builds the bundle on the submitting host: finds the interpreter, the loader and the libraries.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use object::read::elf::{ElfFile64, ProgramHeader as _};
use plurix_checkpointer::CpuFeatures;
use rustix::fs::Mode;
use rustix::stdio::{stderr, stdout};

use super::{
    BundleError, BundleOptions, DynamicLoader, FORMAT, LOADER_CACHE, Manifest, Script,
    StoredLibrary, TerminalSize, script,
};
use crate::InheritedDescriptors;

/// Packs the program at `path` into a *bundle*, from which a host can run it without having its
/// files. `contents` are those of the ELF file or the script at `path`.
///
/// The bundle has the length of a manifest, the manifest, and then the executable (for a script,
/// its interpreter), the script, the dynamic loader and the libraries. The manifest locates these
/// files. It also has the job's `options`, the kind of its standard `input`, and the settings that
/// the program inherits from this process.
///
/// # Errors
/// [`BundleError::Unsupported`] for a setuid executable, or a missing library or interpreter.
pub fn bundle(
    path: &Path,
    contents: Vec<u8>,
    input: &crate::Input,
    descriptors: &InheritedDescriptors,
    options: BundleOptions,
) -> Result<Vec<u8>, BundleError> {
    // Find the ELF file to execute: the program itself, or the interpreter of a script.
    let mut interpreter = if script::is_script(&contents) {
        Some(script::resolve(path)?)
    } else {
        None
    };
    // `files` concatenates the files, and the manifest records the byte range of each.
    let (elf_path, mut files) = match &mut interpreter {
        Some(it) => (it.path().to_owned(), std::mem::take(&mut it.elf)),
        None => (path.to_owned(), contents),
    };
    let elf_path = elf_path.as_path();
    reject_setuid(elf_path)?;
    let loader_path_range = find_loader_path(elf_path, &files)?;

    let mut manifest = Manifest {
        executable: 0..files.len(),
        script: None,
        loader: None,
        libraries: Vec::new(),
        options,
        input: input.kind.clone(),
        descriptors: descriptors.clone(),
        // The program sees terminals only if this process stays to print its output.
        terminals: if options.is_attached {
            [stdout(), stderr()].map(terminal_size)
        } else {
            [None, None]
        },
        limits: plurix_checkpointer::limits().map_err(file_error(elf_path))?,
        umask: umask(),
        // The host that runs the job compares its CPU and its working directory with these.
        cpu: CpuFeatures::of_host(),
        directory_inode: fs::metadata(".").map_err(file_error(Path::new(".")))?.ino(),
    };

    if let Some(interpreter) = &interpreter {
        manifest.script = Some(append_script(&mut files, path, interpreter)?);
    }

    // A static executable has neither a loader nor libraries.
    if let Some(path_range) = loader_path_range {
        let loader = &PathBuf::from(OsStr::from_bytes(&files[path_range.clone()]));
        manifest.loader = Some(DynamicLoader {
            contents: append_file(&mut files, loader)?,
            path_range,
        });
        manifest.libraries = append_libraries(&mut files, loader, elf_path)?;
    }

    let encoded_manifest = FORMAT
        .encode(&manifest)
        .map_err(|error| unsupported(elf_path, error.to_string()))?;
    Ok(prepend_manifest(encoded_manifest, files))
}

/// Puts the encoded `manifest` and its length before the bundle's `files`.
fn prepend_manifest(manifest: Vec<u8>, mut files: Vec<u8>) -> Vec<u8> {
    let length = (manifest.len() as u64).to_le_bytes();
    // Inserting in place avoids a second buffer, whose page faults would delay the job's start.
    files.splice(..0, length.into_iter().chain(manifest));
    files
}

fn unsupported(path: &Path, reason: String) -> BundleError {
    BundleError::Unsupported(path.to_owned(), reason)
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> BundleError {
    move |error| BundleError::File(path.to_owned(), error)
}

/// Fails if the executable at `path` is setuid or setgid, because its copy would not be.
fn reject_setuid(path: &Path) -> Result<(), BundleError> {
    let mode = fs::metadata(path).map_err(file_error(path))?.mode();
    if mode & (Mode::SUID | Mode::SGID).bits() != 0 {
        let reason = "is setuid or setgid, which has no effect under Plurix; run a copy without \
                      those bits";
        return Err(unsupported(path, reason.to_owned()));
    }
    Ok(())
}

/// Returns the byte range within the ELF file `contents` that holds the path of its dynamic loader
/// (the `PT_INTERP` segment), or `None` for a static executable. The range lets a host replace that
/// path later. `path` is only used in errors.
fn find_loader_path(path: &Path, contents: &[u8]) -> Result<Option<Range<usize>>, BundleError> {
    let elf = ElfFile64::<object::Endianness>::parse(contents)
        .map_err(|error| unsupported(path, format!("is not a valid executable: {error}")))?;
    for header in elf.elf_program_headers() {
        if let Ok(Some(name)) = header.interpreter(elf.endian(), contents) {
            let start = header.p_offset(elf.endian()) as usize;
            return Ok(Some(start..start + name.len()));
        }
    }
    Ok(None)
}

/// Appends the file at `path` to `files`, and returns its range there.
fn append_file(files: &mut Vec<u8>, path: &Path) -> Result<Range<usize>, BundleError> {
    let start = files.len();
    let mut file = File::open(path).map_err(file_error(path))?;
    io::copy(&mut file, files).map_err(file_error(path))?;
    Ok(start..files.len())
}

/// Appends the script at `path` to `files`, and returns its entry for the manifest.
fn append_script(
    files: &mut Vec<u8>,
    path: &Path,
    interpreter: &script::Interpreter,
) -> Result<Script, BundleError> {
    let interpreter_path = interpreter.path();
    let canonical_path = interpreter_path
        .canonicalize()
        .map_err(file_error(interpreter_path))?;
    Ok(Script {
        interpreter: canonical_path.into(),
        command: interpreter.command.clone(),
        contents: Some(append_file(files, path)?),
    })
}

/// Appends the shared libraries that the dynamic `loader` loads for `executable` to the bundle's
/// `files`. Returns the original path of each, with its range in `files`.
///
/// `/etc/ld.so.cache` is stored like a library, so that the loader looks for the same paths on
/// other hosts.
fn append_libraries(
    files: &mut Vec<u8>,
    loader: &Path,
    executable: &Path,
) -> Result<Vec<StoredLibrary>, BundleError> {
    let mut paths = list_libraries(loader, executable)
        .map_err(|error| unsupported(executable, format!("cannot be loaded: {error}")))?;
    // The loader lists itself, but the caller has stored it already.
    paths.retain(|path| path != loader);
    if Path::new(LOADER_CACHE).exists() {
        paths.push(LOADER_CACHE.into());
    }

    let mut libraries = Vec::new();
    for path in paths {
        libraries.push(StoredLibrary {
            contents: append_file(files, &path)?,
            path: path.into(),
        });
    }
    Ok(libraries)
}

/// Asks the dynamic loader which libraries it loads for the executable at `path`.
fn list_libraries(loader: &Path, path: &Path) -> io::Result<Vec<PathBuf>> {
    let path = path.canonicalize()?;
    let output = Command::new(loader).arg("--list").arg(path).output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(message.trim()));
    }
    let lines = output.stdout.split(|byte| *byte == b'\n');
    // The vDSO is listed too, but is not a file.
    let paths = lines.filter_map(library_path).filter(|path| path.is_file());
    Ok(paths.collect())
}

/// Parses a line of `ld.so --list`, which is `NAME => PATH (ADDRESS)` or `PATH (ADDRESS)`.
fn library_path(line: &[u8]) -> Option<PathBuf> {
    const ARROW: &[u8] = b" => ";
    let before_address = &line[..memchr::memrchr(b'(', line)?];
    let path = match memchr::memmem::find(before_address, ARROW) {
        Some(arrow) => &before_address[arrow + ARROW.len()..],
        None => before_address,
    };
    Some(OsStr::from_bytes(path.trim_ascii()).into())
}

/// Returns the umask of this process, which the kernel reveals only when it is replaced.
fn umask() -> u32 {
    let mask = rustix::process::umask(Mode::RWXO);
    rustix::process::umask(mask);
    mask.as_raw_mode()
}

/// Returns the size of the terminal `stream`, or `None` if it is not a terminal.
fn terminal_size(stream: BorrowedFd<'_>) -> Option<TerminalSize> {
    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    Some(TerminalSize {
        rows: size.ws_row,
        columns: size.ws_col,
    })
}
