//! Checks at submission whether an executable can run on this machine as a job.
//!
//! The C library embeds a marker string in every program that links it. It embeds further markers
//! if the program uses an unsupported feature: the linker pulls in the object file with such a
//! marker only if the program references one of its functions.

use std::path::Path;

use crate::JobError;

/// Version of the interface between executables and stations, which equals the protocol version. It
/// must also be raised when the layout of a job's memory or record changes.
pub const INTERFACE: &str = "24";

/// Marker that the C library embeds, followed by the interface version.
const C_MARKER: &[u8] = b"plurix-interface=";
/// Marker in a Rust program that calls `plurix::team::launch`, followed by the interface version.
const RUST_MARKER: &[u8] = b"plurix-rust-interface=";
/// Marker for the use of an unsupported feature, followed by a message.
const UNSUPPORTED_MARKER: &[u8] = b"plurix-refuses=";
/// The reason for rejecting a statically linked C program, phrased to follow its path.
const STATIC_LINKING: &str = "is linked with -static, so the C library's variables cannot be \
                              separated from its own; link it dynamically";
/// The reason for rejecting a C program that uses OpenMP, phrased to follow its path.
const OPENMP: &str = "uses OpenMP, which does not work in a program that is linked with Plurix; \
                      build it without Plurix, and run it unmodified";
/// Maximum length of the text after a marker.
const TEXT_BYTES_MAX: usize = 400;

/// Offset of `e_type` in the ELF header.
const TYPE_OFFSET: usize = 16;
const MACHINE_OFFSET: usize = 18;
const POSITION_INDEPENDENT: u16 = 3;
/// The `e_machine` values and names of common architectures.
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
    /// The Plurix C library.
    C,
    /// The Rust library, entered through [`plurix::team::launch`].
    Rust,
    /// None. The executable runs unmodified, as a [`native`](crate::native) job.
    Native,
}

/// Checks that `bytes` is an executable that can run as a job, and returns its language.
///
/// # Errors
/// Returns a [`JobError`] that explains how to fix the executable.
pub fn check(path: &Path, bytes: &[u8]) -> Result<Language, JobError> {
    let path = path.to_owned();
    let word = |at: usize| Some(u16::from_le_bytes(*bytes.get(at..at + 2)?.first_chunk()?));
    let header = word(TYPE_OFFSET).zip(word(MACHINE_OFFSET));
    let Some((kind, machine)) = header.filter(|_| bytes.starts_with(b"\x7fELF")) else {
        return Err(JobError::NotExecutable(path));
    };
    let found = match MACHINES.iter().find(|known| known.0 == machine) {
        Some((_, name)) => (*name).to_owned(),
        None => format!("ELF machine {machine}"),
    };
    let expected = std::env::consts::ARCH;
    if found != expected {
        return Err(JobError::WrongArchitecture {
            path,
            found,
            expected,
        });
    }
    let c = text_after(bytes, C_MARKER).map(|found| (Language::C, found));
    let rust = || text_after(bytes, RUST_MARKER).map(|found| (Language::Rust, found));
    let Some((language, found)) = c.or_else(rust) else {
        return Ok(Language::Native);
    };
    if language == Language::C && kind == POSITION_INDEPENDENT {
        return Err(JobError::PositionIndependent(path));
    }
    if found != INTERFACE {
        return Err(JobError::WrongInterfaceVersion { path, found });
    }
    let unsupported = match language {
        Language::Rust | Language::Native => None,
        Language::C if !has_interpreter(bytes) => Some(STATIC_LINKING.to_owned()),
        Language::C if memchr::memmem::find(bytes, b"\0GOMP_parallel").is_some() => {
            Some(OPENMP.to_owned())
        }
        Language::C => text_after(bytes, UNSUPPORTED_MARKER),
    };
    match unsupported {
        Some(reason) => Err(JobError::Unsupported { path, reason }),
        None => Ok(language),
    }
}

/// Returns whether the executable has a `PT_INTERP` header, as dynamically linked ones do.
fn has_interpreter(bytes: &[u8]) -> bool {
    const HEADERS_OFFSET: usize = 32;
    const HEADER_BYTES: usize = 56;
    const INTERPRETER: [u8; 4] = [3, 0, 0, 0];
    let begin = bytes.get(HEADERS_OFFSET..).and_then(<[u8]>::first_chunk);
    let begin = begin.map_or(usize::MAX, |begin| u64::from_le_bytes(*begin) as usize);
    let count = bytes.get(56).copied().unwrap_or(0);
    let table = bytes.get(begin..).unwrap_or_default();
    let mut headers = table.chunks_exact(HEADER_BYTES).take(count.into());
    headers.any(|header| header.starts_with(&INTERPRETER))
}

/// Returns the NUL-terminated text that follows `marker`.
fn text_after(bytes: &[u8], marker: &[u8]) -> Option<String> {
    let at = memchr::memmem::find(bytes, marker)?;
    let text = &bytes[at + marker.len()..];
    let text = &text[..text.len().min(TEXT_BYTES_MAX)];
    let end = memchr::memchr(0, text)?;
    Some(String::from_utf8_lossy(&text[..end]).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn elf_file(kind: u16, machine: u16, markers: &str) -> Vec<u8> {
        let mut bytes = vec![0; 64 + 56];
        // One program header, of type `PT_INTERP`.
        (bytes[32], bytes[56], bytes[64]) = (64, 1, 3);
        bytes[..4].copy_from_slice(b"\x7fELF");
        bytes[TYPE_OFFSET..TYPE_OFFSET + 2].copy_from_slice(&kind.to_le_bytes());
        bytes[MACHINE_OFFSET..MACHINE_OFFSET + 2].copy_from_slice(&machine.to_le_bytes());
        bytes.extend_from_slice(markers.as_bytes());
        bytes
    }

    #[test]
    fn interface_version_matches_protocol_and_c_marker() {
        assert_eq!(INTERFACE, plurix_wire::handshake::VERSION.to_string());
        let marker = include_str!("../../capi/c/mark.c");
        assert!(marker.contains(&format!("\"plurix-interface={INTERFACE}\"")));
    }

    #[test]
    fn each_defect_is_reported_with_its_own_error() {
        use JobError::*;
        let native = MACHINES.iter().find(|it| it.1 == std::env::consts::ARCH);
        let native = native.unwrap().0;
        let script = check(Path::new("x"), b"#!/bin/sh");
        assert!(matches!(script, Err(NotExecutable(_))));
        let check =
            |kind, machine, markers: &str| check(Path::new("x"), &elf_file(kind, machine, markers));
        let error = |kind, machine, markers: &str| check(kind, machine, markers).unwrap_err();
        let valid = format!("pplurix-interface={INTERFACE}\0");
        assert!(check(2, native, &valid).is_ok());
        assert!(matches!(error(2, 999, &valid), WrongArchitecture { .. }));
        assert!(matches!(error(3, native, &valid), PositionIndependent(_)));
        assert_eq!(check(2, native, "").unwrap(), Language::Native);
        let rust = format!("plurix-rust-interface={INTERFACE}\0");
        assert_eq!(check(3, native, &rust).unwrap(), Language::Rust);
        let outdated = error(2, native, "plurix-interface=0\0");
        assert!(matches!(outdated, WrongInterfaceVersion { .. }));
        let openmp = error(2, native, &format!("{valid}GOMP_parallel\0"));
        assert!(openmp.to_string().contains("OpenMP"));
        let unsupported = format!("{valid}plurix-refuses=uses threads\0");
        assert_eq!(error(2, native, &unsupported).to_string(), "x uses threads");
    }
}
