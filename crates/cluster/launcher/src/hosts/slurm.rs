//! Queries to Slurm's controller, through `scontrol`.

use std::process::{Command, Output, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::error::{Context, Result, bail, ensure};
use crate::threads::spawn;

/// Time for `scontrol` to answer, which includes its own retries while the controller is busy.
const SCONTROL_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs `scontrol`, and returns its standard output.
///
/// # Errors
/// If it cannot be started, fails, or does not answer within five minutes.
pub fn scontrol(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("scontrol");
    command.args(arguments);
    let output = output_within(command, SCONTROL_TIMEOUT).context("cannot run scontrol")?;
    let Some(output) = output else {
        bail!(Timeout: "scontrol does not answer; Slurm's controller may be down");
    };
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), Hosts: "scontrol: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

/// Returns the nodes of the Slurm allocation that this process runs in, if any.
pub(super) fn allocated_nodes() -> Result<Option<Vec<String>>> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let (Some(_), Some(list)) = (variable("SLURM_JOB_ID"), variable("SLURM_JOB_NODELIST")) else {
        return Ok(None);
    };
    let nodes = scontrol(&["show", "hostnames", &list])
        .with_context(|| format!("cannot expand the Slurm node list {list}"))?;
    Ok(Some(nodes.split_whitespace().map(str::to_owned).collect()))
}

/// Runs `command`, and returns its output. Kills it after `timeout`, and then returns `None`.
fn output_within(mut command: Command, timeout: Duration) -> std::io::Result<Option<Output>> {
    command.stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn()?;
    let pid = Pid::from_child(&child);
    let (sender, receiver) = channel();
    spawn("plurix-scontrol", move || {
        // The caller may have stopped waiting.
        let _ = sender.send(child.wait_with_output());
    })?;
    let output = receiver.recv_timeout(timeout).ok();
    if output.is_none() {
        // The process may have exited just now.
        let _ = kill_process(pid, Signal::KILL);
    }
    output.transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_hangs_is_abandoned() {
        let run = |script, timeout| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            output_within(command, timeout).unwrap()
        };
        assert_eq!(run("exec sleep 600", Duration::from_millis(10)), None);
        let answer = run("echo node1", SCONTROL_TIMEOUT).unwrap();
        assert_eq!(answer.stdout, b"node1\n");
    }
}
