//! Writes a job's output to this process's standard streams, exactly once across runs.
//!
//! The heap has a [`Record`] of what each destination has received. A resumed run compares it with
//! the file that it finds, because a shell or a scheduler may have truncated that file, and a crash
//! may have left it shorter or longer.

mod destination;
mod overlap;
mod revision;

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use plurix::envelope::Format;
use plurix::{ErrorKind, Station, Transaction};
use plurix_jobs::app::AppError;
use plurix_jobs::unmodified::{DirectStreams, UnmodifiedState};
use plurix_jobs::{Entry, OutputReader, Stream};
use serde::{Deserialize, Serialize};

use crate::control_directory::{Durability, OutputTail};
use crate::output;
use destination::{Content, Destination, History, Position, RecordAge};
use revision::RevisionStore;

/// The heap root of the [`Record`], encoded as JSON.
const ROOT: &str = "program/delivered";
const FORMAT: Format = Format::new("delivery record", 2);
/// Time after which writing yields, so that a slow reader cannot delay a shutdown.
const WRITE_SLICE: Duration = Duration::from_millis(100);
/// Output is written after this many bytes have been read, while they are in the CPU's cache.
const READ_BYTES: u64 = 512 << 10;
/// Files are synced after this time or this many bytes. The latter is below the backlog at which
/// the program's writes wait.
const SYNC_PERIOD: Duration = Duration::from_secs(10);
const SYNC_BYTES: u64 = 8 << 20;
/// Minimum time between two revisions within a run. Each costs a durable commit.
const REVISION_PERIOD: Duration = Duration::from_secs(1);
const NAMES: [&str; 2] = ["standard output", "standard error"];

/// What earlier runs have delivered.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    /// One history for each of the `Delivery::destinations`.
    histories: Vec<History>,
    /// Set if no destination has received more than its history records.
    is_exact: bool,
    /// Set once a run has delivered the end of the output.
    is_complete: bool,
    /// Increases when a run starts or ends, and after it has printed. A [`RevisionStore`] gets the
    /// number once it is durable, so a higher number there proves that the heap is an older copy.
    revision: u64,
}

/// The point in a run at which the [`Record`] is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Attached,
    Printing,
    Closed,
}

impl Record {
    fn load(tx: &mut Transaction<'_>) -> plurix::Result<Self> {
        let Some(json) = tx.find_root::<[u8]>(ROOT)? else {
            return Ok(Self::default());
        };
        super::load_json(tx, FORMAT, json)
    }

    fn store(&self, tx: &mut Transaction<'_>) -> plurix::Result<()> {
        if let Some(old) = tx.find_root::<[u8]>(ROOT)? {
            tx.free(old)?;
            tx.remove_root(ROOT)?;
        }
        let json = super::store_json(tx, FORMAT, self)?;
        tx.set_root(ROOT, json)
    }
}

/// Moves the output of one job from the heap to the standard streams.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) reader: OutputReader,
    /// The job's standard output, if it is captured instead of being written.
    pub(super) captured: Option<Vec<u8>>,
    pub(super) tail: Option<OutputTail>,
    /// The entries that have been read, but not completely written.
    queue: VecDeque<Entry>,
    /// Standard output, followed by standard error unless that is the same file.
    destinations: Vec<Destination>,
    /// The record in the heap, or `None` if no later run continues this output.
    record: Option<Record>,
    revisions: Vec<RevisionStore>,
    /// When the record has first changed since its latest revision.
    changed_at: Option<Instant>,
    synced_at: Instant,
}

impl Delivery {
    /// Inspects the standard streams. Call this before anything is printed.
    pub(super) fn new(options: &super::Options) -> Result<Self, AppError> {
        let is_captured = options.keeps_output;
        let is_temporary = options.start.is_temporary;
        let mut destinations = vec![
            Destination::open(io::stdout()).map_err(AppError::file(NAMES[0]))?,
            Destination::open(io::stderr()).map_err(AppError::file(NAMES[1]))?,
        ];
        destinations.dedup_by_key(|it| it.id);
        Ok(Self {
            reader: OutputReader::new(0),
            captured: is_captured.then(Vec::new),
            tail: options.tail.clone(),
            queue: VecDeque::new(),
            destinations,
            record: (!is_captured && !is_temporary).then(Record::default),
            revisions: Vec::new(),
            changed_at: None,
            synced_at: Instant::now(),
        })
    }

    /// Stops tracking the contents of the streams that the job writes itself. They then receive
    /// only the messages of Plurix.
    pub(super) fn leave_to_job(&mut self, direct: DirectStreams) {
        if direct.stdout {
            self.destinations[0].leave_to_job();
        }
        if direct.stderr
            && let Some(stderr) = self.destinations.get_mut(1)
        {
            stderr.leave_to_job();
        }
    }

    /// Continues the output of job `number` with the first byte that the destinations lack.
    ///
    /// # Errors
    /// If standard output lacks a part that the heap no longer has.
    pub(super) fn attach(&mut self, station: &mut Station, number: u64) -> Result<(), AppError> {
        self.continue_record(station, number)?;
        self.store(station, number, Stage::Attached)?;
        let start = self.destinations.iter().map(|it| it.history.written.entry);
        let start = start.min().unwrap_or(0);
        if let Some(tail) = &self.tail {
            tail.on_start(start);
        }
        self.reader = OutputReader::at(number, start);
        Ok(())
    }

    /// Loads the record of the earlier runs, and lets each destination continue its history.
    fn continue_record(&mut self, station: &mut Station, number: u64) -> Result<(), AppError> {
        let Some(record) = &mut self.record else {
            return Ok(());
        };
        *record = station.transaction(Record::load)?;
        let stored_revision = record.revision;
        let job = plurix_jobs::poll(station, number).map_err(super::to_app_error)?;
        let retained = station.transaction(|tx| first_retained_entry(tx, number))?;

        let stderr_index = self.destinations.len() - 1;
        for (index, destination) in self.destinations.iter_mut().enumerate() {
            let file_error = |error| AppError::file(NAMES[index])(error);
            let store = destination.revisions(job.submitted);
            let revision = store.as_ref().and_then(RevisionStore::load);
            self.revisions.extend(store);
            // If both streams went to one file, they have one history.
            let Some(old) = record.histories.get(index).or(record.histories.first()) else {
                continue;
            };
            if destination.is_written_by_job {
                destination.start_at(old.written).map_err(file_error)?;
                continue;
            }
            let content = if index == stderr_index {
                Content::OutputAndMessages
            } else {
                Content::Output
            };
            destination.catch_up(old, content).map_err(file_error)?;
            record.revision = record.revision.max(revision.unwrap_or(0));
            let age = if revision > Some(stored_revision) {
                RecordAge::Outdated
            } else {
                RecordAge::Current
            };
            let resumed = destination.resume(old, record, retained, age);
            let is_possible = resumed.map_err(file_error)?;

            // Only gaps in standard output are reported.
            if index > 0 {
                continue;
            }
            if !is_possible {
                return Err(AppError::Input(describe_loss(record)));
            }
            if revision.is_none() && destination.history.has_output && !destination.is_exact() {
                output::eprint_line(
                    "warning: cannot check whether a newer copy of --dir has written the end of \
                     the output file; set XDG_STATE_HOME to a directory that all hosts share",
                );
            }
            if destination.lacks_start() {
                warn_of_rest(old, retained);
            }
        }
        if let ([_], [stdout, stderr]) = (&record.histories[..], &mut self.destinations[..]) {
            let split = stderr.split_from(&stdout.history);
            split.map_err(AppError::file(NAMES[1]))?;
        }
        Ok(())
    }

    /// Whether the job has ended, and all of its output has been written.
    fn is_finished(&self) -> bool {
        self.reader.is_finished() && self.queue.is_empty()
    }

    /// Writes some of the new output, and returns whether that was all. After an error, a later run
    /// writes the rest.
    pub(super) fn print(&mut self, station: &mut Station) -> Result<bool, AppError> {
        let deadline = Instant::now() + WRITE_SLICE;
        loop {
            let mut is_all = false;
            if self.queue.is_empty() {
                let batch = self.reader.read_some(station, READ_BYTES)?;
                self.queue = batch.entries.into();
                is_all = batch.is_at_end;
            }
            let mut written = self.write_queue(deadline);
            let has_much = |it: &Destination| it.history.unsynced() >= SYNC_BYTES;
            if self.synced_at.elapsed() >= SYNC_PERIOD || self.destinations.iter().any(has_much) {
                written = written.and_then(|()| self.sync());
            }
            self.store(station, self.reader.number(), Stage::Printing)?;
            written?;
            if is_all || !self.queue.is_empty() || Instant::now() >= deadline {
                return Ok(is_all && self.queue.is_empty());
            }
        }
    }

    /// Records that this run writes nothing more.
    pub(super) fn close(&mut self, station: &mut Station) -> Result<(), AppError> {
        self.sync()?;
        Ok(self.store(station, self.reader.number(), Stage::Closed)?)
    }

    /// Fails if standard output has lost a part of the output, or mixes two executions.
    pub(super) fn check_intact(&self) -> Result<(), AppError> {
        let history = &self.destinations[0].history;
        let problem = if history.is_damaged {
            "was truncated or overwritten meanwhile; use 'plurix resume' to write it again"
        } else if history.has_diverged {
            "also has data that this older copy of --dir has not reproduced; use 'plurix resume' \
             with a new output file"
        } else {
            return Ok(());
        };
        let path = history.path.as_deref().unwrap_or(NAMES[0]);
        let text = format!("the job has finished, but {path} {problem}");
        Err(AppError::Input(text))
    }

    /// Writes or captures the queued entries, until the queue is empty or the `deadline` passes.
    fn write_queue(&mut self, deadline: Instant) -> Result<(), AppError> {
        while let Some(entry) = self.queue.front() {
            let index = (entry.stream as usize).min(self.destinations.len() - 1);
            if self.captured.is_none() || entry.stream == Stream::Stderr {
                let written = self.destinations[index].write(entry, deadline);
                if !written.map_err(AppError::file(NAMES[index]))? {
                    break;
                }
            } else if let Some(captured) = &mut self.captured
                && !entry.is_diagnostic
            {
                captured.extend_from_slice(&entry.bytes);
            }
            for Destination { history, .. } in &mut self.destinations {
                history.written = history.written.max(Position::after(entry));
            }
            if let Some(tail) = &self.tail {
                tail.push(entry);
            }
            self.queue.pop_front();
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), AppError> {
        // Only a mark that a later run relies on must survive a power failure.
        let durability = if self.record.is_some() {
            Durability::Synced
        } else {
            Durability::Cached
        };
        for (destination, name) in self.destinations.iter_mut().zip(NAMES) {
            let synced = destination.sync(durability);
            synced.map_err(AppError::file(name))?;
        }
        self.synced_at = Instant::now();
        Ok(())
    }

    /// Updates the record, and allows the job's worker to free the output that has been synced.
    fn store(&mut self, station: &mut Station, number: u64, stage: Stage) -> plurix::Result<()> {
        let is_due = self
            .changed_at
            .is_some_and(|at| at.elapsed() >= REVISION_PERIOD);
        let is_new_revision = (stage != Stage::Printing || is_due) && self.record.is_some();
        let mut record = self.updated_record(stage);
        if is_new_revision && let Some(record) = &mut record {
            record.revision += 1;
        }
        let synced = self
            .destinations
            .iter()
            .map(|it| it.history.synced.position.entry);
        let synced = synced.min().unwrap_or(0);

        let stored = station.transaction(|tx| {
            if is_new_revision {
                tx.durable();
            }
            if UnmodifiedState::exists(tx, number)?
                && UnmodifiedState::get(tx, number)?.output_printed != synced
            {
                UnmodifiedState::update(tx, number, |_, state| {
                    state.output_printed = synced;
                    Ok(())
                })?;
            }
            match &record {
                Some(changed) if record != self.record => changed.store(tx),
                _ => Ok(()),
            }
        });
        match stored {
            // A full log must not stop the job.
            Err(error) if matches!(error.kind(), ErrorKind::LogFull) => return Ok(()),
            stored => stored?,
        }
        if is_new_revision && let Some(record) = &record {
            for store in &self.revisions {
                store.store(record.revision);
            }
            self.changed_at = None;
        } else if record != self.record && !self.revisions.is_empty() {
            self.changed_at.get_or_insert_with(Instant::now);
        }
        self.record = record;
        Ok(())
    }

    /// Returns the record with the current histories, or `None` if the run keeps no record.
    fn updated_record(&self, stage: Stage) -> Option<Record> {
        let old = self.record.as_ref()?;
        let is_closed = stage == Stage::Closed;
        let histories = self.destinations.iter().map(|it| it.history.clone());
        Some(Record {
            histories: histories.collect(),
            is_exact: is_closed && self.destinations.iter().all(Destination::is_exact),
            is_complete: old.is_complete || (is_closed && self.is_finished()),
            revision: old.revision,
        })
    }
}

/// Returns the position before which the heap has freed the output of job `number`.
fn first_retained_entry(tx: &mut Transaction<'_>, number: u64) -> plurix::Result<u64> {
    if !UnmodifiedState::exists(tx, number)? {
        return Ok(0);
    }
    Ok(UnmodifiedState::get(tx, number)?.output.start)
}

/// Returns the error message for output that standard output lacks, and the heap has freed.
fn describe_loss(record: &Record) -> String {
    let remedy = if record.is_complete {
        "use a new --dir to compute it again"
    } else {
        "put the earlier file back and resume with >>, redirect to another file to get only \
             the rest, or use a new --dir to start over"
    };
    format!(
        "standard output lacks what the job has printed, which was too large to retain; {remedy}"
    )
}

/// Warns that the start of the output went to the `old` destination. The heap has freed the entries
/// before `retained`.
fn warn_of_rest(old: &History, retained: u64) {
    let place = old.path.as_deref().unwrap_or("a pipe or a device");
    let remedy = if retained == 0 {
        "; to get all of it, use 'plurix resume' after the job has finished"
    } else {
        ""
    };
    output::eprint_line(format_args!(
        "warning: this run prints only the rest of the job's output, which last went to \
         {place}{remedy}"
    ));
}
