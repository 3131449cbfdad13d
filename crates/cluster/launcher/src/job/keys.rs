//! The TLS keys of one job.
//!
//! The initial hosts share one certificate that names all their addresses. A host that is added
//! later issues its own with the job's certificate authority. Hosts hold all keys only in memory,
//! so the keys are useless once the job ends.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::Path;

use plurix::TemporaryDir;
use plurix::net::Credentials;
use plurix::net::keys::{Authority, Machine};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use crate::error::{Context, Result};

/// Validity of the certificate. It cannot be renewed, so it must outlast any job.
const VALID_DAYS: u32 = 365;

/// Whether existing key files are overwritten. The keys always go to a new directory.
const REPLACE_FILES: bool = false;

/// The files of a directory, by name.
type Files = BTreeMap<String, String>;

/// A job's certificate authority, and a key directory that it has issued.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct JobKeys {
    authority: Files,
    machine: Files,
}

impl JobKeys {
    /// Creates keys for hosts with these IP addresses.
    pub(crate) fn generate(addresses: Vec<String>) -> Result<Self> {
        let temporary = temporary_dir()?;
        let dir = temporary.pinned_path().join("authority");
        Authority::init(&dir, VALID_DAYS, REPLACE_FILES).context("cannot create the job's keys")?;
        Self::issue(&dir, addresses)
    }

    /// Returns keys from the same authority for a host with other IP addresses.
    pub(crate) fn reissue(&self, addresses: Vec<String>) -> Result<Self> {
        let temporary = temporary_dir()?;
        let dir = temporary.pinned_path().join("authority");
        let _files = expose(&self.authority, &dir)?;
        Self::issue(&dir, addresses)
    }

    /// Issues a TLS certificate for the IP `addresses`, from the certificate authority in the
    /// directory `authority`. Returns the files of both in memory, so that they can be sent to
    /// hosts.
    fn issue(authority: &Path, addresses: Vec<String>) -> Result<Self> {
        // The subject of the certificate.
        let machine = Machine {
            name: "plurix run".to_owned(),
            hosts: addresses,
            days: VALID_DAYS,
        };
        // The authority writes the new key and certificate to a directory next to its own.
        let dir = authority.with_file_name("keys");
        let issued =
            Authority::open(authority).and_then(|it| it.issue(&machine, &dir, REPLACE_FILES));
        issued.context("cannot create the job's keys")?;
        Ok(Self {
            authority: read_files(authority)?,
            machine: read_files(&dir)?,
        })
    }

    /// Makes the keys readable in the new directory `dir` for as long as the returned files are
    /// open. The directory only holds links to anonymous memory, so a crash leaves no key on disk.
    pub(crate) fn expose(&self, dir: &Path) -> io::Result<Vec<File>> {
        expose(&self.machine, dir)
    }

    pub(crate) fn credentials(&self) -> Result<Credentials> {
        let temporary = temporary_dir()?;
        let dir = temporary.pinned_path().join("keys");
        let _files = self.expose(&dir)?;
        Credentials::from_dir(&dir).context("cannot load the job's keys")
    }
}

impl fmt::Debug for JobKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JobKeys")
    }
}

fn read_files(dir: &Path) -> io::Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        files.insert(name, fs::read_to_string(entry.path())?);
    }
    Ok(files)
}

/// Makes the key `files` readable by path without writing them to disk: creates `dir` with a
/// symbolic link to an in-memory copy of each. The links work only while the returned files are
/// open.
fn expose(files: &Files, dir: &Path) -> io::Result<Vec<File>> {
    DirBuilder::new().mode(0o700).create(dir)?;
    let link_in_memory_copy = |(name, text): (&String, &String)| {
        let mut file = File::from(memfd_create("plurix-key", MemfdFlags::CLOEXEC)?);
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.write_all(text.as_bytes())?;
        let target = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        symlink(target, dir.join(name))?;
        Ok(file)
    };
    files.iter().map(link_in_memory_copy).collect()
}

/// A private directory. Creating it also removes those that crashed processes have left behind.
pub(crate) fn temporary_dir() -> Result<TemporaryDir> {
    TemporaryDir::new().with_context(|| {
        let parent = std::env::temp_dir();
        format!("cannot create a directory in {} (TMPDIR)", parent.display())
    })
}
