//! Linux mount and network namespaces. They are anonymous, so the kernel destroys them with their
//! contents when their last process exits, for whatever reason.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// The resource that a [`Namespace`] isolates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Mount points.
    Mounts,
    /// Network devices, addresses and ports.
    Network,
}

impl Kind {
    fn flag(self) -> &'static str {
        match self {
            Self::Mounts => "--mount",
            Self::Network => "--net",
        }
    }
}

/// A namespace, kept alive by an idle process that exits with its creator.
#[derive(Debug)]
pub struct Namespace {
    kind: Kind,
    holder: Child,
    /// `nsenter` flags for the user namespace that grants the privileges. Empty for root.
    userns_flags: Vec<String>,
}

impl Namespace {
    /// Creates a namespace, inside a new user namespace unless the caller is root.
    pub fn new(kind: Kind) -> Result<Self, String> {
        let is_root = rustix::process::geteuid().is_root();
        let mut command = Command::new("unshare");
        if !is_root {
            command.args(["--user", "--map-root-user"]);
        }
        command.arg(kind.flag());
        let holder = spawn_holder(kind, command).map_err(|reason| {
            format!("not permitted to create a namespace ({kind:?}): {reason}")
        })?;
        let mut userns_flags = Vec::new();
        if !is_root {
            userns_flags.push(format!("--user=/proc/{}/ns/user", holder.id()));
            userns_flags.push("--preserve-credentials".to_owned());
        }
        Ok(Self {
            kind,
            holder,
            userns_flags,
        })
    }

    /// Creates another namespace of the same kind in the same user namespace.
    fn sibling(&self) -> Result<Self, String> {
        let mut command = Command::new("nsenter");
        command.args(&self.userns_flags).arg("--");
        command.args(["unshare", self.kind.flag()]);
        Ok(Self {
            kind: self.kind,
            holder: spawn_holder(self.kind, command)?,
            userns_flags: self.userns_flags.clone(),
        })
    }

    /// Creates another network namespace and a veth pair from `device` in this namespace to
    /// `uplink` in the new one. Both ends are down and have no address.
    pub fn add_veth_peer(&self, device: &str) -> Result<Self, String> {
        let other = self.sibling()?;
        let pid = other.pid();
        let add = format!("link add {device} type veth peer name uplink netns {pid}");
        self.run("ip", &add)?;
        Ok(other)
    }

    /// Creates the network namespace of node `number` (N), and links its device `uplink`
    /// (10.77.N.2) to the device `toN` (10.77.N.1) in this namespace.
    pub fn add_node(&self, number: usize) -> Result<Self, String> {
        let device = format!("to{number}");
        let other = self.add_veth_peer(&device)?;
        for (host, link, last) in [(self, device.as_str(), 1), (&other, "uplink", 2)] {
            let address = format!("addr add 10.77.{number}.{last}/24 dev {link}");
            host.run("ip", &address)?;
            host.run("ip", &format!("link set {link} up"))?;
        }
        Ok(other)
    }

    /// Routes traffic from `node` to the other nodes through this namespace.
    pub fn enable_forwarding(&self, node: &Self, number: usize) -> Result<(), String> {
        let mut allow = self.command("sh");
        allow.args(["-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"]);
        run(&mut allow).map_err(|reason| format!("failed to enable IP forwarding: {reason}"))?;
        // The node needs loopback to reach its own address.
        node.run("ip", "link set lo up")?;
        let route = format!("route add 10.77.0.0/16 via 10.77.{number}.1 metric 100");
        node.run("ip", &route)
    }

    /// Returns the PID of the holder process, which identifies the namespace to other tools.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.holder.id()
    }

    /// Returns a command that runs `program` in the namespace. `nsenter` execs it, so the child's
    /// PID is that of `program`.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(&self.userns_flags).arg(self.kind.flag());
        command.args(["--target", &self.pid().to_string(), "--"]);
        command.arg(program);
        command
    }

    /// Runs `program` to completion in the namespace. `arguments` is split at whitespace.
    pub fn run(&self, program: &str, arguments: &str) -> Result<(), String> {
        run(self.command(program).args(arguments.split_whitespace()))
            .map_err(|reason| format!("{program} {arguments}: {reason}"))
    }

    /// Returns a path to the root directory as seen from inside the namespace.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        format!("/proc/{}/root", self.pid()).into()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Killing the holder destroys the namespace, unless other processes are still in it.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Runs `command` to completion. If it fails, returns its standard error.
pub fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// Starts the holder process under `unshare`, and waits until the namespace exists.
fn spawn_holder(kind: Kind, mut unshare: Command) -> Result<Child, String> {
    if kind == Kind::Mounts {
        unshare.args(["--propagation", "private"]);
    }
    let mut holder = unshare
        .arg("cat")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| error.to_string())?;
    let (Some(input), Some(output)) = (&mut holder.stdin, &mut holder.stdout) else {
        unreachable!("both are piped");
    };
    let written = input.write_all(b"made\n");
    let mut line = String::new();
    let read = BufReader::new(output).read_line(&mut line);
    if written.is_ok() && read.is_ok() && line == "made\n" {
        return Ok(holder);
    }
    let exit = holder.wait_with_output().map_err(|it| it.to_string())?;
    Err(String::from_utf8_lossy(&exit.stderr).into_owned())
}
