//! `plurix output`: what a program has printed, as far as no death can take it back.

use std::time::{Duration, SystemTime};

use clap::Args;
use plurix::Station;
use plurix_apps::program::print;
use plurix_programs::{Output, Program, ProgramError, State, WaitReporter, find};

use super::observer_options;
use crate::contact::Contact;
use crate::join::{is_lost_session, is_shutdown, join, join_running, report_wait};
use crate::{Exit, output};

/// Between two looks, if nothing is heard.
const PERIOD: Duration = Duration::from_millis(100);
/// Maximum number of consecutive sessions that are lost before they could read anything.
const RECONNECTS_MAX: u32 = 20;

const EXAMPLES: &str = "\
Examples:
  plurix output 3 --join node-1:7700
  plurix output 3 --join node-1:7700 --follow
      until the program has ended; the exit code is its own";

/// See the module's text.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct OutputOptions {
    /// The program's number.
    number: u64,
    #[command(flatten)]
    contact: Contact,
    /// Go on until the program has ended, and end with its exit code.
    #[arg(long, short)]
    follow: bool,
    /// Print each part as a line of JSON, with where it was printed.
    #[arg(long)]
    json: bool,
}

pub(crate) fn output(options: &OutputOptions) -> anyhow::Result<Exit> {
    let (address, session) = (
        &options.contact.address,
        observer_options(&options.contact)?,
    );
    let mut station = join_running(address, &session)?;
    let mut reader = Reader {
        options,
        printed: Output::of(options.number),
        submitted: None,
        reconnects: 0,
    };
    let program = loop {
        match reader.read(&mut station) {
            Ok(Some(program)) => break program,
            // The reader of the standard output has exited.
            Ok(None) => return Ok(Exit::Done),
            Err(ProgramError::Heap(error))
                if (is_lost_session(&error) || is_shutdown(&error))
                    && reader.reconnects < RECONNECTS_MAX =>
            {
                std::thread::sleep(PERIOD * reader.reconnects);
                reader.reconnects += 1;
                station = join(address, &session, report_wait)?;
            }
            Err(error) => return Err(error.into()),
        }
    };
    if let Some(failure) = &program.failure {
        output::note(failure);
    }
    Ok(match (options.follow, program.state) {
        (true, State::Cancelled) => Exit::Interrupted,
        (true, _) => Exit::Code(program.exit_code as u8),
        (false, _) => Exit::Done,
    })
}

/// The position in a job's output, which outlives a session.
struct Reader<'o> {
    options: &'o OutputOptions,
    printed: Output,
    /// Identifies the job: its number is reused if the heap is rolled back to before it.
    submitted: Option<SystemTime>,
    reconnects: u32,
}

impl Reader<'_> {
    /// Prints the output, and returns the job's last state; `None` if nothing can be printed.
    fn read(&mut self, station: &mut Station) -> Result<Option<Program>, ProgramError> {
        let number = self.options.number;
        let mut waits = WaitReporter::default();
        loop {
            let program = find(station, number)?;
            if *self.submitted.get_or_insert(program.submitted) != program.submitted {
                return Err(ProgramError::Unknown(number));
            }
            for entry in self.printed.read(station)? {
                if self.options.json {
                    let stream = format!("{:?}", entry.stream).to_lowercase();
                    let text = String::from_utf8_lossy(&entry.bytes);
                    output::line(serde_json::json!({ "stream": stream, "text": text }));
                } else if print(entry.stream, &entry.bytes).is_err() {
                    return Ok(None);
                }
            }
            self.reconnects = 0;
            if self.printed.is_over() || !self.options.follow {
                return find(station, number).map(Some);
            }
            if let Some(report) = waits.report(number, program.waiting.as_deref()) {
                output::note(report);
            }
            station.wait_for_news(PERIOD)?;
        }
    }
}
