//! Top-level command-line definition and parsing.

mod help;
pub(crate) mod man_and_completions;
#[cfg(test)]
#[cfg(feature = "research")]
mod reference;

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::client::args::accept_any_socket_path;
use crate::cluster::{ClusterCommand, page_server, station};
use crate::logging::LogArgs;
use crate::run::command_line;
use crate::{EXIT_USAGE, control, drain, output, restore, test_team};

const EXAMPLES: &str = "\
Examples:
  plurix run --dir job ./solver input.dat
      Run any program with checkpoints; after a crash or a reboot, the same command resumes it
  plurix status job
      Show whether that job is protected, and how much work a failure would lose
  plurix run --hosts a,b,c ./program
      Run a program on three hosts over SSH, tolerating the failure of any one of them

Exit codes: 0 success, 1 failure, 2 usage error, 130 interrupted.";

const CLUSTER_EXAMPLES: &str = "\
Examples:
  plurix cluster page-server --dir heap --listen 0.0.0.0:7700 --keys keys
  plurix cluster station --join node-1:7700 --keys keys
      Start a cluster manually, with one command on each machine

Exit codes: 0 success, 1 failure, 2 usage error, 3 fatal station error, 130 interrupted.";

/// Runs programs so that they outlast crashes, time limits and the failure of any machine.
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
    /// Run a program with checkpoints, on this machine or on several hosts.
    Run(Box<command_line::Job>),
    #[command(flatten)]
    Job(control::Command),
    /// Restore a job's directory or a page server's from a backup.
    Restore(restore::Options),
    /// Move a running job's work and checkpoints off a host, so that it can be switched off.
    Drain(drain::DrainOptions),
    /// Add a host to a running job, and move work to it.
    AddHost(drain::AddOptions),
    /// Start, monitor and use a permanent cluster.
    #[command(subcommand, after_help = CLUSTER_EXAMPLES)]
    Cluster(ClusterCommand),
    #[cfg(feature = "research")]
    #[command(flatten)]
    Research(Box<crate::research::Command>),
    /// Check the kernel features, limits and connectivity of hosts.
    Doctor(crate::doctor::Options),
    /// Print a shell completion script.
    Completions(man_and_completions::CompletionsOptions),
    /// Generate manual pages for all commands.
    Man(man_and_completions::ManOptions),
    /// Supervise one host of `plurix run --hosts`.
    #[command(hide = true)]
    Agent(crate::agent::Options),
    /// Run the test team of `plurix doctor`.
    #[command(hide = true)]
    TestTeam(test_team::Options),
    /// Run a page server of `plurix run`.
    #[command(hide = true)]
    PageServer(Box<page_server::Options>),
    /// Run a station of `plurix run`.
    #[command(hide = true)]
    Station(station::Options),
}

/// Returns the clap definition of the `plurix` command.
pub(crate) fn definition() -> clap::Command {
    help::group_commands(accept_any_socket_path(Arguments::command()))
}

/// Returns a definition that has only the command `name`, if a job waits for that command when it
/// starts or recovers. Building the complete [`definition`] takes milliseconds in each process.
fn partial_definition(name: &OsStr) -> Option<clap::Command> {
    let new = clap::Command::new;
    let command = match name.to_str()? {
        "run" => command_line::Job::augment_args(new("run")),
        "resume" => control::ResumeOptions::augment_args(new("resume")),
        "page-server" => page_server::Options::augment_args(new("page-server")),
        "station" => station::Options::augment_args(new("station")),
        _ => return None,
    };
    let cli = LogArgs::augment_args(new("plurix")).subcommand(command);
    Some(accept_any_socket_path(cli))
}

/// Matches the command line `arguments`. Errors and help come from the complete definition.
fn match_arguments(arguments: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let partial = arguments.get(1).and_then(|name| partial_definition(name));
    match partial.map(|cli| cli.try_get_matches_from(arguments)) {
        Some(Ok(matches)) => Ok(matches),
        _ => definition().try_get_matches_from(arguments),
    }
}

/// Parses the command line. Also returns the matches of the innermost subcommand. On `Err`, the
/// help text or error has already been printed.
pub(crate) fn parse(
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<(Command, LogArgs, ArgMatches), ExitCode> {
    let arguments = Vec::from_iter(arguments);
    let parsed = match_arguments(&arguments).and_then(|mut matches| {
        let parsed = Arguments::from_arg_matches(&matches)?;
        while let Some((_, inner)) = matches.remove_subcommand() {
            matches = inner;
        }
        Ok((parsed.command, parsed.logging, matches))
    });
    parsed.map_err(|error| {
        if let Some(message) = explain_run_error(&error, &arguments) {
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

/// Returns a better message than clap's for an option that belongs to another command.
fn explain_run_error(error: &clap::Error, arguments: &[OsString]) -> Option<String> {
    let context = |kind| error.get(kind).map(ContextValue::to_string);
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let option = context(ContextKind::InvalidArg)?;
    let lenient = definition().ignore_errors(true);
    let matches = lenient.try_get_matches_from(arguments).ok()?;
    let command = matches.subcommand_name()?;
    if matches!(command, "run" | "demo") && matches!(&*option, "--message-logging" | "--block-size")
    {
        return Some(format!(
            "{option} must follow the name of a built-in team, as in 'plurix demo jacobi {option}'"
        ));
    }
    if command != "run" {
        return None;
    }
    command_line::explain_rejected(&option)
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
            "run --",
            "--log info run --dir a/b -q --workers 2",
            "run --server-option restore",
            "cluster submit --join a:1",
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
    fn partial_definitions_match_like_the_complete_one() {
        for line in [
            "plurix run --dir job --log info ./a --json",
            "plurix resume job --requeue",
            "plurix page-server --dir job --listen unix:a --log=info",
            "plurix station --join a:1 --station 2",
        ] {
            let words = Vec::from_iter(line.split(' '));
            let partial = partial_definition(words[1].as_ref()).unwrap();
            let expected = definition().try_get_matches_from(&words).unwrap();
            assert_eq!(partial.try_get_matches_from(&words).unwrap(), expected);
        }
    }

    fn parse_job(line: &str) -> command_line::Job {
        match parse_line(line).0 {
            Command::Run(job) => *job,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn run_has_at_most_25_options_and_hides_none() {
        let mut cli = definition();
        cli.build();
        let run = cli.find_subcommand_mut("run").unwrap();
        let help = run.render_long_help().to_string();
        let names = Vec::from_iter(run.get_arguments().filter_map(clap::Arg::get_long));
        assert!(names.len() <= 25, "{names:?}");
        for name in names {
            assert!(help.contains(&format!(" --{name}")), "{name}");
        }
        let short = run.render_help().to_string();
        assert!(short.lines().count() <= 40, "{short}");
    }

    #[test]
    fn run_is_described_without_the_terms_of_a_cluster() {
        let mut cli = definition();
        cli.build();
        let run = cli.find_subcommand_mut("run").unwrap();
        let help = run.render_long_help().to_string();
        let (start, _) = help.split_once("Parallel programs:").unwrap();
        for word in ["station", "heap", "team"] {
            assert!(!start.contains(word), "{word}: {start}");
        }
        assert!(!help.contains("[default: 2]"), "{help}");
    }

    #[test]
    fn run_keeps_lists_flags_and_the_programs_arguments() {
        let job = parse_job("plurix run --kill 1@1s --kill 2@2s --hosts a,b -q sort -- --json");
        assert_eq!(job.program.command, ["sort", "--", "--json"]);
        assert!(job.matches.get_raw("kill").unwrap().eq(["1@1s", "2@2s"]));
        assert!(job.matches.get_raw("hosts").unwrap().eq(["a", "b"]));
        assert!(job.matches.get_flag("quiet") && !job.matches.get_flag("json"));
    }

    #[test]
    fn run_forwards_member_options() {
        let line = "plurix --log info run --checkpoint-interval 1s --server-option preload \
                    --server-option keys=k --server-option restore ./a";
        let forwarded = crate::run::options::ForwardedArgs::from_matches(&parse_job(line).matches);
        let settings = ["--keys=k", "--checkpoint-interval=1s", "--preload"];
        assert_eq!(forwarded.settings, settings);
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
            "plurix demo fly",
            "plurix run --chaos 1s ./program",
            "plurix run --server-option chaos=1s ./program",
            "plurix run --server-option heap-bytes=many ./program",
            "plurix run --fly ./program",
            "plurix cluster status",
            "plurix cluster top",
            "plurix cluster top node-1:7700 --join node-1:7700",
            "plurix cluster top node-1:7700 --interval 1ms",
            "plurix cluster checkpoint",
            "plurix cluster checkpoint list",
            "plurix cluster checkpoint show --dir heap 0",
            "plurix cluster page-server --dir heap --restore never",
            "plurix cluster status --join 127.0.0.1:7700 --log fly",
        ] {
            let code = parse(line.split(' ').map(OsString::from)).unwrap_err();
            assert_eq!(code, ExitCode::from(EXIT_USAGE), "{line}");
        }
    }
}
