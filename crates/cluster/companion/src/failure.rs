//! Ends the companion after an error or a violated assertion in any of its threads.
//!
//! The companion does not attempt to recover. It exits, which kills the program, and its exit code
//! determines whether and where a station starts a new companion. The last line that it prints
//! becomes the error that the user sees.
//!
//! The *companion* is this process, which runs and checkpoints the user's program. A *station* is
//! the compute node's process that has started it.

use std::io::Write as _;
use std::panic::PanicHookInfo;

use plurix::team::job::{EXIT_EXCLUDED, EXIT_RESTART, EXIT_RETRY, EXIT_UNSUITABLE};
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
    exit_with(&error.to_string(), exit_code(error, stage))
}

/// Makes a panic in any thread end the companion immediately, so that the job keeps its latest
/// checkpoint. The station restores that checkpoint, and reports the panic if it recurs.
///
/// The stack is not unwound. Unwinding would release locks on inconsistent state, which another
/// thread could then store in a checkpoint. It could also drop the loader of a restored program,
/// whose missing pages would become zero.
pub(crate) fn exit_on_panic() {
    let print_backtrace = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_backtrace(panic);
        exit_with(&describe_panic(panic), EXIT_RETRY)
    }));
}

/// Describes a panic of the current thread for the user, in one line.
fn describe_panic(panic: &PanicHookInfo<'_>) -> String {
    let thread = std::thread::current();
    let thread_name = thread.name().unwrap_or("unnamed");
    // The panic's text has the source location and the message, on several lines.
    let details = panic.to_string().replace('\n', " ");
    format!(
        "internal error, please report it as a bug in Plurix: thread '{thread_name}' {details}; \
         the job's latest checkpoint is not affected"
    )
}

/// Sends `message` to the station as the companion's last line, and exits with `code`.
fn exit_with(message: &str, code: i32) -> ! {
    // The lock is never released, so that no other thread prints a later line.
    let mut stderr = std::io::stderr().lock();
    // `eprintln!` would panic if the station has closed the pipe.
    let _ = writeln!(stderr, "{message}");
    std::process::exit(code)
}

/// Returns the code with which this process exits after `error`. The code makes the station restart
/// the companion immediately (`EXIT_RESTART`), retry after a delay (`EXIT_RETRY`), or leave the job
/// to other hosts (`EXIT_UNSUITABLE` or `EXIT_EXCLUDED`).
fn exit_code(error: &Error, stage: Stage) -> i32 {
    match error {
        // This only wraps an error that occurred while the program was being paused.
        Error::Unhandled(cause) => exit_code(cause, stage),
        // The program's processes have vanished, which is reported like a kill.
        Error::Gone => Namespaces::EXIT_KILLED,
        // Another host that ran some of the program's threads has failed. A rollback suffices.
        Error::NodeLost(_) => EXIT_RESTART,
        // An error that the companion has raised itself includes its exit code.
        Error::Host { exit_code, .. } => *exit_code,
        // A system call has failed, or changes to files may not have reached the disk. The program
        // has already run on this host, so the failure may be transient.
        Error::System { .. } | Error::WritesLost(_) if stage == Stage::Running => EXIT_RETRY,
        Error::Unsuitable(_) => EXIT_UNSUITABLE,
        // The job remains resumable, on another host or after the user has removed the cause.
        _ => EXIT_EXCLUDED,
    }
}

/// Starts a detached thread that runs `body`. If `body` fails, the whole process exits, so that the
/// station can restart the job from its checkpoint. Returns an error if the thread cannot start.
pub(crate) fn spawn(name: &str, body: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let run = || match body() {
        // `Gone` means that the program has ended, which the tracer thread handles.
        Ok(()) | Err(Error::Gone) => {}
        Err(error) => fail(&error, Stage::Running),
    };
    let builder = std::thread::Builder::new().name(name.to_owned());
    builder.spawn(run).map_err(host_error)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Names the thread that panics in a copy of the test process.
    const THREAD_VARIABLE: &str = "COMPANION_TEST_THREAD";

    /// Changes the exit code if the stack is unwound.
    struct ExitOnDrop;

    impl Drop for ExitOnDrop {
        fn drop(&mut self) {
            std::process::exit(1);
        }
    }

    fn violate_an_assertion() -> Result<()> {
        let _guard = ExitOnDrop;
        assert_eq!(std::hint::black_box(2), 1, "each page has one owner");
        Ok(())
    }

    #[test]
    fn a_panic_in_any_thread_requests_a_retry_without_unwinding() {
        const TEST: &str = "a_panic_in_any_thread_requests_a_retry_without_unwinding";
        if let Ok(thread) = std::env::var(THREAD_VARIABLE) {
            exit_on_panic();
            match thread.as_str() {
                "calling" => violate_an_assertion().unwrap(),
                "companion" => spawn("plurix-test", violate_an_assertion).unwrap(),
                _ => drop(std::thread::spawn(violate_an_assertion)),
            }
            loop {
                std::thread::park();
            }
        }

        for thread in ["calling", "companion", "library"] {
            let output = Command::new(std::env::current_exe().unwrap())
                .arg(TEST)
                .env(THREAD_VARIABLE, thread)
                .output()
                .unwrap();
            let log = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(EXIT_RETRY), "{log}");
            let last_line = log.lines().last().unwrap();
            for part in ["internal error", "failure.rs", "one owner", "checkpoint"] {
                assert!(last_line.contains(part), "{log}");
            }
        }
    }
}
