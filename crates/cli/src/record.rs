//! `plurix record`: what the workers of a program do, as a file.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::exit;

use anyhow::Context as _;
use clap::Args;
use plurix_apps::replay::{NativeError, RecordCommand, record_native};
use serde_json::json;
use signal_hook::consts::SIGINT;

use crate::units::{format_bytes, format_duration};
use crate::{EXIT_INTERRUPTED, Exit, UsageError, output, signals};

const EXAMPLES: &str = "\
Examples:
  plurix record jacobi --side 500 --workers 4 --out trace
  plurix replay trace --stations 4 --model sequential --checkpoint log
      the same accesses again, without the program
  plurix simulate trace
  plurix estimate trace
      how fast it would be on as many machines as it had workers, and what deaths would cost
  plurix record --out trace --native ./program --threads 8
      an ordinary program with pthreads, whatever it is written in

An app runs by threads of this process; --workers says how many. Of a native program all is recorded that its threads do to
memory that is mapped with MAP_SHARED, a file's or none's, by page. They run as processes, so everything else that one of them
changes is its own. It runs twice, to tell how much longer recording takes.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, subcommand_value_name = "APP", subcommand_help_heading = "Apps")]
pub(crate) struct Options {
    #[command(subcommand)]
    app: Option<RecordCommand>,
    /// Record this program instead, with all arguments that follow.
    #[arg(long, value_name = "PROGRAM", num_args = 1.., allow_hyphen_values = true)]
    native: Vec<OsString>,
    /// Where the trace goes.
    #[arg(long, global = true, value_name = "FILE", default_value = "trace")]
    out: PathBuf,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
}

pub(crate) fn run(options: Options) -> anyhow::Result<Exit> {
    let Options {
        app,
        native,
        out,
        json,
    } = options;
    let recorded = match app {
        Some(app) if native.is_empty() => app.record()?,
        None if !native.is_empty() => {
            let directory = tempfile::tempdir()?;
            let temp_path = directory.path().to_owned();
            signals::on_stop(move || {
                // The program has heard of Ctrl-C as well; what it has left goes.
                let _ = fs::remove_dir_all(&temp_path);
                exit(i32::from(EXIT_INTERRUPTED));
            })?;
            match record_native(&native, directory.path()) {
                Err(NativeError::Failed(status)) if status.signal() == Some(SIGINT) => {
                    return Ok(Exit::Interrupted);
                }
                recorded => recorded?,
            }
        }
        _ => {
            let message = "what is to be recorded? One APP, or --native PROGRAM";
            return Err(UsageError(message.to_owned()).into());
        }
    };
    let encoded = recorded.trace.encode();
    fs::write(&out, &encoded).with_context(|| format!("cannot write {}", out.display()))?;
    let (events, bytes) = (recorded.trace.events(), encoded.len() as u64);
    let (untraced, traced) = (
        recorded.untraced_time.as_secs_f64(),
        recorded.traced_time.as_secs_f64(),
    );
    let summary = json!({
        "trace": out,
        "workers": recorded.trace.workers.len(),
        "phases": recorded.trace.phases(),
        "events": events,
        "bytes": bytes,
        "bytes_per_event": bytes as f64 / events as f64,
        "alone_s": untraced,
        "took_s": traced,
    });
    output::print_result(json, &summary, |_| {
        output::print_line(format_args!(
            "{}: {events} events in {}, {:.2} bytes each; recording took {}, {:.1} times as long as the program",
            out.display(),
            format_bytes(bytes),
            bytes as f64 / events as f64,
            format_duration(recorded.traced_time),
            traced / untraced
        ));
    })?;
    Ok(Exit::Done)
}
