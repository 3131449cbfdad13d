//! The interface between an application and the command that runs it.
//!
//! ```text
//!   coordinator (observer station)             workers (stations, any of which may fail)
//!     setup: create heap state, spawn tasks      claim and run tasks
//!     progress: polled periodically
//!     finish: verify and write the output
//! ```

use std::path::PathBuf;

use plurix::Station;
use plurix::team::CheckpointPolicy;

/// A parallel program whose whole state lives in the heap.
pub trait App: Send {
    /// The name of the heap root that records a run. If the root exists, `setup` resumes that run.
    fn root(&self) -> &'static str;

    /// Names the heap's directory, if this process and all hosts see it. This precedes `setup`.
    fn set_shared_directory(&mut self, _path: PathBuf) {}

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

    /// Returns whether [`progress`](Self::progress) moves bulk data, and should be called often.
    fn is_streaming(&self) -> bool {
        false
    }

    /// Returns the capacity of the page cache, in bytes, for the station that the other methods
    /// get. By default, it is unlimited.
    fn cache_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Called when the run is interrupted, after the last call of [`progress`](Self::progress).
    fn interrupt(&mut self, _station: &mut Station) -> Result<(), AppError> {
        Ok(())
    }

    /// Verifies the result and writes the output.
    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError>;
}

/// The progress of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// Number of completed units of work.
    pub done: u64,
    /// Total number of units of work.
    pub total: u64,
    /// Plural name of the unit, such as "tiles" or "transfers".
    pub unit: &'static str,
}

impl Progress {
    /// Creates the progress of a run that has completed `done` of `total` units.
    pub fn new(done: u64, total: u64, unit: &'static str) -> Self {
        Self { done, total, unit }
    }

    /// Returns whether all work is complete.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.done >= self.total
    }
}

/// The summary of a finished run.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Report {
    /// Named results and statistics, in display order. The names are in snake case, because they
    /// become JSON keys.
    pub facts: Vec<(String, serde_json::Value)>,
    /// Whether the result passed verification, or `None` if it was not verified.
    pub verified: Option<bool>,
    /// The exit code, if the run was a user-supplied executable.
    pub exit_code: Option<i32>,
    /// A durable commit from which on the heap alone holds the result, without any shards.
    pub final_commit: Option<u64>,
}

impl Report {
    /// Returns the value of the fact `name`, or null if the report has no such fact.
    #[must_use]
    pub fn fact(&self, name: &str) -> &serde_json::Value {
        let fact = self.facts.iter().find(|(fact, _)| fact == name);
        fact.map_or(&serde_json::Value::Null, |(_, value)| value)
    }

    /// Appends a fact. `name` must be in snake case.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<serde_json::Value>) -> Self {
        self.facts.push((name.to_owned(), value.into()));
        self
    }
}

/// The stations that an application runs on, and its fault tolerance settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// Number of worker stations. A team needs all of them concurrently; task-based applications
    /// use any that are available.
    pub stations: u32,
    /// The team's checkpoint policy, or `None` to disable team checkpoints.
    pub checkpoints: Option<CheckpointPolicy>,
    /// Whether the surviving stations take over a failed station's workers instead of waiting for a
    /// replacement.
    pub shrink_on_failure: bool,
}

impl Placement {
    /// Creates a placement on `stations` stations, with failed stations replaced and team
    /// checkpoints disabled.
    #[must_use]
    pub fn new(stations: u32) -> Self {
        Self {
            stations,
            checkpoints: None,
            shrink_on_failure: false,
        }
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
