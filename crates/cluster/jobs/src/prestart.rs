//! Starts a process before it is needed, so that its start-up overlaps with other work.
//!
//! A resumed job needs a page server, a station and a companion, each of which depends on the one
//! before. Loading the executable takes a large part of their start-up, and depends on nothing.
//!
//! The parent predicts the command, and starts it with [`HELD_OPTION`]. The process prepares
//! itself, and waits in [`await_release`]. If the prediction was wrong, the parent kills it.
//!
//! **Invariant**: a process changes nothing outside itself until it is released.

use std::io::{self, PipeReader, Read as _, Write as _};
use std::process::{Child, Command, Stdio};

/// The argument that asks a process to call [`await_release`].
pub const HELD_OPTION: &str = "--held";

/// A child process that waits for its release. Dropping this kills it.
#[derive(Debug)]
pub struct Prestarted {
    /// The program, its arguments, its environment and its directory.
    description: String,
    /// The process, and the pipe that has its standard output and standard error.
    process: Option<(Child, PipeReader)>,
}

impl Prestarted {
    /// Starts `command`, whose standard streams are replaced with pipes.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn spawn(mut command: Command) -> io::Result<Self> {
        let description = format!("{command:?}");
        let (output, writer) = io::pipe()?;
        command.arg(HELD_OPTION).stdin(Stdio::piped());
        let child = command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
        Ok(Self {
            description,
            process: Some((child, output)),
        })
    }

    /// Lets the process continue if it runs `command`, and returns it with its output. Otherwise
    /// kills it.
    #[must_use]
    pub fn release_if_same(mut self, command: &Command) -> Option<(Child, PipeReader)> {
        if self.description != format!("{command:?}") {
            return None;
        }
        let (mut child, output) = self.process.take()?;
        // The process may have exited, which its parent handles like any other exit.
        let _ = child.stdin.take()?.write_all(&[0]);
        Some((child, output))
    }
}

impl Drop for Prestarted {
    fn drop(&mut self) {
        if let Some((child, _)) = &mut self.process {
            // The process may have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Waits until the parent releases this [`Prestarted`] process. Exits if it never will.
pub fn await_release() {
    if io::stdin().read_exact(&mut [0]).is_err() {
        std::process::exit(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(word: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"[ "$(head -c 1 | wc -c)" = 1 ] && echo $WORD $0"#]);
        command.env("WORD", word);
        command
    }

    #[test]
    fn only_the_predicted_command_is_released() {
        let prestarted = Prestarted::spawn(command("same")).unwrap();
        let (mut child, output) = prestarted.release_if_same(&command("same")).unwrap();
        assert_eq!(io::read_to_string(output).unwrap(), "same --held\n");
        assert!(child.wait().unwrap().success());

        let prestarted = Prestarted::spawn(command("same")).unwrap();
        let pid = prestarted.process.as_ref().unwrap().0.id();
        assert!(prestarted.release_if_same(&command("other")).is_none());
        assert!(!std::fs::exists(format!("/proc/{pid}")).unwrap());
    }
}
