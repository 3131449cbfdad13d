//! `plurix trace record`: records the shared-memory accesses of a program's workers in a trace
//! file.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use plurix_apps::team::{RecordArguments, SyntheticCommand};
use plurix_trace::Recorded;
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

/// Records a built-in application or an executable, saves the trace, and prints its size.
pub(crate) fn run(options: Options) -> anyhow::Result<Exit> {
    let executable = options.executable;
    let out = options.out;
    let cannot_write = || format!("cannot write {}", out.display());
    check_writable(&out).with_context(cannot_write)?;
    let recorded = match options.app {
        Some(app) if executable.is_empty() => app.record()?,
        None if !executable.is_empty() => {
            let (recorded, printed) = match super::executable::record(&executable, options.workers)
            {
                Err(error) if error.is::<Interrupted>() => return Ok(Exit::Interrupted),
                result => result?,
            };
            // A closed pipe must not cost the trace.
            let _ = if options.json {
                io::stderr().write_all(&printed)
            } else {
                io::stdout().write_all(&printed)
            };
            recorded
        }
        _ => {
            let message = "specify what to record: either APP or --executable PROGRAM";
            return Err(UsageError(message.to_owned()).into());
        }
    };
    let encoded = recorded.trace.encode();
    save(&out, &encoded).with_context(cannot_write)?;
    if !recorded.is_complete {
        output::eprint_line(
            "warning: the trace is incomplete: the program's threads returned to one station for \
             a while, where their accesses are not recorded",
        );
    }
    print_summary(&recorded, &out, encoded.len() as u64, options.json)
}

/// Prints the size of the trace, which has `bytes` in the file `out`, and the cost of recording it.
fn print_summary(
    recorded: &Recorded,
    out: &Path,
    bytes: u64,
    as_json: bool,
) -> anyhow::Result<Exit> {
    let events = recorded.trace.events();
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
    output::print_result(as_json, &summary, |_| {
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

/// Fails early if [`save`] could not write the file `out`.
fn check_writable(out: &Path) -> io::Result<()> {
    open_replacement(&resolve(out)?).map(drop)
}

/// Replaces the file `out` atomically by `bytes`, or writes them to a pipe or a device.
fn save(out: &Path, bytes: &[u8]) -> io::Result<()> {
    let out = resolve(out)?;
    let Some(mut file) = open_replacement(&out)? else {
        return fs::write(&out, bytes);
    };
    file.write_all(bytes)?;
    output::sync(&file)?;
    file.persist(&out)?;
    Ok(())
}

/// Returns the absolute path of `out`, and follows symbolic links if it exists.
fn resolve(out: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(out).or_else(|_| std::path::absolute(out))
}

/// Creates a temporary file next to `out`. Returns `None` if `out` is a pipe or a device.
fn open_replacement(out: &Path) -> io::Result<Option<NamedTempFile>> {
    if out.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    if out.exists() && !out.is_file() {
        return Ok(None);
    }
    NamedTempFile::new_in(out.with_file_name("")).map(Some)
}
