//! What came of each run, in a file that a comparison which was interrupted goes on with: a line of JSON for each.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::configuration::{Configuration, Faults};
use crate::plan::Program;

/// Why outcomes cannot be kept.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JournalError {
    /// The file.
    #[error("the outcomes of the runs cannot be kept: {0}")]
    File(#[from] std::io::Error),
    /// Somebody has changed it.
    #[error("line {0} of the outcomes is none, or of another version; give another directory")]
    Malformed(usize),
    /// For a spreadsheet.
    #[error("the table cannot be written: {0}")]
    Csv(#[from] csv::Error),
    /// For a notebook.
    #[cfg(feature = "parquet")]
    #[error("the table for notebooks cannot be written: {0}")]
    Parquet(#[from] parquet::errors::ParquetError),
}

/// What one run has come to. Fields end in their units; what was not measured is zero.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "parquet", derive(parquet_derive::ParquetRecordWriter))]
pub struct Outcome {
    /// The name of its study.
    pub study: String,
    /// In which round, from 0.
    pub round: u32,
    /// The name of its [`Configuration`].
    pub configuration: String,
    /// The program,
    pub program: String,
    /// with these arguments.
    pub arguments: String,
    /// The model.
    pub model: String,
    /// How many stations there were.
    pub stations: u32,
    /// What a page fault fetched; zero if the program has said that.
    pub block_size_kib: u32,
    /// How checkpoints were taken, or `none`,
    pub strategy: String,
    /// and how often, as the plan says it
    pub interval: String,
    /// and as a number, if that is a time.
    pub interval_s: f64,
    /// Whether stations were killed,
    pub has_failures: bool,
    /// one in each period of this length, unless it was one alone.
    pub failure_period_s: f64,
    /// How many died.
    pub failures: u64,
    /// From the end of its setup to its result.
    pub work_s: f64,
    /// Bytes that stations sent to each other and to the page server for the team.
    pub bytes_sent: u64,
    /// Messages, likewise.
    pub messages: u64,
    /// Recovery lines of the team; where it has none, checkpoints of the page server.
    pub checkpoints_taken: u64,
    /// What the page server wrote for its checkpoints.
    pub checkpoint_bytes: u64,
    /// Pages in recovery lines,
    pub checkpoint_pages: u64,
    /// and those of them that the page server had heard pass.
    pub snooped_pages: u64,
    /// The most resident memory that the process of any station had,
    pub station_memory_bytes: u64,
    /// and that of the page server.
    pub server_memory_bytes: u64,
    /// From a death to the successor being a member.
    pub recovery_ms: f64,
    /// How often somebody went back to a recovery line, or ran something again.
    pub retries: u64,
    /// Of what the program has found, if it tells one.
    pub checksum: String,
    /// Why it does not count: it failed, or found something else than the program must.
    pub error: Option<String>,
    /// To run it again.
    pub command: String,
}

/// The strategy of a run without checkpoints.
pub(crate) const NO_CHECKPOINTS: &str = "none";

impl Outcome {
    /// Of a run that is about to be made with these arguments, and has checkpoints each so many seconds.
    #[must_use]
    pub fn new(
        round: u32,
        configuration: &Configuration,
        interval_s: f64,
        arguments: &[String],
    ) -> Self {
        let checkpoints = configuration.checkpoints.as_ref();
        Self {
            study: configuration.study.clone(),
            round,
            configuration: configuration.name(),
            program: configuration.program.name.clone(),
            arguments: configuration.program.arguments.clone(),
            model: configuration.model.clone(),
            stations: configuration.stations,
            block_size_kib: configuration.block_size_kib.unwrap_or(0),
            strategy: checkpoints
                .map_or(NO_CHECKPOINTS, |it| &it.strategy)
                .to_owned(),
            interval: checkpoints.map_or("", |it| &it.interval).to_owned(),
            interval_s,
            has_failures: configuration.faults != Faults::None,
            failure_period_s: match configuration.faults {
                Faults::Periodic(seconds) => seconds,
                Faults::None | Faults::Single => 0.0,
            },
            command: format!("plurix {}", arguments.join(" ")),
            ..Self::default()
        }
    }

    /// The run has printed `result`, or failed. If a checksum is `expected`, it must have found that.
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
        self.failures = result["deaths"].as_array().map_or(0, Vec::len) as u64;
        self.work_s = result["work_s"].as_f64().unwrap_or(0.0);
        (self.bytes_sent, self.messages) = (fact("bytes"), fact("messages"));
        self.checkpoints_taken = match fact("recovery lines") {
            0 => number("checkpoints", "taken"),
            taken => taken,
        };
        self.checkpoint_bytes = number("checkpoints", "bytes_written");
        (self.checkpoint_pages, self.snooped_pages) = (fact("pages in lines"), fact("snooped"));
        self.station_memory_bytes = number("memory", "station_bytes");
        self.server_memory_bytes = number("memory", "server_bytes");
        self.recovery_ms = result["recovery"]["p50_ms"].as_f64().unwrap_or(0.0);
        self.retries = fact("team restarts") + fact("run again");
        self.checksum = result["facts"]["checksum"]
            .as_str()
            .unwrap_or("")
            .to_owned();
        let is_correct = match expected {
            // The run has skipped its own check.
            Some(checksum) => result["verified"] != false && checksum == self.checksum,
            None => result["verified"] == true,
        };
        self.error = match is_correct {
            false => Some("it found something else than it must".to_owned()),
            true if self.has_failures && self.failures == 0 => {
                Some("it was over before the station was to die".to_owned())
            }
            true => None,
        };
        self
    }
}

/// The file.
#[derive(Debug)]
pub struct Journal {
    file: File,
    outcomes: Vec<Outcome>,
}

impl Journal {
    /// Opens it, with what there is; a last line that was cut off is written anew.
    ///
    /// # Errors
    /// [`JournalError`] if it cannot be read, or is none.
    pub fn open(path: &Path) -> Result<Self, JournalError> {
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .open(path)?;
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

    /// Keeps one more.
    ///
    /// # Errors
    /// [`JournalError::File`] if there is no room, for instance; it is not kept then.
    pub fn push(&mut self, outcome: Outcome) -> Result<(), JournalError> {
        let mut line = serde_json::to_string(&outcome).map_err(std::io::Error::from)?;
        line.push('\n');
        self.file.write_all(line.as_bytes())?;
        self.outcomes.push(outcome);
        Ok(())
    }

    /// All of them.
    #[must_use]
    pub fn outcomes(&self) -> &[Outcome] {
        &self.outcomes
    }

    /// What came of this cell in this round, if it was run.
    #[must_use]
    pub fn find(&self, round: u32, configuration: &Configuration) -> Option<&Outcome> {
        let name = configuration.name();
        let mut outcomes = self.outcomes.iter();
        outcomes.find(|outcome| outcome.round == round && outcome.configuration == name)
    }

    /// What a program must find, if a run has found that and was verified: later runs need not compute it by themselves.
    #[must_use]
    pub fn checksum(&self, program: &Program) -> Option<&str> {
        let mut verified = self.outcomes.iter().filter(|it| it.error.is_none());
        let first =
            verified.find(|it| it.program == program.name && it.arguments == program.arguments)?;
        Some(first.checksum.as_str()).filter(|checksum| !checksum.is_empty())
    }

    /// Writes all of them as a table: a row for each run, with the names of the fields at the top.
    ///
    /// # Errors
    /// [`JournalError::Csv`].
    pub fn write_csv(&self, path: &Path) -> Result<(), JournalError> {
        let mut table = csv::Writer::from_path(path)?;
        for outcome in &self.outcomes {
            table.serialize(outcome)?;
        }
        Ok(table.flush()?)
    }

    /// Writes the same table as [Parquet](https://parquet.apache.org), whose columns have types.
    ///
    /// # Errors
    /// [`JournalError::Parquet`].
    #[cfg(feature = "parquet")]
    pub fn write_parquet(&self, path: &Path) -> Result<(), JournalError> {
        use parquet::file::writer::SerializedFileWriter;
        use parquet::record::RecordWriter;

        let rows = self.outcomes.as_slice();
        let mut table =
            SerializedFileWriter::new(File::create(path)?, rows.schema()?, Default::default())?;
        let mut group = table.next_row_group()?;
        rows.write_to_row_group(&mut group)?;
        group.close()?;
        table.close()?;
        Ok(())
    }
}

#[cfg(all(test, feature = "parquet"))]
mod tests {
    use parquet::file::reader::{FileReader, SerializedFileReader};

    use super::*;

    #[test]
    fn parquet_export_has_one_typed_row_per_run() {
        let dir = std::env::temp_dir().join(format!("plurix-parquet-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let mut journal = Journal::open(&dir.join("runs.jsonl")).unwrap();
        for round in 0..3 {
            let outcome = Outcome {
                round,
                work_s: 0.5,
                error: (round == 1).then(|| "it fell over".to_owned()),
                ..Outcome::default()
            };
            journal.push(outcome).unwrap();
        }
        let path = dir.join("runs.parquet");
        journal.write_parquet(&path).unwrap();
        let reader = SerializedFileReader::new(File::open(&path).unwrap()).unwrap();
        let rows: Vec<_> = reader
            .get_row_iter(None)
            .unwrap()
            .map(Result::unwrap)
            .collect();
        assert_eq!(rows.len(), 3);
        let text = rows[1].to_string();
        assert!(
            text.contains("work_s: 0.5") && text.contains("it fell over"),
            "{text}"
        );
        std::fs::remove_dir_all(dir).unwrap();
    }
}
