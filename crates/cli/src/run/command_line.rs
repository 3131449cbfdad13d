//! The command line of `plurix run`.
//!
//! The launcher has many settings that only experiments need. `plurix run` offers those in
//! [`OPTIONS`], and the page server's through `--server-option`. Its command line is expanded to
//! the [`Complete`] form, so that each option is defined and validated in one place.

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, CommandFactory, FromArgMatches, Parser};

use crate::backup::BackupArgs;
use crate::client::args::accept_any_socket_path;
use crate::logging::LogArgs;
use crate::restore_point::RestoreArgs;
use crate::server_settings::ServerSettings;
use crate::{executable, run};

/// The options of `plurix run` by heading. `-h` shows only the first group.
const OPTIONS: [(&str, &str); 7] = [
    ("Common options", "dir requeue hosts checkpoint-interval"),
    ("Checkpoints", "backup-to require-checkpoints cpu"),
    ("Files", "shared on-conflict"),
    ("Output", "hold-output json quiet verbose"),
    ("Several hosts", "ssh page-servers failure-timeout"),
    (
        "Parallel programs",
        "stations workers always-distribute profile",
    ),
    (ADVANCED, "timeout kill"),
];
const ADVANCED: &str = "Advanced";

/// Help texts that replace the launcher's, which describe a cluster instead of a job.
const HELP: [(&str, &str); 9] = [
    (
        "hosts",
        "Run on these hosts, or on those in @FILE, over SSH. With three or more, the job survives \
         the loss of any one [default: the nodes of the Slurm allocation, or else only this \
         machine]",
    ),
    (
        "checkpoint-interval",
        "Time between checkpoints, or `auto` to adapt it to their cost",
    ),
    (
        "page-servers",
        "Number of processes that each keep a copy of the job's state, one per host. With 3 or 5, \
         a minority may fail and lose their disks [default: 3 with three or more hosts, otherwise \
         1]",
    ),
    (
        "failure-timeout",
        "Treat a host or a process as failed after it has not responded for this long",
    ),
    (
        "stations",
        "Number of stations, the processes that host the program. They are assigned to the hosts \
         round-robin, so a host that is listed twice gets twice as many [default: 1; for a program \
         that is linked with Plurix, one per listed host, or 2 on this machine]",
    ),
    (
        "workers",
        "Number of parts into which the program's work is divided. Rarely needed: with fewer \
         workers than --stations, the other stations are spares; with more, stations run several, \
         which can move to hosts that are added later [default: one per station]",
    ),
    (
        "always-distribute",
        "Keep the threads spread out, even while they communicate so much that one process would \
         be faster. Implied by --profile",
    ),
    (
        "profile",
        "When the program exits, report where its threads have spent their time, and which data \
         has moved between its processes",
    ),
    (
        "kill",
        "Test the recovery by killing a process at TIME after the start. TARGET is a station's \
         number, from 1 to --stations, to kill the program there, or `server` for the process that \
         stores the checkpoints. With several --page-servers, use `server2` for the second, or \
         `leader` for the one that coordinates them. May be repeated. Refused with several hosts",
    ),
];
/// The options whose default depends on the program or the hosts, as their [`HELP`] explains.
const WITHOUT_FIXED_DEFAULT: [&str; 2] = ["stations", "page-servers"];
const SERVER_OPTION: &str = "server-option";
/// The id of the program and its arguments.
const COMMAND: &str = "command";

const SHORT_EXAMPLE: &str = "\
Example: plurix run --dir job ./solver input.dat
See 'plurix run --help' for all options.";

const EXAMPLES: &str = "\
Plurix's options come before the program. All arguments after the program are passed to it.
A Rust program that is linked with Plurix cannot use --require-checkpoints, --shared, --on-conflict,
--hold-output, --cpu, --always-distribute or --profile.

Examples:
  plurix run --dir job pigz -k data.tar
      Protect any program; after Ctrl-C, kill -9 or a reboot, the same command resumes
  plurix run --requeue ./job.sh
      In a Slurm batch script: stop before the time limit, and requeue the job until it is done
  plurix run --kill 1@2s fasttreeMP -nt alignment.fa > tree
      Kill the program after two seconds, to test its recovery
  plurix run --hosts a,b,c --dir job ./solver
      Run on three hosts over SSH; if this machine fails, the same command attaches again
  OMP_NUM_THREADS=8 plurix run --hosts a,b,c,d --stations 4 ./solver
      Distribute the program's threads over four hosts
  plurix run --stations 3 target/release/life 1024 2000
      Run a Rust program that is linked with Plurix, as three processes

Exit codes: that of the program, 1 failure, 2 usage error, 130 interrupted,
85 stopped by a signal after a final checkpoint (requires --dir).";

/// An executable with all settings of the launcher.
#[derive(Debug, Parser)]
#[command(name = "plurix run", no_binary_name = true)]
struct Complete {
    #[command(flatten)]
    program: executable::Options,
    #[command(flatten)]
    cluster: run::Options,
    #[command(flatten)]
    _logging: LogArgs,
}

/// A parsed `plurix run` command.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) program: executable::Options,
    pub(crate) cluster: run::Options,
    /// The matches that `cluster` was parsed from.
    pub(crate) matches: ArgMatches,
}

impl Job {
    /// Parses a command line of the [`Complete`] form.
    pub(crate) fn parse(line: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        let complete = accept_any_socket_path(Complete::command());
        let matches = complete.try_get_matches_from(line)?;
        let parsed = Complete::from_arg_matches(&matches)?;
        Ok(Self {
            program: parsed.program,
            cluster: parsed.cluster,
            matches,
        })
    }
}

impl Args for Job {
    /// Adds those of the launcher's options that `plurix run` offers, grouped as in [`OPTIONS`].
    fn augment_args(mut command: Command) -> Command {
        let complete = Complete::command();
        for (index, (heading, names)) in OPTIONS.into_iter().enumerate() {
            for name in names.split(' ') {
                let option = find_option(&complete, name).expect("the launcher has this option");
                let option = describe_for_job(option.clone(), name);
                let option = option.help_heading(heading).display_order(None);
                command = command.arg(option.hide_short_help(index > 0));
            }
        }
        let server_option = Arg::new(SERVER_OPTION)
            .long(SERVER_OPTION)
            .value_name("NAME[=VALUE]")
            .value_parser(expand_server_option)
            .action(ArgAction::Append)
            .help_heading(ADVANCED)
            .hide_short_help(true)
            .help(
                "Pass an option of 'plurix cluster page-server' to the job's page servers, such as \
                 heap-bytes=4TiB, replicas=3 or restore=3. May be repeated",
            );
        command
            .arg(server_option)
            .args(complete.get_positionals())
            .after_help(SHORT_EXAMPLE)
            .after_long_help(EXAMPLES)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Job {
    fn from_arg_matches(given: &ArgMatches) -> Result<Self, clap::Error> {
        Self::parse(expand(&Complete::command(), given))
    }

    fn update_from_arg_matches(&mut self, given: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(given).map(|job| *self = job)
    }
}

/// Adapts the help of the launcher's `option`, whose long name is `name`, to `plurix run`.
fn describe_for_job(mut option: Arg, name: &str) -> Arg {
    if let Some((_, help)) = HELP.iter().find(|(other, _)| *other == name) {
        option = option.help(help);
    }
    if WITHOUT_FIXED_DEFAULT.contains(&name) {
        // This changes only the help, because `expand` passes on only explicit options.
        option = option.default_value(None);
    }
    match name {
        "checkpoint-interval" => option.value_name("TIME"),
        "kill" => option.value_name("TARGET@TIME"),
        _ => option,
    }
}

/// Returns the command line for `complete` that is equivalent to the `given` one.
fn expand(complete: &Command, given: &ArgMatches) -> Vec<OsString> {
    let server_options = given.get_many::<String>(SERVER_OPTION);
    let mut line = Vec::from_iter(server_options.unwrap_or_default().map(OsString::from));
    for id in given.ids().map(clap::Id::as_str) {
        if given.value_source(id) == Some(ValueSource::CommandLine)
            && let Some(option) = complete.get_arguments().find(|it| it.get_id() == id)
            && option.get_long().is_some()
        {
            line.extend(run::options::given_args(option, given));
        }
    }
    line.push("--".into());
    line.extend(given.get_raw(COMMAND).unwrap_or_default().map(Into::into));
    line
}

fn find_option<'c>(command: &'c Command, name: &str) -> Option<&'c Arg> {
    let mut options = command.get_arguments();
    options.find(|it| it.get_long() == Some(name))
}

/// Converts a value of `--server-option` to the option that it names.
fn expand_server_option(text: &str) -> Result<String, String> {
    let further = ["listen", "checkpoint-overhead"].map(|name| Arg::new(name).long(name));
    let server = Command::new("").args(further);
    let server = RestoreArgs::augment_args(server);
    let server = BackupArgs::augment_args(ServerSettings::augment_args(server));
    if find_option(&server, text.split('=').next().unwrap_or_default()).is_none() {
        let names = Vec::from_iter(server.get_arguments().filter_map(Arg::get_long));
        return Err(format!("expected one of {}", names.join(", ")));
    }
    Ok(format!("--{text}"))
}

/// Explains how to set the launcher's `option`, which `plurix run` has rejected.
pub(crate) fn explain_rejected(option: &str) -> Option<String> {
    let name = option.strip_prefix("--")?;
    let complete = Complete::command();
    let has_value = find_option(&complete, name)?.get_action().takes_values();
    let value = if has_value { "=VALUE" } else { "" };
    Some(match expand_server_option(name) {
        Ok(_) => format!("{option} is a page server's option; use --{SERVER_OPTION} {name}{value}"),
        Err(_) => format!("{option} is an option for experiments; use 'plurix demo run {option}'"),
    })
}
