//! `plurix trace record`: records the shared-memory accesses of a program's workers in a trace
//! file.

use std::ffi::OsString;
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::exit;

use anyhow::Context as _;
use clap::Args;
use plurix_apps::team::{RecordArguments, SyntheticCommand};
use serde_json::json;

use crate::units::{format_bytes, format_duration};
use crate::{EXIT_INTERRUPTED, Exit, UsageError, output, signals};

const EXAMPLES: &str = "\
Examples:
  plurix trace record jacobi --side 500 --workers 4 --out trace
  plurix trace replay trace --stations 4 --model sequential --checkpoint blocking
      Replay the recorded accesses without the program
  plurix trace simulate trace
  plurix trace estimate trace
      Predict the speed and the cost of failures with one machine per recorded worker
  plurix trace record --out trace --workers 8 --native ./program --threads 8
      Record any executable that uses pthreads or OpenMP

A built-in app runs on --workers threads of this process. A native program runs twice: once by
itself, and once with its threads on --workers stations. The trace has the pages that each station
reads and writes between two barriers.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, subcommand_value_name = "APP", subcommand_help_heading = "Apps")]
pub(crate) struct Options {
    #[command(subcommand)]
    app: Option<SyntheticCommand<RecordArguments>>,
    /// Record this executable instead of a built-in app. All following arguments are passed to it.
    #[arg(long, value_name = "PROGRAM", num_args = 1.., allow_hyphen_values = true)]
    native: Vec<OsString>,
    /// Number of workers among which the threads of a native program are divided. It is also the
    /// default of OMP_NUM_THREADS.
    #[arg(long, value_name = "N", default_value_t = 4, requires = "native")]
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
    let (native, out) = (options.native, options.out);
    let recorded = match options.app {
        Some(app) if native.is_empty() => app.record()?,
        None if !native.is_empty() => {
            let directory = plurix::TemporaryDir::new()?;
            let temp_path = directory.path().to_owned();
            signals::on_stop(move || {
                // Ctrl-C also reaches the recorded program, so only the temporary files need to be
                // cleaned up.
                let _ = fs::remove_dir_all(&temp_path);
                exit(i32::from(EXIT_INTERRUPTED));
            })?;
            match super::native::record(&native, options.workers, directory.path())? {
                Some(recorded) => recorded,
                None => return Ok(Exit::Interrupted),
            }
        }
        _ => {
            let message = "specify what to record: either APP or --native PROGRAM";
            return Err(UsageError(message.to_owned()).into());
        }
    };
    let encoded = recorded.trace.encode();
    let mut private = fs::File::options();
    private.write(true).create(true).truncate(true).mode(0o600);
    let write = |mut it: fs::File| it.write_all(&encoded).and_then(|()| output::sync(it));
    let written = private.open(&out).and_then(write);
    written.with_context(|| format!("cannot write {}", out.display()))?;
    let (events, bytes) = (recorded.trace.events(), encoded.len() as u64);
    let untraced = recorded.untraced_time.as_secs_f64();
    let traced = recorded.traced_time.as_secs_f64();
    let summary = json!({
        "trace": out,
        "workers": recorded.trace.workers.len(),
        "phases": recorded.trace.phases(),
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
