//! What the client does in a job's working directory: it records the new path of a directory that
//! the user has moved, and deletes the job's backups of files.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use plurix::Station;
use plurix_checkpointer::{Files, History, Root};
use plurix_jobs::unmodified::UnmodifiedState;

use super::ClientError;
use crate::host_error;

/// Makes `current` the working directory of job `number`, which is being resumed. It must be the
/// directory in which the job has run, or else that directory must no longer exist, in which case
/// it is assumed to have been moved to `current`.
///
/// # Errors
/// [`ClientError::Mismatch`] if the job's directory is elsewhere.
pub fn adopt_directory(
    station: &mut Station,
    number: u64,
    current: &Path,
) -> Result<(), ClientError> {
    let stored: PathBuf =
        station.transaction(|tx| UnmodifiedState::get(tx, number)?.directory(tx))?;
    if stored != current && stored.exists() {
        let difference = format!("the working directory, {}", stored.display());
        return Err(ClientError::Mismatch(difference));
    }
    // The inode lets the job recognize its directory. Zero stands for an unknown one.
    let inode = fs::metadata(current).map_or(0, |metadata| metadata.ino());
    Ok(station.transaction(|tx| {
        UnmodifiedState::update(tx, number, |tx, state| {
            state.directory_inode = inode;
            state.set_directory(tx, current)
        })
    })?)
}

/// Deletes the backups that job `number` has made of files before deleting or overwriting them. The
/// job cannot roll back afterwards, so call this only if it will not be resumed.
///
/// Does nothing for a job that is written against Plurix's Rust API, which has no backups, or if
/// this host cannot open the job's working directory. Logs a warning if backups remain.
pub fn clean_up(station: &mut Station, number: u64) -> Result<(), ClientError> {
    // Only a job that runs an unmodified executable has an `UnmodifiedState`.
    if !station.transaction(|tx| UnmodifiedState::exists(tx, number))? {
        return Ok(());
    }

    // `Root::open` compares earlier inode numbers to detect a copied or replaced directory, which
    // does not matter here.
    let directory = station.transaction(|tx| UnmodifiedState::get(tx, number)?.directory(tx))?;
    let unknown_inodes = [0; 2];
    let Ok(opened) = Root::open(&directory, unknown_inodes) else {
        return Ok(());
    };

    // The names of the job's hidden files contain its id, so the directory's handle needs that.
    let state = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
    let job = plurix_jobs::poll(station, number).map_err(host_error)?;
    let job_id_and_log_end = history(&job, &state);
    let root = opened.with_history(job_id_and_log_end);

    // The undo log names the backups. `Files::clean_up` reads it backwards through this closure.
    let mut undo_record_before = |end| {
        let last =
            station.transaction(|tx| UnmodifiedState::get(tx, number)?.undo.last(tx, 0..end));
        last.map_err(|error| host_error(error).into())
    };
    let cleaned = Files::clean_up(&root, &mut undo_record_before);
    if let Some(warning) = cleaned.map_err(plurix_checkpointer::Error::from)? {
        tracing::warn!(target: "plurix::progress", "{warning}");
    }
    Ok(())
}

/// Returns what identifies a job and the length of its undo log. The time of submission serves as
/// the id, because job numbers repeat in different heaps.
pub(crate) fn history(job: &plurix_jobs::Job, state: &UnmodifiedState) -> History {
    let submitted = job.submitted.duration_since(std::time::UNIX_EPOCH);
    History {
        job: submitted.unwrap_or_default().as_nanos() as u64,
        log_end: state.undo.end,
    }
}
