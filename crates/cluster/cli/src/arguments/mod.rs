//! Top-level command-line definition and parsing.

mod executable;
mod help;
pub(crate) mod man_and_completions;
#[cfg(test)]
mod reference;

use std::any::TypeId;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use plurix::net::Address;

use crate::client::args::QueryArgs;
use crate::logging::LogArgs;
use crate::{
    EXIT_USAGE, checkpoint, drain, inspect, jobs, keys, members, output, page_server, restore, run,
    shutdown, station, status, tasks, top,
};

const EXAMPLES: &str = "\
Examples:
  plurix run --dir job ./solver input.dat
      Run any program with checkpoints; after a crash or a reboot, the same command resumes it
  plurix run raytrace --stations 3 --kill 2@1s --out balls.png
      Start a local cluster, and kill station 2 after one second to demonstrate recovery
  plurix run --hosts a,b,c ./program
      Run a program on three hosts over SSH, tolerating the failure of any one of them
  plurix page-server --dir heap --listen 0.0.0.0:7700 --keys keys
  plurix station --join node-1:7700 --keys keys
      Start a cluster manually, with one command on each machine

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
    #[command(
        after_help = run::EXAMPLES,
        override_usage = "plurix run [OPTIONS] <PROGRAM> [ARGUMENTS]...\n       \
                          plurix run [OPTIONS] <APP> [APP OPTIONS]",
        subcommand_value_name = "APP",
        subcommand_help_heading = "Apps"
    )]
    Run {
        #[command(subcommand)]
        app: run::Workload,
        #[command(flatten)]
        options: Box<run::Options>,
    },
    /// Run a page server, which orders commits, serves pages and stores the heap.
    PageServer(Box<page_server::Options>),
    /// Run a station, a compute process that executes tasks and jobs.
    Station(station::Options),
    /// Show the status of a page server and its stations.
    #[command(after_help = status::EXAMPLES)]
    Status(status::Options),
    /// Show live statistics of stations and teams.
    Top(top::Options),
    /// Show the roots, pages and transaction conflicts of a heap.
    #[command(subcommand)]
    Inspect(inspect::Command),
    /// List pending, running and failed tasks.
    Tasks(tasks::Options),
    /// Take, inspect and remove checkpoints of a heap.
    Checkpoint(checkpoint::Options),
    /// Restore a page server's data directory from a backup.
    Restore(restore::Options),
    /// Create and inspect the TLS certificates of a cluster.
    Keys(keys::Options),
    /// List, add or remove page servers.
    Members(members::Options),
    /// Move a host's stations and shards to other hosts, so that it can be switched off.
    Drain(drain::DrainOptions),
    /// Add a host to a running job, and move stations to it.
    AddHost(drain::AddOptions),
    /// Benchmark consistency models and checkpoint strategies, and write a report.
    #[cfg(feature = "research")]
    Compare(crate::compare::Options),
    /// Record memory accesses, and replay them on a real or simulated cluster.
    #[command(subcommand)]
    #[cfg(feature = "research")]
    Trace(crate::trace::Command),
    /// Omitted from this build; rebuild with --features research.
    #[cfg(not(feature = "research"))]
    #[command(name = "trace", alias = "compare")]
    Omitted {
        #[arg(allow_hyphen_values = true, hide = true)]
        _arguments: Vec<OsString>,
    },
    /// Shut down a page server and its stations gracefully.
    Shutdown(shutdown::Options),
    /// Submit an executable as a job and print the job number.
    Submit(jobs::SubmitOptions),
    /// List jobs and their states.
    #[command(after_help = jobs::LIST_EXAMPLES)]
    Jobs(QueryArgs),
    /// Print the output of a job.
    Logs(jobs::LogsOptions),
    /// Cancel a running job.
    Cancel(jobs::CancelOptions),
    /// Check the kernel features, limits and connectivity of hosts.
    Doctor(run::hosts::doctor::Options),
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
    help::group_commands(accept_any_socket_path(Arguments::command()))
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

/// Parses the command line. Also returns the matches of the innermost subcommand. On `Err`, the
/// help text or error has already been printed.
pub(crate) fn parse(
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<(Command, LogArgs, ArgMatches), ExitCode> {
    let mut cli = definition();
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    executable::insert_program_subcommand(&cli, &mut arguments);
    if arguments.ends_with(&["run".into(), "-h".into()]) {
        cli = help::shorten_run(cli);
    }
    let parsed = cli.try_get_matches_from(arguments).and_then(|mut matches| {
        let parsed = Arguments::from_arg_matches(&matches)?;
        while let Some((_, inner)) = matches.remove_subcommand() {
            matches = inner;
        }
        Ok((parsed.command, parsed.logging, matches))
    });
    parsed.map_err(|error| {
        if let Some(message) = explain_run_error(&error) {
            output::eprint_line(format_args!("error: {message}"));
            return ExitCode::from(EXIT_USAGE);
        }
        output::check("standard output", error.print());
        match error.exit_code() {
            0 => crate::conclude(Ok(crate::Exit::Done)),
            _ => ExitCode::from(EXIT_USAGE),
        }
    })
}

/// Returns a better message than clap's for an unknown app or a misplaced team option.
fn explain_run_error(error: &clap::Error) -> Option<String> {
    let context = |kind| error.get(kind).map(ContextValue::to_string);
    context(ContextKind::Usage).filter(|usage| usage.contains("plurix run"))?;
    if error.kind() == ErrorKind::UnknownArgument {
        let option = context(ContextKind::InvalidArg)?;
        return matches!(&*option, "--message-logging" | "--block-size").then(|| {
            format!("{option} requires a built-in team such as jacobi, and must follow its name")
        });
    }
    let is_unknown_app = error.kind() == ErrorKind::InvalidSubcommand;
    let app = context(ContextKind::InvalidSubcommand).filter(|_| is_unknown_app)?;
    let apps = run::Workload::names().join(", ");
    Some(if Path::new(&app).is_file() {
        format!("unknown app '{app}'; to run the file of that name, use './{app}'")
    } else {
        format!(
            "unknown app '{app}', and no such program in PATH; available apps: {apps} (see 'plurix \
             run --help')"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> (Command, LogArgs, ArgMatches) {
        parse(line.split(' ').map(OsString::from)).expect(line)
    }

    #[test]
    fn everything_after_an_executable_belongs_to_it() {
        for start in [
            "run",
            "run program",
            "run --",
            "--log info run --dir a/b --model=weak -q --workers 2",
            "run --restore",
            "run --restore 3",
            "run --restore --dir a/b",
            "submit --join a:1",
        ] {
            let program = ["./a", "--json", "-q", "--", "--stations", "x", "--help"];
            let (.., matches) = parse_line(&format!("plurix {start} {}", program.join(" ")));
            assert!(matches.get_raw("command").unwrap().eq(program), "{start}");
            assert!(!matches.get_flag("json"), "{start}");
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        let cli = definition();
        let grouped = help::GROUPS.map(|(_, names)| names).join(" ");
        for command in cli.get_subcommands().filter(|it| !it.is_hide_set()) {
            let name = command.get_name();
            assert!(grouped.split(' ').any(|it| it == name), "{name}");
        }
        cli.debug_assert();
    }

    #[test]
    fn run_options_are_accepted_before_and_after_the_app() {
        for line in [
            "plurix run --stations 3 --kill 2@1s bank",
            "plurix run bank --stations 3 --kill 2@1s",
        ] {
            let (Command::Run { app, options }, ..) = parse_line(line) else {
                panic!("{line}")
            };
            let found = (app.name(), options.stations, options.kill.len());
            assert_eq!(found, ("bank", 3, 1));
        }
    }

    #[test]
    fn run_forwards_member_options() {
        let line =
            "plurix run --log info --checkpoint-interval 64MiB bank --preload --keys k --restore";
        let forwarded = run::options::ForwardedArgs::from_matches(&parse_line(line).2);
        assert_eq!(
            forwarded.settings,
            ["--keys=k", "--checkpoint-interval=64MiB", "--preload"]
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
            "plurix run --fly ./program",
            "plurix status",
            "plurix top",
            "plurix top node-1:7700 --join node-1:7700",
            "plurix top node-1:7700 --interval 1ms",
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
