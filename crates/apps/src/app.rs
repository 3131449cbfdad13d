//! What an application is to the command that runs it.
//!
//! ```text
//!   coordinator (observer station)           workers (stations, any of which may die)
//!     setup: state into the heap, spawn       run activities as they come
//!     progress, now and then
//!     finish: verify, write the output
//! ```

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use plurix::Station;
use serde::Serialize;

use crate::raytrace;

/// A parallel program whose whole state lives in the heap.
pub trait App: Send {
    /// The name of the heap root that records a run. If it exists, `setup` resumes that run.
    fn root(&self) -> &'static str;

    /// Puts the program's state into the heap and spawns its activities, in one transaction or so
    /// that it can be called again after a crash. If the heap holds a run already, it is continued.
    fn setup(&mut self, station: &mut Station) -> Result<(), AppError>;

    /// How far the program is.
    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError>;

    /// Checks the result and writes it where the user wants it.
    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError>;
}

/// How far a program is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Progress {
    /// Finished units.
    pub done: u64,
    /// All units.
    pub total: u64,
    /// What a unit is, in the plural: tiles, transfers, chunks.
    pub unit: &'static str,
}

impl Progress {
    /// Whether nothing is left to do.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.done >= self.total
    }
}

/// What a program says at its end.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Report {
    /// Name and value, in the order to show them.
    pub facts: Vec<(String, serde_json::Value)>,
    /// Whether the check of the result succeeded; `None` if no check ran.
    pub verified: Option<bool>,
    /// With what it has ended, if it was a program of its own.
    pub exit_code: Option<i32>,
}

impl Report {
    /// The report of a result that was checked, without facts.
    pub(crate) fn new(verified: bool) -> Self {
        Self {
            verified: Some(verified),
            ..Self::default()
        }
    }

    /// The beginning of most: the checksum of a right result, as people compare it.
    pub(crate) fn with_checksum(checksum: u64) -> Self {
        Self::default().with("checksum", format!("{checksum:016x}"))
    }

    /// Adds a fact.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<serde_json::Value>) -> Self {
        self.facts.push((name.to_owned(), value.into()));
        self
    }
}

/// An option is out of its range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{option} {value} is out of range; give {expected}")]
pub struct InvalidOption {
    /// As the command line calls it.
    pub option: &'static str,
    /// What was asked for.
    pub value: String,
    /// What would do.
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

    /// Refuses what is outside of `range`.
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

/// Options of which some are impossible.
pub trait Validate: Copy {
    /// Refuses what is impossible.
    fn validate(&self) -> Result<(), InvalidOption>;
}

/// The options of a run that was found possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validated<O>(O);

impl<O: Validate> Validated<O> {
    /// Checks `options`.
    pub fn new(options: O) -> Result<Self, InvalidOption> {
        options.validate().map(|()| Self(options))
    }

    /// The options that the run was made with.
    pub fn options(&self) -> &O {
        &self.0
    }
}

/// Why a program cannot go on.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppError {
    /// The heap or the cluster.
    #[error(transparent)]
    Heap(#[from] plurix::Error),
    /// The program's input or output.
    #[error("{0}")]
    Input(String),
    /// A file.
    #[error("{path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// A scene file.
    #[error(transparent)]
    Load(#[from] raytrace::LoadError),
    /// A scene that cannot be rendered.
    #[error(transparent)]
    Scene(#[from] raytrace::SceneError),
    /// An option is out of its range.
    #[error(transparent)]
    Option(#[from] InvalidOption),
    /// The heap holds a run with other input or options.
    #[error(
        "the heap holds a run of {app} with other input or options; start it as it was started \
         then to continue it, or use a new directory"
    )]
    RunMismatch {
        /// The application.
        app: &'static str,
    },
    /// The heap holds a job that was started with another input, which is described.
    #[error(
        "the heap holds a job that differs from this command in {0}; repeat the original command \
         to resume it, or use a new --dir"
    )]
    JobMismatch(String),
    /// The result was asked for too early.
    #[error("{app} is not finished; wait until its activities are done")]
    Unfinished {
        /// The application.
        app: &'static str,
    },
}

impl AppError {
    /// Says which file an error of the system concerns.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }
}
