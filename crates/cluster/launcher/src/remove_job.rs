//! Deletes a job's data directory, except for the user's own files in it.

use std::fs;
use std::io;
use std::path::Path;

use plurix::checkpoints::LOCK_FILE;

use crate::directory_lease::{CONTROL_DIRECTORY, Lease};
use crate::error::{Context, Result};
use crate::random;

/// The entries that page servers and launchers create, except for those with variable names.
const ENTRIES: &str = "cluster hard-state images incoming lock log manifest.0 manifest.1 peers \
                       shards socket store timeline";
/// Minimum length of the id that names a WAL segment, a checkpoint file or a shard.
const FILE_ID_LENGTH_MIN: usize = 10;

/// Deletes the job's files in the data directory `dir`, and then the directory unless the user has
/// other files in it. Passes messages for the user to `report`.
///
/// # Errors
/// [`InUse`](crate::directory_lease::InUse) if a run has reserved the directory.
pub fn remove_job(dir: &Path, report: impl Fn(String)) -> Result<()> {
    // Reserve the directory, so that no run uses it during the removal.
    let lease = Lease::acquire(dir, random(), &report)?;
    let mut names = job_entries(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    // The control directory identifies `dir` as a job's, so delete it last. A removal that fails
    // halfway can then be repeated.
    names.push(CONTROL_DIRECTORY.to_owned());
    for path in names.iter().map(|name| dir.join(name)) {
        remove_entry(&path).with_context(|| format!("cannot delete {}", path.display()))?;
    }
    // Delete the lease file, so that the directory can become empty.
    drop(lease);

    if fs::remove_dir(dir).is_err_and(|it| it.kind() == io::ErrorKind::DirectoryNotEmpty) {
        let dir = dir.display();
        report(format!("{dir} remains, because it has other files"));
    }
    Ok(())
}

/// Returns the names of the entries in the data directory `dir` that belong to the job, as opposed
/// to the user's own files.
fn job_entries(dir: &Path) -> io::Result<Vec<String>> {
    // Common names like `log` are the job's only if a page server uses `dir` itself, as its file
    // `cluster` shows. Otherwise the job has only page server subdirectories, the peer list and the
    // spool files of its standard streams.
    let is_heap = dir.join("cluster").exists();
    let belongs_to_job = |name: &String| {
        let is_server = || dir.join(name).join(LOCK_FILE).exists();
        is_plurix_name(name)
            && (is_heap || is_server() || name == "peers" || name.contains(".spool"))
    };
    let entries = fs::read_dir(dir)?.flatten();
    let names = entries.flat_map(|entry| entry.file_name().into_string());
    Ok(names.filter(belongs_to_job).collect())
}

/// Returns whether Plurix creates an entry with this `name` in a data directory.
fn is_plurix_name(name: &str) -> bool {
    let name = name.trim_end_matches(".new");
    let server_id = name.strip_prefix("server-").or(name.strip_prefix("store-"));
    ENTRIES.split_whitespace().any(|entry| entry == name)
        || name.starts_with("input.spool")
        || name.starts_with("output.spool")
        || server_id.is_some_and(is_id)
}

fn is_id(text: &str) -> bool {
    text.chars().all(|it| it.is_ascii_hexdigit() || it == '-')
}

/// Deletes the file or directory at `path` in a job's data directory. In `log`, `images` and
/// `shards`, whose names a user's program may have used too, deletes only Plurix's own files, and
/// keeps the directory if other files remain.
fn remove_entry(path: &Path) -> io::Result<()> {
    let suffix = match path.file_name().and_then(|it| it.to_str()) {
        Some("log") => ".log",
        Some("images") => ".image",
        Some("shards") => ".shard",
        _ => return fs::remove_file(path).or_else(|_| fs::remove_dir_all(path)),
    };
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name().into_string().unwrap_or_default();
        // Plurix's files are named `ID.SUFFIX`, and end in `.new` while they are being written. A
        // name without the suffix gets an empty `stem`, which is no id.
        let (stem, rest) = name.split_once(suffix).unwrap_or_default();
        let has_id = stem.len() >= FILE_ID_LENGTH_MIN && is_id(stem);
        let is_plurix_file = has_id && (rest.is_empty() || rest.ends_with(".new"));
        let is_scratch_dir = name == "fetched";
        if is_plurix_file || is_scratch_dir {
            // These names take the last arm above, which deletes them completely.
            remove_entry(&path.join(name))?;
        }
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed,
    }
}
