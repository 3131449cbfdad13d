//! Deletes a job's data directory, except for the user's own files in it.
//!
//! A *page server* stores the job's heap, in that directory or in a subdirectory. It keeps its
//! write-ahead log (WAL) in `log`, checkpoints in `images`, and pieces of checkpoints in `shards`.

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
    // The file `cluster` shows that a page server uses `dir` itself.
    let is_server_dir = dir.join("cluster").exists();
    let belongs_to_job = |name: &String| {
        is_plurix_name(name) && (is_server_dir || is_top_level_job_entry(dir, name))
    };
    let entries = fs::read_dir(dir)?.flatten();
    let names = entries.flat_map(|entry| entry.file_name().into_string());
    Ok(names.filter(belongs_to_job).collect())
}

/// Whether the entry `name` belongs to the job, in a data directory `dir` that no page server uses
/// directly. A common name like `log` is then the user's.
fn is_top_level_job_entry(dir: &Path, name: &str) -> bool {
    let is_server_subdirectory = dir.join(name).join(LOCK_FILE).exists();
    let is_peer_list = name == "peers";
    let is_standard_stream_spool = name.contains(".spool");
    is_server_subdirectory || is_peer_list || is_standard_stream_spool
}

/// Returns whether Plurix creates an entry with this `name` in a data directory.
fn is_plurix_name(name: &str) -> bool {
    let name = name.trim_end_matches(".new");
    let server_id = name.strip_prefix("server-").or(name.strip_prefix("store-"));
    ENTRIES.split_whitespace().any(|entry| entry == name)
        || name.starts_with("input.spool")
        || name.starts_with("output.spool")
        || server_id.is_some_and(is_server_id)
}

/// Returns whether `id` is the number of a page server, optionally followed by a hyphen and the
/// eight hexadecimal digits of a job.
fn is_server_id(id: &str) -> bool {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    match id.split_once('-') {
        None => is_number(id),
        Some((number, job)) => is_number(number) && job.len() == 8 && is_id(job),
    }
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
        _ => return remove_completely(path),
    };
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name().into_string().unwrap_or_default();
        // `fetched` is a scratch directory of Plurix.
        if is_data_file(&name, suffix) || name == "fetched" {
            remove_completely(&path.join(name))?;
        }
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed,
    }
}

/// Whether `name` is that of one of Plurix's data files: a long hexadecimal id followed by
/// `suffix`, or a temporary variant of such a name that ends in `.new`.
fn is_data_file(name: &str, suffix: &str) -> bool {
    let Some((stem, rest)) = name.split_once(suffix) else {
        return false;
    };
    let has_id = stem.len() >= FILE_ID_LENGTH_MIN && is_id(stem);
    has_id && (rest.is_empty() || rest.ends_with(".new"))
}

/// Deletes the file at `path`, or the directory with all its contents.
fn remove_completely(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|_| fs::remove_dir_all(path))
}

#[cfg(test)]
mod tests {
    use super::is_plurix_name;

    #[test]
    fn a_users_directory_is_not_mistaken_for_that_of_a_page_server() {
        for name in ["server-3", "server-1-0123abcd", "store-12-00000000"] {
            assert!(is_plurix_name(name), "{name}");
        }
        for name in ["server-", "server-db", "store-cafe", "store-2027-01-03"] {
            assert!(!is_plurix_name(name), "{name}");
        }
    }
}
