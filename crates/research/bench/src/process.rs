//! Child processes of a benchmark, and the configuration of its page servers and transports.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use plurix::net::Address;
use plurix::{Options, Station};
use plurix_wire::{CheckpointStrategy, Compression};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::machine::allowed_cpu;
use crate::measurement::Target;
use crate::message_sizes::MessageSizes;
use crate::roles::{PageServerRole, Role};
use crate::server_events::{CheckpointEvent, ReadyEvent};

/// A child process with a line-based protocol on stdin and stdout. It is killed on drop.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    /// The child's stdin. Closing it requests a clean shutdown.
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
}

/// CPU affinity of a child process. `Cpu` holds an index into the allowed CPUs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Affinity {
    #[default]
    Any,
    Cpu(usize),
}

/// Builds the command that runs this executable in `role`.
pub(crate) fn role_command(role: &Role, affinity: Affinity) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("helper").arg(serde_json::to_string(role)?);
    if let Affinity::Cpu(index) = affinity
        && let Some(cpu) = allowed_cpu(index)
    {
        // Pass the system id, not the index: the child inherits this thread's affinity mask, which
        // may contain only one CPU.
        command.arg(format!("--processor={cpu}"));
    }
    Ok(command)
}

impl Process {
    /// Spawns this executable in `role`.
    pub(crate) fn spawn_role(role: &Role, affinity: Affinity) -> Result<Self> {
        Self::spawn(role_command(role, affinity)?)
    }

    /// Spawns this executable in `role`, and waits for the line with which it reports being ready.
    pub(crate) fn spawn_ready(role: &Role) -> Result<Self> {
        let mut process = Self::spawn_role(role, Affinity::Any)?;
        process.read_line()?;
        Ok(process)
    }

    /// Spawns `command` with piped stdin and stdout.
    pub(crate) fn spawn(mut command: Command) -> Result<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.get_program()))?;
        let input = child.stdin.take();
        let output = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Ok(Self {
            child,
            input,
            output,
        })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Reads the next line of the process's output.
    pub(crate) fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.output.read_line(&mut line)? == 0 {
            bail!("a helper process exited early: see its error above");
        }
        Ok(line.trim_end().to_owned())
    }

    /// Reads the next line of output and parses it as JSON.
    pub(crate) fn read_event<T: DeserializeOwned>(&mut self) -> Result<T> {
        parse_event(&self.read_line()?)
    }

    /// Writes a line to the process's stdin.
    pub(crate) fn send_line(&mut self, line: &str) -> Result<()> {
        let input = self.input.as_mut().expect("only `shutdown` closes stdin");
        writeln!(input, "{line}").context("cannot write to a helper process")
    }

    /// Sends `SIGSTOP`, so that a busy-polling server does not take CPU time from another
    /// measurement.
    pub(crate) fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Sends `SIGCONT`.
    pub(crate) fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub(crate) fn kill(mut self) -> Result<()> {
        self.child.kill().context("cannot kill a process")?;
        self.child.wait().context("cannot wait for a process")?;
        Ok(())
    }

    /// Closes stdin, which shuts a server down cleanly, and returns the remaining lines of output.
    pub(crate) fn shutdown(mut self) -> Result<Vec<String>> {
        self.input = None;
        let lines = (&mut self.output).lines().collect::<Result<_, _>>()?;
        let status = self.child.wait().context("cannot wait for a process")?;
        ensure!(status.success(), "a helper failed: see its error above");
        Ok(lines)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).context("cannot send a signal to a helper process")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn parse_event<T: DeserializeOwned>(line: &str) -> Result<T> {
    serde_json::from_str(line)
        .with_context(|| format!("invalid event from a helper process: {line}"))
}

/// The transport between two processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Transport {
    /// Shared memory with a Unix socket, the default between processes on one host.
    #[default]
    Shared,
    /// A Unix socket only, the fallback if shared memory is unavailable.
    Unix,
    Tcp,
}

impl Transport {
    pub(crate) const ALL: [Self; 3] = [Self::Shared, Self::Unix, Self::Tcp];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Shared => "shm",
            Self::Unix => "unix",
            Self::Tcp => "tcp",
        }
    }

    /// Returns the transport's name for reports.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Shared => "shared memory",
            Self::Unix => "Unix socket",
            Self::Tcp => "TCP",
        }
    }

    /// Describes the raw round trip that is the baseline for this transport.
    pub(crate) fn describe_round_trip(self, sizes: MessageSizes) -> String {
        let MessageSizes { request, reply } = sizes;
        let socket = match self {
            Self::Shared | Self::Unix => "Unix socket",
            Self::Tcp => "TCP",
        };
        format!("raw round trip, {socket}, {request} + {reply} bytes")
    }

    /// Returns `target` for shared memory and TCP, which stations use by default. A plain Unix
    /// socket is only a fallback and has no target.
    pub(crate) fn filter_target(self, target: Target) -> Target {
        match self {
            Self::Shared | Self::Tcp => target,
            Self::Unix => Target::None,
        }
    }

    /// Returns station options that select this transport.
    pub(crate) fn station_options(self) -> Options {
        let mut options = Options::default();
        options.shm_transport = self == Self::Shared;
        options
    }

    /// Returns the listen address for a server whose files are in `directory`.
    pub(crate) fn listen_address(self, directory: &Path, name: &str) -> String {
        match self {
            Self::Shared | Self::Unix => format!("unix:{}", directory.join(name).display()),
            Self::Tcp => "127.0.0.1:0".to_owned(),
        }
    }
}

/// How client and server wait for messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WaitMode {
    /// Busy-poll the socket.
    Spinning,
    /// Sleep in the kernel until a message arrives.
    Blocking,
}

impl WaitMode {
    pub(crate) const ALL: [Self; 2] = [Self::Spinning, Self::Blocking];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Spinning => "spinning",
            Self::Blocking => "blocking",
        }
    }

    /// Returns how long to busy-poll a socket before sleeping.
    pub(crate) fn spin_duration(self) -> Duration {
        match self {
            Self::Spinning => Duration::from_secs(10),
            Self::Blocking => Duration::ZERO,
        }
    }
}

/// Configuration of a benchmark's page server.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct ServerConfig {
    pub(crate) transport: Transport,
    /// How long the server busy-polls before sleeping. `None` uses the server's default.
    pub(crate) spin: Option<Duration>,
    pub(crate) durable: bool,
    pub(crate) affinity: Affinity,
    /// `None` disables checkpoints.
    pub(crate) checkpoints: Option<CheckpointConfig>,
    /// Time after which a silent station is removed. `None` selects a timeout that is longer than
    /// any pause in a benchmark.
    pub(crate) failure_timeout: Option<Duration>,
    /// Whether to load all pages into memory after startup.
    pub(crate) preload: bool,
}

impl From<Transport> for ServerConfig {
    fn from(transport: Transport) -> Self {
        Self {
            transport,
            ..Self::default()
        }
    }
}

impl From<CheckpointConfig> for ServerConfig {
    fn from(config: CheckpointConfig) -> Self {
        Self {
            checkpoints: Some(config),
            ..Self::default()
        }
    }
}

/// Checkpoint strategy and triggers of a benchmark's page server. The server also takes a
/// checkpoint on clean shutdown.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CheckpointConfig {
    pub(crate) strategy: CheckpointStrategy,
    /// Time between checkpoints. `None` disables periodic checkpoints.
    pub(crate) interval: Option<Duration>,
    /// Number of changed pages that triggers a checkpoint.
    pub(crate) changed_pages: Option<u64>,
    pub(crate) compression: Compression,
}

impl CheckpointConfig {
    /// Returns a configuration that takes a checkpoint only on shutdown.
    pub(crate) const fn on_shutdown(strategy: CheckpointStrategy) -> Self {
        Self {
            strategy,
            interval: None,
            changed_pages: None,
            compression: Compression::None,
        }
    }
}

/// A page server in a child process.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) address: Address,
    pub(crate) ready: ReadyEvent,
}

impl Server {
    /// Starts a page server that stores its heap in `directory`, which no other server may use.
    pub(crate) fn start(directory: &Path, config: impl Into<ServerConfig>) -> Result<Self> {
        let config: ServerConfig = config.into();
        let transport = config.transport;
        let role = Role::PageServer(PageServerRole {
            dir: directory.join("heap"),
            listen: transport.listen_address(directory, "page-server.sock"),
            config,
            peers: Vec::new(),
            address: None,
        });
        let mut process = Process::spawn_role(&role, config.affinity)?;
        let ready: ReadyEvent = process.read_event()?;
        // Given a loopback address, stations prefer the server's Unix socket. `0.0.0.0` reaches the
        // same port and forces TCP.
        let address = ready.address.replace("127.0.0.1", "0.0.0.0").parse()?;
        Ok(Self {
            process,
            address,
            ready,
        })
    }

    /// Joins the server's cluster as a station with the default options.
    pub(crate) fn join(&self) -> plurix::Result<Station> {
        Station::join(&self.address, Options::default())
    }

    /// Waits for the server's next checkpoint to complete.
    pub(crate) fn next_checkpoint(&mut self) -> Result<CheckpointEvent> {
        self.process.read_event()
    }

    /// Waits until all pages are loaded, and returns the monotonic time of that event in
    /// nanoseconds.
    pub(crate) fn wait_preloaded(&mut self) -> Result<u64> {
        self.process.read_event()
    }

    /// Shuts the server down cleanly and returns the checkpoints that it reports until it exits.
    pub(crate) fn shutdown(self) -> Result<Vec<CheckpointEvent>> {
        let lines = self.process.shutdown()?;
        lines.iter().map(|line| parse_event(line)).collect()
    }
}
