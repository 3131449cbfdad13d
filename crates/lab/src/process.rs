//! Other processes of a measurement: this program again, in another role, or a foreign server.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use plurix::Options;
use plurix::net::Address;
use plurix_wire::{CheckpointStrategy, Compression};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::machine::allowed_cpu;
use crate::measurement::Target;
use crate::message_sizes::MessageSizes;
use crate::roles::Role;
use crate::server_events::{CheckpointEvent, ReadyEvent};

/// A process that speaks lines, and is killed when this is dropped.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    /// Closed to tell it to end.
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
}

/// Which processor a process shall run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Affinity {
    Any,
    Cpu(usize),
}

/// This program, in a role.
pub(crate) fn role_command(role: &Role, affinity: Affinity) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("play").arg(serde_json::to_string(role)?);
    if let Affinity::Cpu(index) = affinity
        && let Some(cpu) = allowed_cpu(index)
    {
        // The system's number: the role inherits the one processor that this thread may use.
        command.arg(format!("--processor={cpu}"));
    }
    Ok(command)
}

impl Process {
    /// Starts this program in a role.
    pub(crate) fn spawn_role(role: &Role, affinity: Affinity) -> Result<Self> {
        Self::spawn(role_command(role, affinity)?)
    }

    /// Starts any program.
    pub(crate) fn spawn(mut command: Command) -> Result<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.get_program()))?;
        let input = child.stdin.take();
        let output = child.stdout.take().context("a piped standard output")?;
        Ok(Self {
            child,
            input,
            output: BufReader::new(output),
        })
    }

    /// The next line it says.
    pub(crate) fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.output.read_line(&mut line)? == 0 {
            bail!("a process of the measurement ended early; its error stands above");
        }
        Ok(line.trim_end().to_owned())
    }

    /// The next thing that it tells in a line of JSON.
    fn read_event<T: DeserializeOwned>(&mut self) -> Result<T> {
        parse_event(&self.read_line()?)
    }

    /// Sends it a line.
    pub(crate) fn send_line(&mut self, line: &str) -> Result<()> {
        let input = self.input.as_mut().context("its input is open")?;
        writeln!(input, "{line}").context("cannot speak to a process of the measurement")
    }

    /// Stops it until it is resumed: a server that asks its sockets all the time would take its
    /// processor from whoever is measured in between.
    pub(crate) fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Lets it go on.
    pub(crate) fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Kills it, as the kernel would, and returns when it is gone.
    pub(crate) fn kill(mut self) -> Result<()> {
        self.child.kill().context("cannot kill a process")?;
        self.child.wait().context("cannot wait for a process")?;
        Ok(())
    }

    /// Closes its input, on which a server ends in order, and returns what else it says until then.
    pub(crate) fn shutdown(mut self) -> Result<Vec<String>> {
        self.input = None;
        let lines = (&mut self.output).lines().collect::<Result<_, _>>()?;
        let status = self.child.wait().context("cannot wait for a process")?;
        if !status.success() {
            bail!("a process of the measurement failed; its error stands above");
        }
        Ok(lines)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).context("cannot signal a process of the measurement")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself; then there is nothing to do.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn parse_event<T: DeserializeOwned>(line: &str) -> Result<T> {
    serde_json::from_str(line).with_context(|| format!("a page server said: {line}"))
}

/// How two processes are connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Transport {
    /// Through a Unix socket and shared memory, as a station does by itself on one host.
    Shared,
    /// Through a Unix socket alone: for comparison, and the way if the system shares no memory.
    Unix,
    Tcp,
}

impl Transport {
    pub(crate) const ALL: [Self; 3] = [Self::Shared, Self::Unix, Self::Tcp];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Shared => "shared",
            Self::Unix => "unix",
            Self::Tcp => "tcp",
        }
    }

    /// For a reader.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Shared => "shared memory",
            Self::Unix => "Unix socket alone",
            Self::Tcp => "TCP",
        }
    }

    /// The socket that the raw round trip uses.
    fn socket_name(self) -> &'static str {
        match self {
            Self::Shared | Self::Unix => "Unix socket",
            Self::Tcp => "TCP",
        }
    }

    /// A raw round trip of such messages, for a reader.
    pub(crate) fn describe_round_trip(self, sizes: MessageSizes) -> String {
        let (socket, request, reply) = (self.socket_name(), sizes.request, sizes.reply);
        format!("a raw round trip, {socket}, {request} + {reply} bytes")
    }

    /// `target`, for what stations choose by themselves.
    pub(crate) fn filter_target(self, target: Target) -> Target {
        match self {
            Self::Shared | Self::Tcp => target,
            Self::Unix => Target::None,
        }
    }

    /// How a station joins.
    pub(crate) fn station_options(self) -> Options {
        let mut options = Options::default();
        options.shm_transport = self == Self::Shared;
        options
    }

    /// Where to listen, for a server whose files are in `directory`.
    pub(crate) fn listen_address(self, directory: &Path, name: &str) -> String {
        match self {
            Self::Shared | Self::Unix => format!("unix:{}", directory.join(name).display()),
            Self::Tcp => "127.0.0.1:0".to_owned(),
        }
    }
}

/// How both sides wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WaitMode {
    /// They ask the socket again and again.
    Spinning,
    /// They sleep until the kernel wakes them.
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

    /// How long to ask a socket before sleeping.
    pub(crate) fn spin_duration(self) -> Duration {
        match self {
            Self::Spinning => Duration::from_secs(10),
            Self::Blocking => Duration::ZERO,
        }
    }
}

/// What a page server of a measurement is like.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ServerConfig {
    pub(crate) transport: Transport,
    /// How long it asks its sockets before it sleeps; its default if `None`.
    pub(crate) spin: Option<Duration>,
    pub(crate) durable: bool,
    pub(crate) affinity: Affinity,
    /// No checkpoints if `None`.
    pub(crate) checkpoints: Option<CheckpointConfig>,
    /// A station silent for longer is dropped; nobody, in the pauses of a measurement, if `None`.
    pub(crate) failure_timeout: Option<Duration>,
    /// All pages are loaded after the start.
    pub(crate) preload: bool,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            transport: Transport::Shared,
            spin: None,
            durable: false,
            affinity: Affinity::Any,
            checkpoints: None,
            failure_timeout: None,
            preload: false,
        }
    }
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

/// When the page server of a measurement takes checkpoints, and how. The last one it takes when it
/// ends in order.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CheckpointConfig {
    pub(crate) strategy: CheckpointStrategy,
    /// From one to the next; none by time if `None`.
    pub(crate) interval: Option<Duration>,
    /// One when so many pages have changed.
    pub(crate) changed_pages: Option<u64>,
    pub(crate) compression: Compression,
}

impl CheckpointConfig {
    /// Only one at the end.
    pub(crate) fn on_shutdown(strategy: CheckpointStrategy) -> Self {
        Self {
            strategy,
            interval: None,
            changed_pages: None,
            compression: Compression::None,
        }
    }
}

/// A page server in a process of its own.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) address: Address,
    pub(crate) ready: ReadyEvent,
}

impl Server {
    /// Starts one that keeps its heap in `directory`, which no other server uses.
    pub(crate) fn start(directory: &Path, config: impl Into<ServerConfig>) -> Result<Self> {
        let config = config.into();
        let role = Role::PageServer {
            dir: directory.join("heap"),
            listen: config
                .transport
                .listen_address(directory, "page-server.sock"),
            config,
            peers: Vec::new(),
            address: None,
        };
        let mut process = Process::spawn_role(&role, config.affinity)?;
        let ready: ReadyEvent = process.read_event()?;
        // Beside the loopback address there is a Unix socket, which stations prefer; this one leads to the
        // same port.
        let address = ready.address.replace("127.0.0.1", "0.0.0.0").parse()?;
        Ok(Self {
            process,
            address,
            ready,
        })
    }

    /// The next checkpoint that it takes.
    pub(crate) fn next_checkpoint(&mut self) -> Result<CheckpointEvent> {
        self.process.read_event()
    }

    /// Waits until all pages are loaded; returns when they were.
    pub(crate) fn wait_preloaded(&mut self) -> Result<u64> {
        self.process.read_event()
    }

    /// Ends it in order; returns the checkpoints that it takes until then.
    pub(crate) fn shutdown(self) -> Result<Vec<CheckpointEvent>> {
        let lines = self.process.shutdown()?;
        lines.iter().map(|line| parse_event(line)).collect()
    }
}
