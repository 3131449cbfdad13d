//! Top-level command-line definition and parsing.

use std::any::TypeId;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use plurix::net::Address;
use plurix_apps::AppCommand;

use crate::logging::LogArgs;
use crate::{
    EXIT_USAGE, checkpoint, compare, conflicts, estimate, jobs, keys, man_and_completions, members,
    output, page_server, pages, record, restore, roots, run, shutdown, simulate, station, status,
    tasks, top, witness,
};

const EXAMPLES: &str = "\
Examples:
  plurix run raytrace --stations 3 --kill 2@1s --out balls.png
      Start a local cluster, and kill station 2 after one second to demonstrate recovery
  plurix run --hosts a,b,c ./program
      Run a program on three hosts over SSH, tolerating the failure of any one of them
  plurix page-server --dir heap --listen 0.0.0.0:7700 --keys keys
  plurix station --join node-1:7700 --keys keys
      Start a cluster manually, with one command on each machine
  plurix status --join 127.0.0.1:7700
  plurix top 127.0.0.1:7700
      Monitor stations and teams
  plurix trace record jacobi --out trace
  plurix trace replay trace --model sequential
      Record a program's memory accesses and replay them under another consistency model
  plurix trace simulate trace --stations 1000
      Replay a trace on a simulated cluster
  plurix checkpoint list --dir heap
  plurix page-server --dir heap --restore 17
      Roll the heap back to checkpoint 17

Exit codes: 0 success, 1 failure, 2 usage error, 3 fatal station error, 130 interrupted.";

/// Fault-tolerant distributed shared memory. Programs on several machines share one heap and
/// survive the failure of any machine.
#[derive(Debug, Parser)]
#[command(name = "plurix", version, after_help = EXAMPLES, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    logging: LogArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a cluster on this machine or on several hosts, and run a program on it.
    Run(Box<run::Options>),
    /// Run a page server, which orders commits, serves pages and stores the heap.
    PageServer(Box<page_server::Options>),
    /// Run a station, a compute process that executes tasks and jobs.
    Station(station::Options),
    /// Show the status of a page server and its stations.
    Status(status::Options),
    /// Show live statistics of stations and teams.
    Top(top::Options),
    /// Show the cache lines that cause the most transaction conflicts, and suggest fixes.
    Conflicts(conflicts::Options),
    /// List the named roots of a heap.
    Roots(roots::Options),
    /// Show how the pages of a heap are allocated, and which stations cache them.
    Pages(pages::Options),
    /// List pending, running and failed tasks.
    Activities(tasks::Options),
    /// Take, inspect, export and remove checkpoints of a heap.
    #[command(alias = "checkpoints")]
    Checkpoint(checkpoint::Options),
    /// Restore a page server's data directory from a backup.
    Restore(restore::Options),
    /// Create and inspect the TLS certificates of a cluster.
    Keys(keys::Options),
    /// List, add or remove page servers.
    Members(members::Options),
    /// Run a voting-only member that stores no pages.
    Witness(witness::Options),
    /// Benchmark consistency models and checkpoint strategies, and write a report.
    Compare(compare::Options),
    /// Record a program's shared-memory accesses in a trace file.
    Record(record::Options),
    /// Replay a trace on a simulated cluster and report the speedup.
    Simulate(simulate::Options),
    /// Estimate from a trace how much work each checkpoint strategy loses in a failure.
    Estimate(estimate::Options),
    /// Shut down a page server and its stations gracefully.
    Shutdown(shutdown::Options),
    /// Submit an executable as a job and print the job number.
    Submit(jobs::SubmitOptions),
    /// List jobs and their states.
    Programs(jobs::JobsOptions),
    /// Print the output of a job.
    Output(jobs::LogsOptions),
    /// Cancel a running job.
    Cancel(jobs::CancelOptions),
    /// Print a shell completion script.
    Completions(man_and_completions::CompletionsOptions),
    /// Generate manual pages for all commands.
    Man(man_and_completions::ManOptions),
    /// Supervise one host of `plurix run --hosts`.
    #[command(hide = true)]
    Agent(run::hosts::agent::Options),
}

/// Returns the clap definition of the `plurix` command.
pub(crate) fn definition() -> clap::Command {
    accept_any_socket_path(Arguments::command())
}

/// Lets all address options take a socket path that is not UTF-8, in its percent-encoded form.
fn accept_any_socket_path(command: clap::Command) -> clap::Command {
    let parse = |raw: OsString| {
        let chunks = raw.as_encoded_bytes().utf8_chunks();
        let parts = chunks.flat_map(|chunk| {
            let escapes = chunk.invalid().iter().map(|byte| format!("%{byte:02X}"));
            std::iter::once(chunk.valid().to_owned()).chain(escapes)
        });
        parts.collect::<String>().parse::<Address>()
    };
    let command = command.mut_args(|option| {
        if option.get_value_parser().type_id() == TypeId::of::<Address>() {
            return option.value_parser(OsStringValueParser::new().try_map(parse));
        }
        option
    });
    command.mut_subcommands(accept_any_socket_path)
}

/// Parses the command line. On `Err`, the help text or error has already been printed.
pub(crate) fn parse(
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<(Command, LogArgs), ExitCode> {
    let cli = definition();
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    if arguments.get(1).is_some_and(|word| word == "replay") {
        match arguments.iter().position(|word| word == "--simulate") {
            Some(at) => {
                arguments.remove(at);
                arguments[1] = "simulate".into();
            }
            None => arguments.insert(1, "run".into()),
        }
    }
    let arguments = jobs::separate_program_args(&cli, arguments);
    let parsed = cli.try_get_matches_from(arguments);
    let parsed = parsed.and_then(|matches| {
        let mut parsed = Arguments::from_arg_matches(&matches)?;
        if let (Command::Run(options), Some((_, run_matches))) =
            (&mut parsed.command, matches.subcommand())
        {
            options.passed_on = run::ForwardedArgs::from_matches(run_matches);
        }
        Ok((parsed.command, parsed.logging))
    });
    parsed.map_err(|error| {
        if let Some(app) = unknown_app(&error) {
            let apps = AppCommand::NAMES.join(", ");
            output::eprint_line(format_args!(
                "error: unknown app '{app}'; available apps: {apps} (see 'plurix run --help')"
            ));
            return ExitCode::from(EXIT_USAGE);
        }
        // Ignore write errors: stdout may be closed.
        let _ = error.print();
        ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(EXIT_USAGE))
    })
}

/// Returns the options of `A` that the user set, as arguments to forward to a child process.
pub(crate) fn explicit_args<A: Args>(matches: &ArgMatches) -> Vec<OsString> {
    let mut args = Vec::new();
    for option in A::augment_args(clap::Command::new("")).get_arguments() {
        let (id, name) = (
            option.get_id().as_str(),
            option.get_long().unwrap_or_default(),
        );
        if matches.value_source(id) == Some(ValueSource::DefaultValue) {
            continue;
        }
        for value in matches.get_raw(id).into_iter().flatten() {
            let mut argument = OsString::from(format!("--{name}"));
            if option.get_action().takes_values() {
                argument.push("=");
                argument.push(value);
            }
            args.push(argument);
        }
    }
    args
}

/// Returns the app name if `error` was caused by an unknown app.
fn unknown_app(error: &clap::Error) -> Option<&str> {
    let is_subcommand = error.kind() == ErrorKind::InvalidSubcommand;
    let usage = error.get(ContextKind::Usage)?.to_string();
    match error.get(ContextKind::InvalidSubcommand)? {
        ContextValue::String(name) if is_subcommand && usage.contains("plurix run") => Some(name),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn run_options_are_accepted_before_and_after_the_app() {
        for line in [
            "plurix run --stations 3 --kill 2@1s bank",
            "plurix run bank --stations 3 --kill 2@1s",
        ] {
            let (command, _) = parse(line.split(' ').map(OsString::from)).unwrap();
            let Command::Run(options) = command else {
                panic!("{line}")
            };
            let found = (options.app.name(), options.stations, options.kill.len());
            assert_eq!(found, ("bank", 3, 1));
        }
    }

    #[test]
    fn run_forwards_member_options() {
        let line =
            "plurix run --log info --every 64MiB bank --preload --keys k --restore --stations 3";
        let (command, _) = parse(line.split(' ').map(OsString::from)).unwrap();
        let Command::Run(options) = command else {
            panic!("{line}")
        };
        let forwarded = options.passed_on;
        assert_eq!(
            forwarded.settings,
            ["--keys=k", "--every=64MiB", "--preload"]
        );
        assert_eq!(forwarded.security, ["--keys=k"]);
        assert_eq!(forwarded.restore, ["--restore=newest"]);
        assert_eq!(forwarded.logging, ["--log=info"]);
    }

    #[test]
    fn invalid_usage_exits_with_usage_code() {
        for line in [
            "plurix",
            "plurix fly",
            "plurix run",
            "plurix run fly",
            "plurix status",
            "plurix top",
            "plurix top node-1:7700 --join node-1:7700",
            "plurix top node-1:7700 --every 1ms",
            "plurix checkpoint",
            "plurix checkpoint list",
            "plurix checkpoint show --dir heap 0",
            "plurix checkpoint prune --dir heap --keep 1",
            "plurix page-server --dir heap --restore never",
            "plurix status --join 127.0.0.1:7700 --log fly",
        ] {
            let code = parse(line.split(' ').map(OsString::from)).unwrap_err();
            assert_eq!(code, ExitCode::from(EXIT_USAGE), "{line}");
        }
    }
}
