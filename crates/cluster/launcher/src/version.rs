//! Records which version of Plurix has written a job's directory.
//!
//! Each stored structure has its own format version, but most of them are read only after the page
//! server has changed the directory. This file is checked first, so that a job that cannot be
//! resumed stays exactly as it is. Its own format must never change.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use plurix::checkpoints::VERSION_FILE;
use plurix::private;

use crate::error::{Context, Result, bail, ensure};

/// Raise this when the protocol or any stored format changes, and add a fixture for it.
const FORMAT: u32 = 1;
const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// Separates the release from the format in the file.
const SEPARATOR: &str = ", job format ";

/// Fails if the data directory `dir` holds a job that this version of Plurix cannot resume,
/// according to its version file. A directory without that file passes.
///
/// # Errors
/// [`Error::Directory`](crate::Error::Directory), which names the version that the job needs.
pub fn check(dir: &Path) -> Result<()> {
    let path = dir.join(VERSION_FILE);
    let mut bytes = Vec::new();
    match private::open(&path).and_then(|mut file| file.read_to_end(&mut bytes)) {
        // The error decides, not a second look: another host may have written the file since.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        // `dir` itself is inaccessible, which the caller reports.
        Err(_) if path.symlink_metadata().is_err() => return Ok(()),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let text = String::from_utf8_lossy(&bytes);
    let Some((release, format)) = text.trim_end().split_once(SEPARATOR) else {
        bail!(
            Directory: "{} is damaged; delete it if Plurix {RELEASE} has written the job",
            path.display()
        );
    };
    ensure!(
        format == FORMAT.to_string(),
        Directory: "the job in {} needs {release} (job format {format}), but this is Plurix \
         {RELEASE} (job format {FORMAT}); the job is unchanged, so finish it with that version, or \
         start over in another directory",
        dir.display()
    );
    Ok(())
}

/// Writes this version of Plurix to the version file of the data directory `dir`, unless an earlier
/// run or another host has written one.
pub(crate) fn record(dir: &Path) -> io::Result<()> {
    let path = dir.join(VERSION_FILE);
    if path.exists() {
        return Ok(());
    }
    // Rename a complete file into place, so that no reader sees a partial one. The temporary name
    // is random, because several hosts may do this concurrently.
    let temporary = path.with_extension(format!("{:x}", crate::random()));
    let text = format!("Plurix {RELEASE}{SEPARATOR}{FORMAT}\n");
    let written = private::create(&temporary)
        .and_then(|mut file| file.write_all(text.as_bytes()).and(file.sync_data()))
        .and_then(|()| fs::rename(&temporary, path));
    written.inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// Deletes the record unless `dir` has the data of a page server.
pub(crate) fn remove_if_unused(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().into_string().unwrap_or_default();
        if name == "cluster" || name.starts_with("server-") || name.starts_with("store-") {
            return Ok(());
        }
    }
    fs::remove_file(dir.join(VERSION_FILE))
}
