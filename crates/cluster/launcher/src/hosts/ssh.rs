//! Starts the agent on a host through `ssh`, or through `srun` in a Slurm allocation. That process
//! is then the launcher's *link* to the agent.
//!
//! The remote command is just `sh`, which works whether or not the remote shell passes its
//! arguments through another shell. Everything else travels on standard input:
//!
//! ```text
//!   launcher ── bootstrap script ──► sh: is an identical plurix installed? ── yes ──► exec agent
//!            ◄─ COPY and platform ──     no
//!            ── the executable ────►     into an unlinked temporary file ───────────► exec agent
//!            ◄─ Hello, replies ─────  ── requests ──►
//! ```

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use crate::protocol::{Reply, Request, spawn_writer};
use crate::threads::{Sink, spawn};

/// This process's executable, even if its file has been replaced or removed.
pub(crate) const OWN_EXECUTABLE: &str = "/proc/self/exe";
/// Prefix of the line with which a host asks for a copy of the executable. The host's platform
/// follows the prefix.
const COPY: &str = "plurix-copy-executable ";
const DEFAULT_SSH: &str = "ssh -T -o BatchMode=yes -o ConnectTimeout=10";
/// Each node gets a job step of its own, so that losing a node ends no other node's step.
const SRUN_OPTIONS: &str = "--nodes=1 --ntasks=1 --ntasks-per-node=1 --overlap --whole --no-kill \
                            --cpu-bind=none --mpi=none --job-name=plurix --quiet";
/// Time allowed for a remote shell's last error message to arrive after its output has closed.
const LAST_ERROR_WAIT: Duration = Duration::from_millis(500);

/// Maximum number of lines that are read from a remote shell's standard error, and that are shown.
const ERROR_LINES_MAX: usize = 1000;
const ERROR_LINES_SHOWN: usize = 3;

/// How a command is started on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Shell {
    /// The only agent is a thread of the launcher.
    #[default]
    None,
    /// With `ssh`, or with this command.
    Ssh(Option<String>),
    Slurm,
}

impl Shell {
    /// Returns the command that runs `sh` on `host`, through `ssh` or Slurm's `srun`. The caller
    /// writes the script for that shell to its standard input.
    fn command(&self, host: &str) -> Command {
        let mut command;
        match self {
            Self::None => unreachable!("a local agent has no link"),
            Self::Ssh(ssh) => {
                // A scheduler signals all processes of a job, but the launcher still needs the
                // connection for the final checkpoint. So a local shell ignores those signals, and
                // `ssh` inherits that. The host and the remote command reach `ssh` through `"$@"`.
                let ssh = ssh.as_deref().unwrap_or(DEFAULT_SSH);
                let script = format!("trap '' TERM INT; {ssh} \"$@\"");
                command = Command::new("sh");
                // This "sh" is only the script's `$0`.
                command.args(["-c", &script, "sh", host]);
            }
            Self::Slurm => {
                command = Command::new("srun");
                command.args(SRUN_OPTIONS.split_whitespace());
                command.arg(format!("--nodelist={host}"));
            }
        }
        // The remote command.
        command.arg("sh");
        command
    }
}

/// Returns the size and the CRC-32 of this process's executable, as `SIZE-CHECKSUM`. A host whose
/// installed `plurix` has the same identity needs no copy of the executable.
pub fn executable_identity() -> io::Result<String> {
    let mut file = BufReader::with_capacity(1 << 20, File::open(OWN_EXECUTABLE)?);
    let mut checksum = crc32fast::Hasher::new();
    let mut bytes = 0;
    while let chunk @ [_, ..] = file.fill_buf()? {
        let length = chunk.len();
        checksum.update(chunk);
        file.consume(length);
        bytes += length;
    }
    Ok(format!("{bytes}-{:08x}", checksum.finalize()))
}

/// Returns the shell script that starts `plurix agent` on a remote host with `arguments`, which
/// must need no quoting. The script uses an installed `plurix` with the given `identity` (size and
/// checksum), or else asks for a copy of the executable on its standard input.
///
/// The script is one `{ ... }` command, so `sh` has read all of it before the copy is sent.
pub(crate) fn bootstrap_script(identity: &str, arguments: &str) -> io::Result<Vec<u8>> {
    let bytes = std::fs::metadata(OWN_EXECUTABLE)?.len();
    // The host may have the same executable at the same path.
    let installed = shell_quote(std::env::current_exe()?.as_os_str().as_bytes());
    let body = include_str!("bootstrap.sh");

    // The variables are the parameters of `body`. It prints `copy` to ask for the executable, and
    // then reads `bytes` bytes. The path is not formatted, because it need not be UTF-8.
    let mut script = b"{ installed=".to_vec();
    script.extend(installed);
    let rest = format!(
        " bytes={bytes} identity={identity} arguments='{arguments}' copy='{COPY}'\n{body}}}\n"
    );
    script.extend(rest.as_bytes());
    Ok(script)
}

/// Returns `text` as a single-quoted word for `sh`.
fn shell_quote(text: &[u8]) -> Vec<u8> {
    let mut quoted = vec![b'\''];
    for byte in text {
        match byte {
            b'\'' => quoted.extend(b"'\\''"),
            byte => quoted.push(*byte),
        }
    }
    quoted.push(b'\'');
    quoted
}

pub(crate) enum LinkEvent {
    /// The agent is running, and accepts requests through this queue.
    Opened(Sink<Request>),
    /// The link is alive: the agent has sent a heartbeat, or a part of the executable was copied.
    Heartbeat,
    Reply(Reply),
    /// The remote shell has ended, for this reason. Always the last event.
    Closed(String),
}

/// The local process of a remote shell.
#[derive(Debug)]
pub(crate) struct Link {
    process: Child,
}

impl Link {
    /// Starts a remote shell on `host`, and passes it the `script` that starts the agent. Returns
    /// immediately. A background thread passes the agent's replies to `events`, and finally
    /// `LinkEvent::Closed` with the reason why the shell has ended.
    pub(crate) fn open(
        shell: &Shell,
        host: &str,
        script: Vec<u8>,
        events: impl Fn(LinkEvent) + Send + 'static,
    ) -> io::Result<Self> {
        let mut command = shell.command(host);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        // Ctrl-C must reach only the launcher, which needs the links to stop the job.
        let mut child = command.stderr(Stdio::piped()).process_group(0).spawn()?;
        let (Some(input), Some(output), Some(errors)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            unreachable!("all three are piped");
        };

        let error_lines = spawn_error_reader(errors)?;

        #[cfg(target_arch = "x86_64")]
        let srun_pid = (*shell == Shell::Slurm).then(|| child.id());
        // This thread sends the script, and then reads the shell's output until it ends.
        spawn("plurix-link", move || {
            let emit = |event| {
                // Once the agent runs (`Opened`), a stop signal must not end its Slurm job step.
                #[cfg(target_arch = "x86_64")]
                if let (LinkEvent::Opened(_), Some(pid)) = (&event, srun_pid) {
                    shield_from_stop_signals(pid);
                }
                events(event);
            };
            let result = bootstrap_and_forward(input, output, &script, &emit);
            emit(LinkEvent::Closed(explain_end(result, &error_lines)));
        })?;
        Ok(Self { process: child })
    }

    /// Kills the remote shell's local processes, which leads to [`LinkEvent::Closed`].
    pub(crate) fn kill(&self) {
        // The group is gone if its processes have already exited.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }

    /// Kills and reaps the process.
    pub(crate) fn close(mut self) {
        if !self.has_exited() {
            self.kill();
            let _ = self.process.wait();
        }
    }
}

/// Starts a thread that ptraces the process `srun_pid`, and redirects its stop signals, such as
/// SIGTERM, to this process. `srun` kills its job step on such a signal, even an ignored or blocked
/// one, which would prevent the final checkpoint.
#[cfg(target_arch = "x86_64")]
fn shield_from_stop_signals(srun_pid: u32) {
    // If this fails, the launcher later reports the missing checkpoint.
    let _ = spawn("plurix-srun", move || {
        drop(plurix_companion::redirect_stop_signals(srun_pid))
    });
}

/// Starts a thread that reads a remote shell's standard error, and returns a channel of its lines.
fn spawn_error_reader(errors: ChildStderr) -> io::Result<Receiver<String>> {
    let (sender, receiver) = channel();
    spawn("plurix-link-errors", move || {
        for line in BufReader::new(errors).split(b'\n').map_while(Result::ok) {
            let _ = sender.send(String::from_utf8_lossy(&line).trim().to_owned());
        }
    })?;
    Ok(receiver)
}

/// Explains why a remote shell has ended, from the `result` of the link or else from the shell's
/// last `error_lines`.
fn explain_end(result: io::Result<()>, error_lines: &Receiver<String>) -> String {
    let received = std::iter::from_fn(|| error_lines.recv_timeout(LAST_ERROR_WAIT).ok());
    let lines = Vec::from_iter(received.take(ERROR_LINES_MAX).filter(|it| !it.is_empty()));

    // A broken pipe shows only that the shell has exited, and not why.
    if let Err(error) = result
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        return error.to_string();
    }
    if lines.is_empty() {
        return "the remote shell has ended".to_owned();
    }
    let first_shown = lines.len().saturating_sub(ERROR_LINES_SHOWN);
    lines[first_shown..].join("; ")
}

/// Talks to a remote shell through its `input` and `output`: sends the `script` that starts the
/// agent, and a copy of the executable if the script asks for one. Then passes the agent's replies
/// and heartbeats to `emit`, until the output ends.
fn bootstrap_and_forward(
    mut input: ChildStdin,
    output: ChildStdout,
    script: &[u8],
    emit: &impl Fn(LinkEvent),
) -> io::Result<()> {
    input.write_all(script)?;
    let mut lines = BufReader::new(output).split(b'\n');

    // Until the agent's first reply, only the script's request for a copy matters. Other lines come
    // from the host's login scripts.
    let first_reply: Reply = loop {
        let Some(line) = lines.next().transpose()? else {
            return Ok(());
        };
        if let Ok(reply) = serde_json::from_slice(&line) {
            break reply;
        }
        let text = String::from_utf8_lossy(&line);
        if let Some((_, platform)) = text.split_once(COPY) {
            copy_executable(&mut input, platform.trim(), emit)?;
        }
    };

    // The agent runs, so from now on the input carries requests.
    let (requests, _) = spawn_writer(input)?;
    emit(LinkEvent::Opened(requests));
    emit(LinkEvent::Reply(first_reply));
    for line in lines {
        match serde_json::from_slice(&line?) {
            Ok(reply) => emit(LinkEvent::Reply(reply)),
            // Any other line counts as a heartbeat, for which the agent sends an empty line.
            Err(_) => emit(LinkEvent::Heartbeat),
        }
    }
    Ok(())
}

/// Writes this process's executable to the `input` of a remote shell, on a host that has no
/// identical `plurix`. Fails if the host's `platform` (its `uname -sm`) differs from this one.
fn copy_executable(
    input: &mut ChildStdin,
    platform: &str,
    emit: &impl Fn(LinkEvent),
) -> io::Result<()> {
    let own = Command::new("uname").arg("-sm").output()?.stdout;
    let own = String::from_utf8_lossy(own.trim_ascii());
    if platform != own {
        return Err(io::Error::other(format!(
            "its platform is {platform}, but this plurix is for {own}; use hosts of one platform"
        )));
    }
    let mut file = File::open(OWN_EXECUTABLE)?;
    let mut chunk = vec![0; 1 << 18];
    while let length @ 1.. = file.read(&mut chunk)? {
        // Count progress as a sign of life, so that a slow copy does not time out.
        emit(LinkEvent::Heartbeat);
        input.write_all(&chunk[..length])?;
    }
    Ok(())
}
