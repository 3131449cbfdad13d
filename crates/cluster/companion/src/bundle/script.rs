//! Finds the interpreter of a script by the rules of `execve(2)` and `execvp(3)`.
//!
//! The kernel cannot do this, because the job runs a stored copy of the interpreter.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{Access, access};

use crate::BundleError;

/// The kernel's limits for the length of a `#!` line and for the number of nested scripts.
const LINE_BYTES_MAX: usize = 255;
const DEPTH_MAX: usize = 5;

pub(crate) fn is_script(contents: &[u8]) -> bool {
    !contents.starts_with(b"\x7fELF")
}

/// The executable that runs a script.
pub(super) struct Interpreter {
    /// The command that runs the script. Its first word is the interpreter's path.
    pub(super) command: Vec<OsString>,
    /// The contents of the interpreter.
    pub(super) elf: Vec<u8>,
}

impl Interpreter {
    pub(super) fn path(&self) -> &Path {
        Path::new(&self.command[0])
    }
}

/// Finds the ELF executable that runs `script`, and the command line for it, as `execve` would. An
/// interpreter may itself be a script, so this follows up to `DEPTH_MAX` nested `#!` lines.
pub(super) fn resolve(script: &Path) -> Result<Interpreter, BundleError> {
    let unsupported = |reason| BundleError::Unsupported(script.to_owned(), reason);
    // While the command's first word names a script, prepend the words of that script's `#!` line.
    let mut command = vec![OsString::from(script)];
    for depth in 0..=DEPTH_MAX {
        let path = &command[0];
        let is_interpreter = depth > 0;
        let contents = read_if_executable(path).map_err(|error| {
            unsupported(if is_interpreter {
                format!("needs the interpreter {path:?}: {error}; correct its #! line")
            } else {
                "is not executable; use 'chmod +x', or name its interpreter first".to_owned()
            })
        })?;
        if !is_script(&contents) {
            return Ok(Interpreter {
                command,
                elf: contents,
            });
        }
        command = match parse_shebang(&contents) {
            Some(words) => [words, command].concat(),
            // `execvp` passes a file without a `#!` line to the shell.
            None => vec!["/bin/sh".into(), script.into()],
        };
    }
    let reason = format!("has more than {DEPTH_MAX} nested interpreters; correct its #! line");
    Err(unsupported(reason))
}

fn read_if_executable(path: &OsStr) -> io::Result<Vec<u8>> {
    access(path, Access::EXEC_OK)?;
    fs::read(path)
}

/// Parses a `#!` line into a path and at most one argument, which may contain blanks.
fn parse_shebang(contents: &[u8]) -> Option<Vec<OsString>> {
    let head = contents[..contents.len().min(LINE_BYTES_MAX)].strip_prefix(b"#!")?;
    let line = trim(head.split(|it| b"\n\0".contains(it)).next()?)?;
    let words = line.splitn(2, is_blank).filter_map(trim);
    Some(words.map(|it| OsStr::from_bytes(it).into()).collect())
}

fn is_blank(byte: &u8) -> bool {
    b" \t".contains(byte)
}

/// Removes the blanks around `text`. Returns `None` if nothing remains.
fn trim(text: &[u8]) -> Option<&[u8]> {
    let first = text.iter().position(|byte| !is_blank(byte))?;
    let last = text.iter().rposition(|byte| !is_blank(byte))?;
    Some(&text[first..=last])
}
