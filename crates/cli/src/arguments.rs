//! The grammar of the command line.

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
      a whole cluster on this machine; one station is killed after a second and replaced
  plurix run --hosts a,b,c ./program
      a program on three hosts, over SSH; any one of them may fail
  plurix page-server --dir heap --listen 0.0.0.0:7700 --keys keys
  plurix station --join node-1:7700 --keys keys
      a cluster of several machines, one command on each
  plurix status --join 127.0.0.1:7700
  plurix top 127.0.0.1:7700
      what stations and teams do
  plurix record jacobi --out trace
  plurix replay trace --model sequential
      a program's accesses, on another model; short for 'plurix run replay'
  plurix replay trace --simulate --stations 1000
      the same on simulated machines; short for 'plurix simulate'
  plurix checkpoint list --dir heap
  plurix page-server --dir heap --restore 17
      the heap goes back to one of its checkpoints

Exit codes: 0 done, 1 failed, 2 wrong usage, 3 a station that cannot work where it is, 130 interrupted.";

/// Fault-tolerant distributed shared memory: programs on several machines work in one heap, and any
/// machine may be killed at any moment.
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
    /// Run a program on a page server and several stations, on this machine or on several.
    Run(Box<run::Options>),
    /// Be a page server: order commits, serve pages, keep the log.
    PageServer(Box<page_server::Options>),
    /// Be a station: run activities of all programs until told to end.
    Station(station::Options),
    /// Ask a page server how it and its stations stand.
    Status(status::Options),
    /// Show what stations and running teams do, again and again.
    Top(top::Options),
    /// Show which lines transactions conflict about, and what can be done.
    Conflicts(conflicts::Options),
    /// Show the names of a heap and what they stand for.
    Roots(roots::Options),
    /// Show what the pages of a heap are, and who holds them.
    Pages(pages::Options),
    /// Show which activities wait, run, and have failed.
    Activities(tasks::Options),
    /// Take, look at, move and remove checkpoints of a heap.
    #[command(alias = "checkpoints")]
    Checkpoint(checkpoint::Options),
    /// Make a page server's directory of copies that are kept elsewhere.
    Restore(restore::Options),
    /// Make and look at the keys that machines of a cluster know each other by.
    Keys(keys::Options),
    /// Show the page servers of a cluster, take one in, or let one go.
    Members(members::Options),
    /// Be the third beside two page servers: vote, and have no heap.
    Witness(witness::Options),
    /// Compare models and checkpoints by runs on this machine, and write a report.
    Compare(compare::Options),
    /// Record what the workers of a program do to shared memory.
    Record(record::Options),
    /// Play a recorded program on thousands of simulated machines, and say how fast it is.
    Simulate(simulate::Options),
    /// Estimate what deaths would cost a recorded program on many machines.
    Estimate(estimate::Options),
    /// Tell a page server to end in order; its stations end too.
    Shutdown(shutdown::Options),
    /// Bring a program into the heap, where stations run it, and return its number.
    Submit(jobs::SubmitOptions),
    /// Show the programs of a heap, and what has become of them.
    Programs(jobs::JobsOptions),
    /// Print what a program has printed.
    Output(jobs::LogsOptions),
    /// End a program, wherever it runs.
    Cancel(jobs::CancelOptions),
    /// Print a script with which a shell completes the command.
    Completions(man_and_completions::CompletionsOptions),
    /// Write manual pages of all commands.
    Man(man_and_completions::ManOptions),
    /// Supervise one host of `plurix run --hosts`.
    #[command(hide = true)]
    Agent(run::hosts::agent::Options),
}

/// The grammar itself, for those who describe it.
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

/// Parses the command line. Whatever ends here has been printed.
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
                "error: there is no app '{app}'; the apps are: {apps} (see 'plurix run --help')"
            ));
            return ExitCode::from(EXIT_USAGE);
        }
        // A closed stdout is no reason to fail.
        let _ = error.print();
        ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(EXIT_USAGE))
    })
}

/// The options of `A` that were given to one command, for another one that takes them, too.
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

/// The name given as an app, if that is what is wrong.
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
