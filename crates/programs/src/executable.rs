//! What can be said of an executable before it runs: whether it can run here, and as several processes.
//!
//! The C library leaves texts in each program that is linked with it, and more of them where a program uses what cannot
//! work: such an object is taken from the library only if the program names its functions.

use std::path::Path;

use crate::ProgramError;

/// Which interface programs and stations share: the version of the protocol. Whoever changes the layout of a program's memory or of its record
/// raises that, too.
pub const INTERFACE: &str = "22";

/// What the C library leaves in a program, with the interface behind it.
const MARK: &[u8] = b"plurix-interface=";
/// The same in a Rust program that calls `plurix::team::launch`.
const RUST_MARK: &[u8] = b"plurix-rust-interface=";
/// And where it uses what cannot work, with what to change behind it.
const REFUSAL: &[u8] = b"plurix-refuses=";
/// No text of a mark is longer.
const TEXT_BYTES_MAX: usize = 400;

/// Where the ELF header says what the file is.
const TYPE_AT: usize = 16;
const MACHINE_AT: usize = 18;
const POSITION_INDEPENDENT: u16 = 3;
/// Names of processors that are likely to be met.
const MACHINES: [(u16, &str); 5] = [
    (62, "x86_64"),
    (183, "aarch64"),
    (3, "x86"),
    (243, "riscv64"),
    (21, "powerpc64"),
];

/// Which Plurix runtime an executable is linked with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Language {
    /// The C library.
    C,
    /// [`plurix::team::launch`].
    Rust,
}

/// Checks the bytes of an executable.
///
/// # Errors
/// Each says what to change.
pub fn check(path: &Path, bytes: &[u8]) -> Result<Language, ProgramError> {
    let path = || path.to_owned();
    let word = |at: usize| Some(u16::from_le_bytes(*bytes.get(at..at + 2)?.first_chunk()?));
    let (Some(kind), Some(machine)) = (word(TYPE_AT), word(MACHINE_AT)) else {
        return Err(ProgramError::NotExecutable(path()));
    };
    if !bytes.starts_with(b"\x7fELF") {
        return Err(ProgramError::NotExecutable(path()));
    }
    let name = MACHINES.iter().find(|known| known.0 == machine);
    let found = name.map_or_else(
        || format!("processor {machine}"),
        |known| known.1.to_owned(),
    );
    let own = std::env::consts::ARCH;
    if found != own {
        let path = path();
        return Err(ProgramError::OtherArchitecture { path, found, own });
    }
    let c = text_behind(bytes, MARK).map(|found| (Language::C, found));
    let rust = || text_behind(bytes, RUST_MARK).map(|found| (Language::Rust, found));
    let Some((language, found)) = c.or_else(rust) else {
        return Err(ProgramError::NotLinked(path()));
    };
    if language == Language::C && kind == POSITION_INDEPENDENT {
        return Err(ProgramError::PositionIndependent(path()));
    }
    if found != INTERFACE {
        let path = path();
        return Err(ProgramError::OtherInterface { path, found });
    }
    if language == Language::Rust {
        return Ok(language);
    }
    if !has_interpreter(bytes) {
        let what = "is linked with -static, so that the C library's memory cannot be told from its own; link it without \
                    that";
        let what = what.to_owned();
        return Err(ProgramError::Refused { path: path(), what });
    }
    match text_behind(bytes, REFUSAL) {
        Some(what) => Err(ProgramError::Refused { path: path(), what }),
        None => Ok(language),
    }
}

/// Whether the system's loader has a part in it, as in all programs with shared libraries.
fn has_interpreter(bytes: &[u8]) -> bool {
    const HEADERS_AT: usize = 32;
    const HEADER_BYTES: usize = 56;
    const INTERPRETER: [u8; 4] = [3, 0, 0, 0];
    let begin = bytes
        .get(HEADERS_AT..)
        .and_then(|bytes| bytes.first_chunk());
    let begin = begin.map_or(usize::MAX, |begin| u64::from_le_bytes(*begin) as usize);
    let count = bytes.get(56).copied().unwrap_or(0);
    let headers = bytes
        .get(begin..)
        .unwrap_or_default()
        .chunks_exact(HEADER_BYTES);
    headers
        .take(count.into())
        .any(|header| header.starts_with(&INTERPRETER))
}

/// The text behind a mark, up to its zero.
fn text_behind(bytes: &[u8], mark: &[u8]) -> Option<String> {
    let at = memchr::memmem::find(bytes, mark)?;
    let text = &bytes[at + mark.len()..];
    let text = &text[..text.len().min(TEXT_BYTES_MAX)];
    let end = memchr::memchr(0, text)?;
    Some(String::from_utf8_lossy(&text[..end]).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(kind: u16, machine: u16, texts: &str) -> Vec<u8> {
        let mut bytes = vec![0; 64 + 56];
        // One program header, which names an interpreter.
        (bytes[32], bytes[56], bytes[64]) = (64, 1, 3);
        bytes[..4].copy_from_slice(b"\x7fELF");
        bytes[TYPE_AT..TYPE_AT + 2].copy_from_slice(&kind.to_le_bytes());
        bytes[MACHINE_AT..MACHINE_AT + 2].copy_from_slice(&machine.to_le_bytes());
        bytes.extend_from_slice(texts.as_bytes());
        bytes
    }

    #[test]
    fn a_program_says_which_protocol_it_speaks() {
        assert_eq!(INTERFACE, plurix_wire::handshake::VERSION.to_string());
        let mark = include_str!("../../capi/c/mark.c");
        assert!(mark.contains(&format!("\"plurix-interface={INTERFACE}\"")));
    }

    #[test]
    fn each_hindrance_is_told_by_its_name() {
        use ProgramError::*;
        let own = MACHINES
            .iter()
            .find(|known| known.1 == std::env::consts::ARCH);
        let own = own.unwrap().0;
        let fine = format!("pplurix-interface={INTERFACE}\0");
        let check = |bytes: &[u8]| check(Path::new("x"), bytes);
        assert!(check(&program(2, own, &fine)).is_ok());
        assert!(matches!(check(b"#!/bin/sh"), Err(NotExecutable(_))));
        assert!(matches!(
            check(&program(2, 999, &fine)),
            Err(OtherArchitecture { .. })
        ));
        assert!(matches!(
            check(&program(3, own, &fine)),
            Err(PositionIndependent(_))
        ));
        assert!(matches!(check(&program(2, own, "")), Err(NotLinked(_))));
        let rust = format!("plurix-rust-interface={INTERFACE}\0");
        assert_eq!(check(&program(3, own, &rust)).unwrap(), Language::Rust);
        let other = "plurix-interface=0\0";
        assert!(matches!(
            check(&program(2, own, other)),
            Err(OtherInterface { .. })
        ));
        let refused = format!("{fine}plurix-refuses=uses threads\0");
        let error = check(&program(2, own, &refused)).unwrap_err();
        assert_eq!(error.to_string(), "x uses threads");
    }
}
