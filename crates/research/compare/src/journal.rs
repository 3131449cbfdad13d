//! The journal of run outcomes, with one line of JSON per run. An interrupted comparison resumes
//! from it.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::configuration::{Configuration, Faults, is_transactional};
use crate::plan::Program;

/// Size of a page of a team checkpoint.
const PAGE_BYTES: u64 = 4096;

/// An error while reading, writing or exporting the journal.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JournalError {
    /// The journal file cannot be read or written.
    #[error("cannot access the journal of runs: {0}")]
    File(#[from] std::io::Error),
    /// The line with this number is not a valid outcome.
    #[error("line {0} of the journal is malformed or from another version; use another directory")]
    Malformed(usize),
    /// Another process has the journal open.
    #[error("another comparison is using this directory; wait for it, or use another directory")]
    Locked,
    /// The CSV export failed.
    #[error("cannot write the CSV file: {0}")]
    Csv(#[from] csv::Error),
}

/// The settings and measurements of one run. Field names end in their unit. Values that were not
/// measured are `None`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// Name of the study.
    pub study: String,
    /// The round (repetition) of the plan, from 0.
    pub round: u32,
    /// Name of the run's [`Configuration`].
    pub configuration: String,
    /// Name of the program.
    pub program: String,
    /// The program's arguments.
    pub arguments: String,
    /// The consistency model.
    pub model: String,
    /// `local`, `hosts`, or the rate of the emulated network.
    pub network: String,
    /// Number of stations.
    pub stations: u32,
    /// Whether there were more stations than CPUs. The times of such a run are analyzed only if
    /// its study sets [`shares_cpus`](crate::Study::shares_cpus).
    pub is_oversubscribed: bool,
    /// The block size, or zero for the program's default.
    pub block_size_kib: u32,
    /// The checkpoint strategy, or `none`.
    pub strategy: String,
    /// The checkpoint interval, as written in the plan.
    pub interval: String,
    /// The checkpoint interval in seconds, or zero if it is not a duration.
    pub interval_s: f64,
    /// Whether failures were injected.
    pub has_failures: bool,
    /// The period of repeated failures, or zero for a single failure.
    pub failure_period_s: f64,
    /// Number of stations that failed.
    pub failures: u64,
    /// Running time from the end of setup to the result.
    pub work_s: f64,
    /// Time from the first phase to the last barrier, since the workers last started.
    pub team_s: f64,
    /// Duration of the whole command.
    pub wall_s: f64,
    /// Time that one checkpoint took from the workers, as measured by the runtime. It is not
    /// measured for executables, or for non-blocking checkpoints of a transactional heap.
    pub checkpoint_pause_ms: Option<f64>,
    /// Time that the workers spent appending to their message logs.
    pub logging_s: f64,
    /// Size of the messages between the stations, or between a transactional team and the page
    /// server. Checkpoint uploads are excluded. It is not measured for executables.
    pub bytes_sent: Option<u64>,
    /// Number of those messages.
    pub messages: Option<u64>,
    /// Number of team checkpoints, or of the page server's checkpoints for a transactional team.
    pub checkpoints_taken: u64,
    /// Size of the heap checkpoints plus one uncompressed copy of the team checkpoints, in bytes.
    pub checkpoint_bytes: u64,
    /// Total number of pages in team checkpoints.
    pub checkpoint_pages: u64,
    /// Number of checkpoint pages that the page server obtained by snooping.
    pub snooped_pages: u64,
    /// Peak resident memory of the largest station process. It is not measured on real hosts.
    pub station_memory_bytes: Option<u64>,
    /// Peak resident memory of the page server.
    pub server_memory_bytes: Option<u64>,
    /// Time from a kill until it was noticed. This and the next three stages are means over the
    /// run's failures.
    pub detection_ms: Option<f64>,
    /// Time from then until the replacement was part of a complete team.
    pub restart_ms: Option<f64>,
    /// Time that the replacement needed to start its workers and to load their pages.
    pub restore_ms: Option<f64>,
    /// The remaining time until the team had completed the interrupted phase.
    pub recomputation_ms: Option<f64>,
    /// Number of team rollbacks plus transaction retries.
    pub retries: u64,
    /// Checksum of the program's result, if it reports one.
    pub checksum: String,
    /// Why the run is excluded from the analysis, for example because it failed or computed a wrong
    /// result.
    pub error: Option<String>,
    /// The command line that reproduces the run.
    pub command: String,
}

/// The strategy name of a run without checkpoints.
pub(crate) const NO_CHECKPOINTS: &str = "none";
/// The error of a run that was too short for its injected failure.
const FINISHED_EARLY: &str = "the run finished before the failure was injected";
const WRONG_RESULT: &str = "the run computed a wrong result (varying output needs a check)";

impl Outcome {
    /// Creates the outcome of a run that is about to start. `program` has its final size, and
    /// `interval_s` is the checkpoint interval in seconds.
    #[must_use]
    pub fn new(
        round: u32,
        (configuration, program): (&Configuration, &Program),
        interval_s: f64,
    ) -> Self {
        let checkpoints = configuration.checkpoints.as_ref();
        let strategy = checkpoints.map_or(NO_CHECKPOINTS, |it| &it.strategy);
        Self {
            study: configuration.study.clone(),
            round,
            configuration: configuration.name(),
            program: configuration.program.name.clone(),
            arguments: program.arguments.clone(),
            model: configuration.model.clone(),
            network: configuration.network.clone(),
            stations: configuration.stations,
            block_size_kib: configuration.block_size_kib.unwrap_or(0),
            strategy: strategy.to_owned(),
            interval: checkpoints.map_or("", |it| &it.interval).to_owned(),
            interval_s,
            has_failures: configuration.faults != Faults::None,
            failure_period_s: match configuration.faults {
                Faults::Periodic(seconds) => seconds,
                Faults::None | Faults::Single => 0.0,
            },
            ..Self::default()
        }
    }

    /// Fills in the measurements from the run's JSON `result`, or records its error. If `expected`
    /// is given, the run's checksum must match it.
    #[must_use]
    pub fn with_result(mut self, result: Result<Value, String>, expected: Option<&str>) -> Self {
        let result = match result {
            Ok(result) => result,
            Err(message) => {
                self.error = Some(message);
                return self;
            }
        };
        let number = |group: &str, name: &str| result[group][name].as_u64().unwrap_or(0);
        let fact = |name| number("facts", name);
        self.failures = result["failures"].as_array().map_or(0, Vec::len) as u64;
        self.work_s = result["work_s"].as_f64().unwrap_or(0.0);
        self.bytes_sent = result["facts"]["wire_bytes"].as_u64();
        self.messages = result["facts"]["wire_messages"].as_u64();
        self.checkpoints_taken = if is_transactional(&self.model) {
            number("checkpoints", "taken")
        } else {
            fact("checkpoints")
        };
        self.checkpoint_bytes =
            number("checkpoints", "bytes_written") + fact("checkpoint_pages") * PAGE_BYTES;
        (self.checkpoint_pages, self.snooped_pages) =
            (fact("checkpoint_pages"), fact("snooped_pages"));
        let memory = |name| Some(number("memory", name)).filter(|bytes| *bytes > 0);
        self.station_memory_bytes = memory("station_bytes");
        self.server_memory_bytes = memory("server_bytes");
        self.read_times(&result);
        self.retries = fact("team_restarts") + fact("retries");
        self.checksum = result["facts"]["checksum"].as_str().unwrap_or("").into();
        let is_correct = match expected {
            // With a known checksum, the run skips its own verification, so `verified` may be null.
            Some(checksum) => result["verified"] != false && checksum == self.checksum,
            None => result["verified"] == true,
        };
        self.error = match is_correct {
            false => Some(WRONG_RESULT.to_owned()),
            true if self.has_failures && self.failures == 0 => Some(FINISHED_EARLY.to_owned()),
            true if !self.has_failures && self.failures > 0 => {
                Some("a station failed, although no failure was injected".to_owned())
            }
            true => None,
        };
        self
    }

    /// Returns whether the run has failed, as opposed to being only unsuitable for the analysis.
    fn has_failed(&self) -> bool {
        self.error.as_ref().is_some_and(|it| it != FINISHED_EARLY)
    }

    /// Reads the times that the runtime has measured.
    fn read_times(&mut self, result: &Value) {
        let seconds = |name: &str| result["facts"][name].as_f64();
        self.team_s = seconds("team_seconds").unwrap_or(0.0);
        self.logging_s = seconds("logging_seconds").unwrap_or(0.0);
        self.checkpoint_pause_ms = match result["facts"]["checkpoints"].as_u64() {
            Some(taken @ 1..) => seconds("checkpoint_seconds").map(|it| 1e3 * it / taken as f64),
            // The page server accepts no commits during a blocking checkpoint of the heap.
            _ if self.strategy == "blocking" && is_transactional(&self.model) => {
                result["checkpoints"]["p50_ms"].as_f64()
            }
            _ => None,
        };
        let stage = |name: &str| {
            let failures = result["failures"].as_array()?.iter();
            let times: Vec<f64> = failures.filter_map(|it| it[name].as_f64()).collect();
            (!times.is_empty()).then(|| times.iter().sum::<f64>() / times.len() as f64)
        };
        (self.detection_ms, self.restart_ms) = (stage("detection_ms"), stage("restart_ms"));
        (self.restore_ms, self.recomputation_ms) = (stage("restore_ms"), stage("recomputation_ms"));
    }

    /// Returns the sum of all stages of a recovery, if all were measured.
    pub(crate) fn recovery_ms(&self) -> Option<f64> {
        Some(self.detection_ms? + self.restart_ms? + self.restore_ms? + self.recomputation_ms?)
    }
}

/// Returns the checksum of an executable's output (FNV-1a).
#[must_use]
pub fn checksum_of(output: &[u8]) -> String {
    let add = |hash: u64, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    format!("{:016x}", output.iter().fold(0xcbf2_9ce4_8422_2325, add))
}

/// An append-only file of run outcomes.
#[derive(Debug)]
pub struct Journal {
    file: File,
    outcomes: Vec<Outcome>,
}

impl Drop for Journal {
    fn drop(&mut self) {
        // A child process shares the lock until it calls `exec`.
        let _ = self.file.unlock();
    }
}

impl Journal {
    /// Opens or creates the journal and loads its outcomes. An incomplete last line is discarded.
    ///
    /// # Errors
    /// Returns a [`JournalError`] if the file cannot be read, is malformed or is in use.
    pub fn open(path: &Path) -> Result<Self, JournalError> {
        let mut options = OpenOptions::new();
        let mut file = options.read(true).append(true).create(true).open(path)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => JournalError::Locked,
            TryLockError::Error(error) => error.into(),
        })?;
        let (mut outcomes, mut valid_bytes) = (Vec::new(), 0);
        let mut lines = BufReader::new(&file);
        let mut line = String::new();
        while lines.read_line(&mut line)? > 0 && line.ends_with('\n') {
            let outcome = serde_json::from_str(&line);
            outcomes.push(outcome.map_err(|_| JournalError::Malformed(outcomes.len() + 1))?);
            valid_bytes += line.len() as u64;
            line.clear();
        }
        file.set_len(valid_bytes)?;
        file.flush()?;
        Ok(Self { file, outcomes })
    }

    /// Appends an outcome.
    ///
    /// # Errors
    /// Returns [`JournalError::File`] if the write fails. The outcome is then not recorded.
    pub fn push(&mut self, outcome: Outcome) -> Result<(), JournalError> {
        let mut line = serde_json::to_string(&outcome).map_err(std::io::Error::from)?;
        line.push('\n');
        self.file.write_all(line.as_bytes())?;
        self.outcomes.push(outcome);
        Ok(())
    }

    /// Returns all recorded outcomes.
    #[must_use]
    pub fn outcomes(&self) -> &[Outcome] {
        &self.outcomes
    }

    /// Returns the outcome of `configuration` in `round`, unless it has not been run or has failed.
    #[must_use]
    pub fn find(&self, round: u32, configuration: &Configuration) -> Option<&Outcome> {
        self.find_by_name(round, &configuration.name())
    }

    fn find_by_name(&self, round: u32, name: &str) -> Option<&Outcome> {
        let mut outcomes = self.outcomes.iter().filter(|it| !it.has_failed());
        outcomes.find(|outcome| outcome.round == round && outcome.configuration == name)
    }

    /// Returns the most recent failed run that has not been repeated successfully.
    #[must_use]
    pub fn unresolved_failure(&self) -> Option<&Outcome> {
        let mut failed = self.outcomes.iter().filter(|it| it.has_failed());
        failed.rfind(|it| self.find_by_name(it.round, &it.configuration).is_none())
    }

    /// Returns the checksum of a verified run of `program`, if there is one. Later runs compare
    /// against it instead of recomputing the reference result. The output of an executable may
    /// depend on its number of threads, which is the number of `stations`.
    #[must_use]
    pub fn checksum(&self, program: &Program, stations: u32) -> Option<&str> {
        let applies = |it: &&Outcome| program.path.is_none() || it.stations == stations;
        let verified = self.outcomes.iter().filter(|it| it.error.is_none());
        let mut verified = verified.filter(applies);
        let first =
            verified.find(|it| it.program == program.name && it.arguments == program.arguments)?;
        Some(first.checksum.as_str()).filter(|checksum| !checksum.is_empty())
    }

    /// Exports the outcomes as CSV, with a header row and one row per run.
    ///
    /// # Errors
    /// Returns [`JournalError::Csv`] if the file cannot be written.
    pub fn write_csv(&self, path: &Path) -> Result<(), JournalError> {
        let mut table = csv::Writer::from_path(path)?;
        for outcome in &self.outcomes {
            table.serialize(outcome)?;
        }
        Ok(table.flush()?)
    }
}
