//! The `plurix` command. One binary runs every cluster role, the administration tools, and the
//! supervisor that starts a whole cluster.
//!
//! ```text
//!  plurix run ──────starts──► page server      if any of them is killed, the supervisor
//!      │          ──starts──► station  × N     restarts it and the program continues
//!      └── observes: setup, progress, result
//! ```
//!
//! Exit codes: 0 success, 1 failure, 2 usage error, 3 fatal station error, 130 interrupted.

mod agent;
mod arguments;
mod backup;
mod checkpoint_format;
mod checkpoint_options;
mod client;
mod cluster;
mod control;
mod control_directory;
mod doctor;
mod drain;
mod executable;
mod logging;
mod metrics;
mod output;
mod progress_bar;
mod quoting;
mod reporter;
#[cfg(feature = "research")]
mod research;
mod restore;
mod restore_point;
mod run;
mod server_settings;
mod srun;
mod table;
mod test_team;
mod timeline;
mod timestamp;
mod units;

use std::process::ExitCode;

use plurix_jobs::app::AppError;
use plurix_launcher::{EXIT_FATAL, signals, threads};

use arguments::{Command, man_and_completions};
use cluster::{ClusterCommand, page_server, station};

/// Exit status of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exit {
    Done,
    Failed,
    Interrupted,
    /// The exit code of the user's program, passed through.
    Code(u8),
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(match exit {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::Interrupted => EXIT_INTERRUPTED,
            Exit::Code(code) => code,
        })
    }
}

/// An invalid command line that clap cannot detect, such as an unsupported combination of options.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct UsageError(String);

impl UsageError {
    fn new(message: impl ToString) -> Self {
        Self(message.to_string())
    }
}

/// Exit code after Ctrl-C. Follows the shell convention of 128 + SIGINT.
const EXIT_INTERRUPTED: u8 = 130;
/// Exit code of a process that SIGPIPE has terminated.
const EXIT_BROKEN_PIPE: u8 = 141;
/// Exit code for a usage error. Matches clap's.
const EXIT_USAGE: u8 = 2;

/// Parses the command line and executes the command, unless this process is a part of a job.
fn main() -> ExitCode {
    // Building the parser would add several milliseconds to every start and recovery of a job.
    let arguments = Vec::from_iter(std::env::args_os());
    match arguments.get(1).and_then(|it| it.to_str()) {
        Some(plurix_jobs::unmodified::COMPANION_COMMAND) => {
            logging::LogArgs::from_environment().init();
            signals::survive_warning_signals();
            executable::unmodified::run_companion();
        }
        Some(plurix_companion::SRUN_COMMAND) => return srun::run(&arguments[2..]),
        Some(plurix_srun::HELPER_COMMAND) => {
            return plurix_srun::run_helper(&arguments[2..]).into();
        }
        _ => {}
    }
    let (command, logging, matches) = match arguments::parse(std::env::args_os()) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    logging.init();
    plurix::retain_freed_memory();
    if let Command::PageServer(_) | Command::Cluster(ClusterCommand::PageServer(_)) = command {
        plurix::use_one_arena();
    }
    // A page server or a station must not block when its output is not read.
    let is_member = matches!(
        command,
        Command::PageServer(_)
            | Command::Station(_)
            | Command::Cluster(ClusterCommand::PageServer(_) | ClusterCommand::Station(_))
    );
    if is_member && let Err(error) = output::start_background_writer() {
        output::eprint_line(format_args!("error: cannot start a thread: {error}"));
        return Exit::Failed.into();
    }
    let exit = match command {
        Command::Run(job) => run::run(job.program, job.cluster, &job.matches),
        Command::Job(command) => control::run(&command),
        Command::Cluster(command) => cluster::run(&command, &matches),
        Command::Agent(options) => agent::run(&options),
        Command::Doctor(options) => doctor::run(&options),
        Command::PageServer(options) => page_server::run(&options, &matches),
        Command::Station(options) => station::run(&options),
        Command::Restore(options) => restore::run(&options),
        Command::Completions(options) => man_and_completions::completions(&options),
        Command::Man(options) => man_and_completions::man(&options),
        Command::Drain(options) => drain::drain(&options),
        Command::AddHost(options) => drain::add_host(&options),
        #[cfg(feature = "research")]
        Command::Research(command) => research::run(*command, &matches),
        Command::TestTeam(options) => test_team::run(&options),
    };
    conclude(exit)
}

/// Reports the error of a command or of writing its results, and returns the exit code.
fn conclude(exit: anyhow::Result<Exit>) -> ExitCode {
    let code = match exit.and_then(|exit| output::finish().map(|()| exit)) {
        Ok(exit) => exit.into(),
        Err(error) if is_broken_pipe(&error) => ExitCode::from(EXIT_BROKEN_PIPE),
        Err(error) => {
            output::eprint_line(format_args!("error: {}", format_error_chain(&error)));
            if is_usage_error(&error) {
                ExitCode::from(EXIT_USAGE)
            } else if is_fatal(&error) {
                ExitCode::from(EXIT_FATAL)
            } else {
                Exit::Failed.into()
            }
        }
    };
    output::flush_background();
    code
}

/// Formats an error followed by its causes, omitting causes that the message already contains.
fn format_error_chain(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Returns whether the command line has caused `error`.
fn is_usage_error(error: &anyhow::Error) -> bool {
    error.is::<UsageError>()
        || matches!(error.downcast_ref(), Some(plurix_launcher::Error::Usage(_)))
        || matches!(error.downcast_ref(), Some(AppError::Usage(_)))
}

/// Returns whether the reader of a job's output has exited.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let kind = std::io::ErrorKind::BrokenPipe;
    matches!(error.downcast_ref(), Some(AppError::File { source, .. }) if source.kind() == kind)
}

/// Returns whether restarting the process with the same options would fail again.
fn is_fatal(error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<plurix::Error>();
    error.is_some_and(|error| match error.kind() {
        plurix::ErrorKind::Reservation { .. } => true,
        plurix::ErrorKind::Team(cause) => {
            matches!(**cause, plurix::team::TeamError::Excluded { .. })
        }
        _ => false,
    })
}
