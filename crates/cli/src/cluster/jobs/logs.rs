//! `plurix cluster logs`: prints a job's committed output, which a rollback after a station failure
//! cannot undo.

use std::io::{Write as _, stderr};
use std::time::{Duration, SystemTime};

use clap::Args;
use plurix::Station;
use plurix_jobs::unmodified::suspension;
use plurix_jobs::{Job, JobError, OutputReader, State, Stream, WaitReporter, find};

use crate::client::args::ConnectArgs;
use crate::client::join::{
    is_lost_session, is_shutdown, join, join_running, observer_options, report_wait,
};
use crate::{Exit, output};

/// Maximum interval between two checks for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of consecutive sessions that are lost before they could read anything.
const RECONNECTS_MAX: u32 = 20;

const EXAMPLES: &str = "\
Examples:
  plurix cluster logs 3 --join node-1:7700
  plurix cluster logs 3 --join node-1:7700 --follow
      Stream the output until the job finishes, and exit with the job's exit code";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LogsOptions {
    /// Job number.
    number: u64,
    #[command(flatten)]
    server: ConnectArgs,
    /// Stream the output until the job finishes, and exit with its exit code.
    #[arg(long, short)]
    follow: bool,
    /// Print each chunk of output as a JSON line that names its stream (stdout or stderr).
    #[arg(long)]
    json: bool,
}

/// Prints a job's output, and rejoins the cluster if the session is lost meanwhile.
pub(crate) fn logs(options: &LogsOptions) -> anyhow::Result<Exit> {
    let address = &options.server.address;
    let session = observer_options(options.server.credentials()?);
    let mut station = join_running(address, &session)?;
    let mut reader = Reader {
        options,
        printed: OutputReader::new(options.number),
        submitted: None,
        reconnects: 0,
    };
    let job = loop {
        match reader.read(&mut station) {
            Ok(Some(job)) => break job,
            // `output::finish` reports the cause, unless the reader has exited.
            Ok(None) => return Ok(Exit::Done),
            Err(JobError::Heap(error))
                if (is_lost_session(&error) || is_shutdown(&error))
                    && reader.reconnects < RECONNECTS_MAX =>
            {
                std::thread::sleep(POLL_INTERVAL * reader.reconnects);
                reader.reconnects += 1;
                station = join(address, &session, report_wait)?;
            }
            Err(error) => return Err(error.into()),
        }
    };
    if let Some(failure) = &job.failure {
        output::eprint_line(failure);
    }
    Ok(if !options.follow {
        Exit::Done
    } else if job.state == State::Cancelled {
        Exit::Interrupted
    } else {
        Exit::Code(job.exit_code as u8)
    })
}

/// Reads a job's output, and keeps its read position across reconnections.
struct Reader<'o> {
    options: &'o LogsOptions,
    printed: OutputReader,
    /// The job's submission time. It identifies the job, because a job number is reused if the heap
    /// is rolled back to before the submission.
    submitted: Option<SystemTime>,
    reconnects: u32,
}

impl Reader<'_> {
    /// Prints the output, and returns the job's last state. Returns `None` if a write fails.
    fn read(&mut self, station: &mut Station) -> Result<Option<Job>, JobError> {
        let number = self.options.number;
        let mut waits = WaitReporter::default();
        loop {
            let mut job = find(station, number)?;
            let suspension = station.transaction(|tx| suspension(tx, number))?;
            // After a rollback of the heap, the number may belong to another job.
            let submitted = *self.submitted.get_or_insert(job.submitted);
            if submitted != job.submitted {
                return Err(JobError::Unknown(number));
            }
            for entry in self.printed.read(station)? {
                if !self.print(&entry) {
                    return Ok(None);
                }
            }
            self.reconnects = 0;
            if self.printed.is_finished() || !self.options.follow {
                return find(station, number).map(Some);
            }
            if let Some(code) = suspension {
                job.exit_code = code;
                return Ok(Some(job));
            }
            if let Some(report) = waits.report(number, job.waiting.as_deref()) {
                output::eprint_line(report);
            }
            station.wait_for_update(POLL_INTERVAL)?;
        }
    }

    /// Prints one chunk of output on its stream, or as JSON. Returns `false` if that has failed.
    fn print(&self, entry: &plurix_jobs::Entry) -> bool {
        if self.options.json {
            let stream = format!("{:?}", entry.stream).to_lowercase();
            let text = String::from_utf8_lossy(&entry.bytes);
            let line = serde_json::json!({ "stream": stream, "text": text });
            output::print_bytes(format!("{line}\n").as_bytes())
        } else if entry.stream == Stream::Stdout {
            output::print_bytes(&entry.bytes)
        } else {
            output::check("standard error", stderr().write_all(&entry.bytes))
        }
    }
}
