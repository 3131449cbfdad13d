//! The interface between an application and the command that runs it.
//!
//! ```text
//!   coordinator (observer station)             workers (stations, any of which may fail)
//!     setup: create heap state, spawn tasks      claim and run tasks
//!     progress: polled periodically
//!     finish: verify and write the output
//! ```

use std::fmt::Display;
use std::ops::{Deref, RangeInclusive};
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

    /// Applies this command's placement and checkpoint options to an unfinished run, which
    /// continues on `stations` stations. Returns the number of workers if the run has a fixed one.
    ///
    /// Call this after [`setup`](Self::setup), and only while no station works on the run.
    fn resume(&mut self, _station: &mut Station, _stations: u32) -> Result<Option<u64>, AppError> {
        Ok(None)
    }

    /// Returns the current progress of the run.
    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError>;

    /// Called when the run is interrupted, after the last call of [`progress`](Self::progress).
    fn interrupt(&mut self, _station: &mut Station) -> Result<(), AppError> {
        Ok(())
    }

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
    pub(crate) fn new(done: u64, total: u64, unit: &'static str) -> Self {
        Self { done, total, unit }
    }

    /// Returns whether all work is complete.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.done >= self.total
    }
}

/// The summary of a finished run.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Report {
    /// Named results and statistics, in display order. The names are in snake case, because they
    /// become JSON keys.
    pub facts: Vec<(String, serde_json::Value)>,
    /// Whether the result passed verification, or `None` if it was not verified.
    pub verified: Option<bool>,
    /// The exit code, if the run was a user-supplied executable.
    pub exit_code: Option<i32>,
}

impl Report {
    /// Returns the value of the fact `name`, or null if the report has no such fact.
    #[must_use]
    pub fn fact(&self, name: &str) -> &serde_json::Value {
        let fact = self.facts.iter().find(|(fact, _)| fact == name);
        fact.map_or(&serde_json::Value::Null, |(_, value)| value)
    }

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

    /// Appends a fact. `name` must be in snake case.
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
    /// Returns an error for `value` unless it `is_valid`.
    pub(crate) fn check(
        is_valid: bool,
        option: &'static str,
        value: impl Display,
        expected: impl Display,
    ) -> Result<(), Self> {
        if is_valid {
            return Ok(());
        }
        Err(Self {
            option,
            value: value.to_string(),
            expected: expected.to_string(),
        })
    }

    /// Returns an error if `value` is outside `range`.
    pub(crate) fn check_range<T: PartialOrd + Display>(
        option: &'static str,
        value: T,
        range: RangeInclusive<T>,
    ) -> Result<(), Self> {
        let expected = format!("{} to {}", range.start(), range.end());
        Self::check(range.contains(&value), option, value, expected)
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
}

impl<O> Deref for Validated<O> {
    type Target = O;

    fn deref(&self) -> &O {
        &self.0
    }
}

/// Returns the options that the command line yields if none are given, so that each default is
/// stated only once, in its `#[arg]` attribute.
pub(crate) fn cli_defaults<T: clap::Args>() -> T {
    let matches = T::augment_args(clap::Command::new("app")).get_matches_from(["app"]);
    T::from_arg_matches(&matches).expect("every option has a default")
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
    /// The heap contains a run of the named application with different input or options.
    #[error(
        "the heap holds a run of {0} with different input or options; repeat the original \
         command to resume it, or use a new directory"
    )]
    RunMismatch(&'static str),
    /// The result of the named application was requested before its run finished.
    #[error("{0} is not finished; wait until its tasks have completed")]
    Unfinished(&'static str),
}

impl AppError {
    /// Returns a function that attaches `path` to an I/O error.
    pub fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }
}
