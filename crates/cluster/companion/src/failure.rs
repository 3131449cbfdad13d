//! Ends the companion after an error in any of its threads.
//!
//! The companion never recovers by itself. It exits, which kills the program, and its exit code
//! tells the station whether and where to start a new companion.

use std::io::Write as _;

use plurix::team::job::{EXIT_EXCLUDED, EXIT_RESTART, EXIT_RETRY};
use plurix_checkpointer::{Error, Namespaces, Result};

use crate::host_error;

/// How far the companion has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The program has not been started or restored yet.
    Starting,
    Running,
}

/// Reports `error` to the station, and exits with the code that selects the station's reaction.
pub(crate) fn fail(error: &Error, stage: Stage) -> ! {
    // `eprintln!` would panic if the station has closed the pipe.
    let _ = writeln!(std::io::stderr(), "{error}");
    std::process::exit(exit_code(error, stage))
}

/// Returns the companion's exit code after `error`. [`plurix::team::job`] explains the codes.
fn exit_code(error: &Error, stage: Stage) -> i32 {
    match error {
        Error::Unhandled(error) => exit_code(error, stage),
        Error::Gone => Namespaces::EXIT_KILLED,
        Error::NodeLost(_) => EXIT_RESTART,
        Error::Host { exit_code, .. } => *exit_code,
        Error::System { .. } | Error::WritesLost(_) if stage == Stage::Running => EXIT_RETRY,
        // The job remains resumable, on another host or after the user has removed the cause.
        _ => EXIT_EXCLUDED,
    }
}

/// Starts a thread whose failure ends the companion.
pub(crate) fn spawn(name: &str, body: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let run = || match std::panic::catch_unwind(std::panic::AssertUnwindSafe(body)) {
        // The tracer thread handles the end of the program.
        Ok(Ok(()) | Err(Error::Gone)) => {}
        Ok(Err(error)) => fail(&error, Stage::Running),
        Err(_) => std::process::exit(EXIT_RETRY),
    };
    let builder = std::thread::Builder::new().name(name.to_owned());
    builder.spawn(run).map_err(host_error)?;
    Ok(())
}
