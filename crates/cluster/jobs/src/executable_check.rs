//! Checks at submission whether an executable can run on this machine as a job.

use std::path::Path;

use crate::JobError;

/// Version of the interface between executables and stations, which equals the protocol version. It
/// must also be raised when the layout of a job's record changes.
pub const INTERFACE: &str = "41";

/// Marker in a Rust program that calls `plurix::team::launch`, followed by the interface version.
const RUST_MARKER: &[u8] = b"plurix-rust-interface=";
/// Maximum length of the text after a marker.
const TEXT_BYTES_MAX: usize = 400;

/// Offset of `e_machine` in the ELF header.
const MACHINE_OFFSET: usize = 18;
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
    /// The Rust library, entered through [`plurix::team::launch`].
    Rust,
    /// None. The executable runs unmodified, as an [`unmodified`](crate::unmodified) job.
    Unmodified,
}

/// Checks that `bytes`, the contents of the file at `path`, can run as a job on this machine.
/// Returns whether it is a Rust program that uses the Plurix library, or runs unmodified.
///
/// # Errors
/// Returns a [`JobError`] that explains how to fix the executable.
pub fn check(path: &Path, bytes: &[u8]) -> Result<Language, JobError> {
    let path = path.to_owned();
    let Some(machine) = elf_machine(bytes) else {
        if is_script(bytes) {
            return Ok(Language::Unmodified);
        }
        return Err(JobError::NotExecutable(path));
    };
    let found = match MACHINES.iter().find(|(known, _)| *known == machine) {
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

    // The library embeds a marker in each program that uses it, followed by its version.
    match text_after(bytes, RUST_MARKER) {
        None => Ok(Language::Unmodified),
        Some(found) if found == INTERFACE => Ok(Language::Rust),
        Some(found) => Err(JobError::WrongInterfaceVersion { path, found }),
    }
}

/// Returns the `e_machine` field of the file `bytes`, or `None` if it is not an ELF file.
fn elf_machine(bytes: &[u8]) -> Option<u16> {
    if !bytes.starts_with(b"\x7fELF") {
        return None;
    }
    let field = bytes.get(MACHINE_OFFSET..)?.first_chunk()?;
    Some(u16::from_le_bytes(*field))
}

/// Like a shell, takes a file for a script if it starts with `#!`, or if its first line is text.
fn is_script(bytes: &[u8]) -> bool {
    let mut first_line = bytes.iter().take_while(|byte| **byte != b'\n');
    bytes.starts_with(b"#!") || first_line.all(|byte| *byte != 0)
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

    fn elf_file(machine: u16, markers: &str) -> Vec<u8> {
        let mut bytes = vec![0; 64];
        bytes[..4].copy_from_slice(b"\x7fELF");
        bytes[MACHINE_OFFSET..MACHINE_OFFSET + 2].copy_from_slice(&machine.to_le_bytes());
        bytes.extend_from_slice(markers.as_bytes());
        bytes
    }

    #[test]
    fn interface_version_matches_protocol() {
        assert_eq!(INTERFACE, plurix_wire::handshake::VERSION.to_string());
    }

    #[test]
    fn each_defect_is_reported_with_its_own_error() {
        use JobError::*;
        let unmodified = MACHINES.iter().find(|it| it.1 == std::env::consts::ARCH);
        let unmodified = unmodified.unwrap().0;
        let script = check(Path::new("x"), b"#!/bin/sh");
        assert_eq!(script.unwrap(), Language::Unmodified);
        let binary = check(Path::new("x"), b"MZ\0");
        assert!(matches!(binary, Err(NotExecutable(_))));
        let check = |machine, marker: &str| check(Path::new("x"), &elf_file(machine, marker));
        assert!(matches!(check(999, ""), Err(WrongArchitecture { .. })));
        assert_eq!(check(unmodified, "").unwrap(), Language::Unmodified);
        let rust = format!("plurix-rust-interface={INTERFACE}\0");
        assert_eq!(check(unmodified, &rust).unwrap(), Language::Rust);
        let outdated = check(unmodified, "plurix-rust-interface=0\0");
        assert!(matches!(outdated, Err(WrongInterfaceVersion { .. })));
    }
}
