//! The interface between an application and the command that runs it.
//!
//! ```text
//!   coordinator (observer station)             workers (stations, any of which may fail)
//!     setup: create heap state, spawn tasks      claim and run tasks
//!     progress: polled periodically
//!     finish: verify and write the output
//! ```

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use plurix::Station;
use serde::Serialize;

use crate::raytrace;

/// A parallel program whose whole state lives in the heap.
pub trait App: Send {
    /// The name of the heap root that records a run. If the root exists, `setup` resumes that run.
    fn root(&self) -> &'static str;

    /// Creates the program's state in the heap and spawns its tasks, or resumes an existing run.
    ///
    /// Must be atomic or idempotent, because it is called again after a crash.
    fn setup(&mut self, station: &mut Station) -> Result<(), AppError>;

    /// Returns the current progress of the run.
    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError>;

    /// Verifies the result and writes the output.
    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError>;
}

/// The progress of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Progress {
    /// Number of completed units of work.
    pub done: u64,
    /// Total number of units of work.
    pub total: u64,
    /// Plural name of the unit, such as "tiles" or "transfers".
    pub unit: &'static str,
}

impl Progress {
    /// Returns whether all work is complete.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.done >= self.total
    }
}

/// The summary of a finished run.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Report {
    /// Named results and statistics, in display order.
    pub facts: Vec<(String, serde_json::Value)>,
    /// Whether the result passed verification, or `None` if it was not verified.
    pub verified: Option<bool>,
    /// The exit code, if the run was a user-supplied executable.
    pub exit_code: Option<i32>,
}

impl Report {
    /// Creates a report that contains only the result of verification.
    pub(crate) fn new(verified: bool) -> Self {
        Self {
            verified: Some(verified),
            ..Self::default()
        }
    }

    /// Creates a report whose first entry is the result's checksum in hexadecimal.
    pub(crate) fn with_checksum(checksum: u64) -> Self {
        Self::default().with("checksum", format!("{checksum:016x}"))
    }

    /// Appends a named value.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<serde_json::Value>) -> Self {
        self.facts.push((name.to_owned(), value.into()));
        self
    }
}

/// An option has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid value {value} for {option}: expected {expected}")]
pub struct InvalidOption {
    /// The option's name on the command line.
    pub option: &'static str,
    /// The rejected value.
    pub value: String,
    /// A description of the valid values.
    pub expected: String,
}

impl InvalidOption {
    pub(crate) fn new(option: &'static str, value: impl Display, expected: impl Display) -> Self {
        Self {
            option,
            value: value.to_string(),
            expected: expected.to_string(),
        }
    }

    /// Returns an error if `value` is outside `range`.
    pub(crate) fn check_range<T: PartialOrd + Display>(
        option: &'static str,
        value: T,
        range: RangeInclusive<T>,
    ) -> Result<(), Self> {
        if range.contains(&value) {
            return Ok(());
        }
        let (min, max) = range.into_inner();
        Err(Self::new(option, value, format_args!("{min} to {max}")))
    }
}

/// Options that must be validated before use.
pub trait Validate: Copy {
    /// Returns an error for the first invalid option.
    fn validate(&self) -> Result<(), InvalidOption>;
}

/// Options that have passed [`Validate::validate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validated<O>(O);

impl<O: Validate> Validated<O> {
    /// Validates `options`.
    pub fn new(options: O) -> Result<Self, InvalidOption> {
        options.validate().map(|()| Self(options))
    }

    /// Returns the validated options.
    pub fn options(&self) -> &O {
        &self.0
    }
}

/// An error that stops an application.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppError {
    /// A heap or cluster operation failed.
    #[error(transparent)]
    Heap(#[from] plurix::Error),
    /// The program's input or output is invalid.
    #[error("{0}")]
    Input(String),
    /// An option does not apply to the program.
    #[error("{0}")]
    Usage(&'static str),
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A scene file could not be loaded.
    #[error(transparent)]
    Load(#[from] raytrace::LoadError),
    /// The scene cannot be rendered.
    #[error(transparent)]
    Scene(#[from] raytrace::SceneError),
    /// An option has an invalid value.
    #[error(transparent)]
    Option(#[from] InvalidOption),
    /// The heap contains a run with different input or options.
    #[error(
        "the heap holds a run of {app} with different input or options; repeat the original \
         command to resume it, or use a new directory"
    )]
    RunMismatch {
        /// The application's name.
        app: &'static str,
    },
    /// The result was requested before the run finished.
    #[error("{app} is not finished; wait until its tasks have completed")]
    Unfinished {
        /// The application's name.
        app: &'static str,
    },
}

impl AppError {
    /// Returns a function that attaches `path` to an I/O error.
    pub fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }
}
