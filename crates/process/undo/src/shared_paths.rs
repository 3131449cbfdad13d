//! The user's decisions about files that other processes change too.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::mutant::Mutant;
use crate::{Error, FileId, Location, Root};

/// Maximum number of files that a message names.
const NAMED_MAX: usize = 10;
/// The suffixes that databases add to their own name for their journals and lock files.
const JOURNAL_SUFFIXES: [&[u8]; 5] = [b"-journal", b"-wal", b"-shm", b".wal", b"-lock"];

/// What a rollback does with a file that another process has changed or is using.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnConflict {
    /// Fail before any file is changed.
    #[default]
    Stop,
    /// Leave the file as it is. The program repeats its changes.
    Keep,
    /// Preserve the file as `NAME.conflict-ID`, and roll it back.
    RollBack,
}

/// How a job treats the files that it shares with other processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Paths whose changes are neither recorded nor undone. Each is canonical, or relative to the
    /// job's working directory. It includes everything below it, and the journals of a database.
    pub shared: Vec<OsString>,
    /// The reaction to conflicts in all other files.
    pub on_conflict: OnConflict,
    /// The absolute path of the job's `--dir`, if it has one.
    pub job_directory: Option<OsString>,
}

impl Policy {
    /// Returns the shell command that continues the job.
    pub(crate) fn resume_command(&self) -> String {
        match &self.job_directory {
            Some(path) => format!("plurix resume {}", quote_for_shell(&path.to_string_lossy())),
            None => "plurix run ...".to_owned(),
        }
    }

    /// Returns the error that stops a rollback because other processes have changed or use the
    /// job's files. It lists the `conflicts`, each a file with its problem, and the commands to
    /// continue.
    pub(crate) fn refusal(&self, conflicts: &[String]) -> Error {
        let command = self.resume_command();
        Error::Incompatible(format!(
            "cannot return the job's files to its checkpoint: {}; no file was changed; remove the \
             cause and run `{command}`, or leave these files as they are and let the program \
             repeat its changes with `{command} --on-conflict keep`, or set copies aside and roll \
             them back with `{command} --on-conflict roll-back`; add `--shared PATH` to exempt a \
             path from all rollbacks",
            summarize(conflicts)
        ))
    }
}

/// Quotes `word`, if necessary, so that the user can paste it into a shell as one argument.
fn quote_for_shell(word: &str) -> String {
    if word
        .chars()
        .all(|letter| letter.is_alphanumeric() || "/._-".contains(letter))
    {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Joins the first of `items`, and counts the others.
pub(crate) fn summarize(items: &[String]) -> String {
    match items.split_at_checked(NAMED_MAX) {
        Some((first, rest @ [_, ..])) => format!("{}; and {} more", first.join("; "), rest.len()),
        _ => items.join("; "),
    }
}

/// The [shared](Policy::shared) paths of a job.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedPaths {
    root: PathBuf,
    paths: Vec<PathBuf>,
}

impl SharedPaths {
    pub(crate) fn new(root: &Root, policy: &Policy) -> Self {
        let root = root.path().unwrap_or_default();
        let paths = policy.shared.iter().map(|it| root.join(it)).collect();
        Self { root, paths }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    pub(crate) fn insert(&mut self, file: &Location) {
        self.paths.push(self.root.join(file.path()));
    }

    /// Returns whether `file` is at or below a shared path, or is the journal of a shared database.
    pub(crate) fn contains(&self, file: &Location) -> bool {
        if self.paths.is_empty() || Mutant::IgnoredExemption.is_active() {
            return false;
        }
        let file = self.root.join(file.path());
        let covers = |path: &PathBuf| file.starts_with(path) || is_journal_of(&file, path);
        self.paths.iter().any(covers)
    }
}

/// The job's `--dir`, which the job can neither list nor change ([invariant 9](crate#invariants)).
#[derive(Debug)]
pub(crate) struct JobDirectory {
    id: FileId,
    path: PathBuf,
    location: Location,
}

impl JobDirectory {
    /// Finds the job's `--dir`, which holds its checkpoints, so that it can be hidden from the
    /// program. Returns `None` if the job has none, if this host does not have it, or if the
    /// program's working directory is inside it and would be hidden too.
    pub(crate) fn find(root: &Root, policy: &Policy) -> Option<Self> {
        let path = Path::new(policy.job_directory.as_ref()?);
        let location = root.locate(path);
        let id = root.stat(&location).ok()??.id;
        if root.path()?.starts_with(path) {
            return None;
        }
        Some(Self {
            id,
            path: path.to_owned(),
            location,
        })
    }

    pub(crate) fn is(&self, id: FileId) -> bool {
        self.id == id
    }

    pub(crate) fn name(&self) -> Option<&OsStr> {
        self.location.path().file_name()
    }

    /// Returns whether renaming `file` would move this directory.
    pub(crate) fn is_below(&self, root: &Root, file: &Location) -> bool {
        root.path()
            .is_some_and(|it| self.path.starts_with(it.join(file.path())))
    }

    /// Returns whether `file` is this directory or inside it.
    pub(crate) fn contains(&self, file: &Location) -> bool {
        file.is_within(&self.location)
    }
}

/// Returns whether `file` belongs to the SQLite, DuckDB or LMDB `database`. Rolling back only one
/// of the two would corrupt the database.
pub(crate) fn is_journal_of(file: &Path, database: &Path) -> bool {
    let [file, database] = [file, database].map(|it| it.as_os_str().as_bytes());
    file.strip_prefix(database)
        .is_some_and(|suffix| JOURNAL_SUFFIXES.contains(&suffix))
}

/// Returns whether `file` is named like the journal of an SQLite, DuckDB or LMDB database.
pub(crate) fn has_journal_suffix(file: &Path) -> bool {
    let name = file.as_os_str().as_bytes();
    JOURNAL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}
