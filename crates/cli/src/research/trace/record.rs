//! `plurix trace record`: records the shared-memory accesses of a program's workers in a trace
//! file.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use plurix_apps::team::{RecordArguments, SyntheticCommand};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::research::runner::Interrupted;
use crate::units::{format_bytes, format_duration};
use crate::{Exit, UsageError, output};

const EXAMPLES: &str = "\
Examples:
  plurix trace record jacobi --side 500 --workers 4 --out trace
  plurix trace replay trace --stations 4 --model sequential --checkpoint blocking
      Replay the recorded accesses without the program
  plurix trace simulate trace
  plurix trace estimate trace
      Predict the speed and the cost of failures with one machine per recorded worker
  plurix trace record --out trace --workers 8 --executable ./program --threads 8
      Record any executable that uses pthreads or OpenMP

A built-in app runs on --workers threads of this process. An executable runs twice: once by
itself, and once with its threads on --workers stations. The trace has the pages that each station
reads and writes between two barriers.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, subcommand_value_name = "APP", subcommand_help_heading = "Apps")]
pub(crate) struct Options {
    #[command(subcommand)]
    app: Option<SyntheticCommand<RecordArguments>>,
    /// Record this executable instead of a built-in app. All following arguments are passed to it.
    #[arg(long, value_name = "PROGRAM", num_args = 1.., allow_hyphen_values = true)]
    executable: Vec<OsString>,
    /// Number of workers among which the threads of an executable are divided. It is also the
    /// default of OMP_NUM_THREADS.
    #[arg(long, value_name = "N", default_value_t = 4, requires = "executable")]
    #[arg(value_parser = clap::value_parser!(u16).range(2..=128))]
    workers: u16,
    /// Trace file to write.
    #[arg(long, global = true, value_name = "FILE", default_value = "trace")]
    out: PathBuf,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
}

pub(crate) fn run(options: Options) -> anyhow::Result<Exit> {
    let (executable, out) = (options.executable, options.out);
    let cannot_write = || format!("cannot write {}", out.display());
    save(&out, None).with_context(cannot_write)?;
    let recorded = match options.app {
        Some(app) if executable.is_empty() => app.record()?,
        None if !executable.is_empty() => {
            let (recorded, printed) = match super::executable::record(&executable, options.workers)
            {
                Err(error) if error.is::<Interrupted>() => return Ok(Exit::Interrupted),
                result => result?,
            };
            // A closed pipe must not cost the trace.
            let _ = match options.json {
                true => io::stderr().write_all(&printed),
                false => io::stdout().write_all(&printed),
            };
            recorded
        }
        _ => {
            let message = "specify what to record: either APP or --executable PROGRAM";
            return Err(UsageError(message.to_owned()).into());
        }
    };
    let encoded = recorded.trace.encode();
    save(&out, Some(&encoded)).with_context(cannot_write)?;
    if !recorded.is_complete {
        output::eprint_line(
            "warning: the trace is incomplete: the program's threads returned to one station for \
             a while, where their accesses are not recorded",
        );
    }
    let (events, bytes) = (recorded.trace.events(), encoded.len() as u64);
    let untraced = recorded.untraced_time.as_secs_f64();
    let traced = recorded.traced_time.as_secs_f64();
    let summary = json!({
        "trace": out,
        "workers": recorded.trace.workers.len(),
        "phases": recorded.trace.phases(),
        "complete": recorded.is_complete,
        "events": events,
        "bytes": bytes,
        "bytes_per_event": bytes as f64 / events as f64,
        "untraced_s": untraced,
        "traced_s": traced,
    });
    output::print_result(options.json, &summary, |_| {
        output::print_line(format_args!(
            "{}: {events} events in {}, {:.2} bytes each; recording took {}, {:.1} times the \
             untraced run time",
            out.display(),
            format_bytes(bytes),
            bytes as f64 / events as f64,
            format_duration(recorded.traced_time),
            traced / untraced
        ));
    })
}

/// Replaces the file `out` atomically by `bytes`. Without bytes, only checks that this is possible.
fn save(out: &Path, bytes: Option<&[u8]>) -> io::Result<()> {
    let out = fs::canonicalize(out).or_else(|_| std::path::absolute(out))?;
    if out.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    } else if out.exists() && !out.is_file() {
        return bytes.map_or(Ok(()), |it| fs::write(&out, it));
    }
    let mut file = NamedTempFile::new_in(out.with_file_name(""))?;
    bytes.map_or(Ok(()), |bytes| {
        file.write_all(bytes).and_then(|()| output::sync(&file))?;
        Ok(file.persist(&out).map(drop)?)
    })
}
