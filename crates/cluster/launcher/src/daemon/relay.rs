//! The relay between a launcher's remote shell and the daemon of a host.
//!
//! The process that the remote shell starts is only a relay between its standard streams and the
//! agent daemon, which it starts if necessary. They meet at an abstract Unix socket, which leaves
//! no file behind, and each side checks that the other belongs to the same user. Messages to the
//! user call the daemon "the agent".

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::geteuid;

use super::Lifetime;
use crate::error::{Context, Result, bail, ensure};
use crate::hosts::ssh::OWN_EXECUTABLE;
use crate::protocol::Request;
use crate::signals;
use crate::threads::spawn;

/// Deadline for reaching a daemon. One that is shutting down has to finish first.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Time that the relay waits for its daemon to exit after the connection has closed.
const REAP_TIMEOUT: Duration = Duration::from_millis(200);

/// A connection to a daemon that has begun to send its greeting.
struct Connection {
    stream: UnixStream,
    /// The first byte of the greeting, which has already been read from `stream`.
    greeting_start: u8,
    /// The daemon's process, if this relay has started it.
    started_daemon: Option<Child>,
}

/// Runs the relay, which a launcher starts on a host through `ssh` or `srun`. It copies bytes
/// between its standard streams and the socket of the host's daemon `name`, and starts that daemon
/// with the given `lifetime` if necessary.
pub fn relay(name: &str, lifetime: Lifetime) -> Result<()> {
    let Connection {
        mut stream,
        greeting_start,
        mut started_daemon,
    } = connect(name, lifetime)?;
    // The newline separates the greeting from anything that the host's login scripts have printed.
    io::stdout().write_all(&[b'\n', greeting_start])?;
    forward_stop_signals(stream.peer_addr()?)?;

    // Copy in both directions. An error means the same as the end of the input: one side has left.
    let mut upstream = stream.try_clone()?;
    spawn("plurix-relay", move || {
        let _ = forward(&mut io::stdin(), &mut upstream);
        // The daemon may already have exited.
        let _ = upstream.shutdown(Shutdown::Write);
    })?;
    let _ = forward(&mut stream, &mut io::stdout());
    let _ = stream.shutdown(Shutdown::Both);

    if let Some(daemon) = &mut started_daemon {
        reap(daemon, lifetime)?;
    }
    Ok(())
}

/// Makes this process survive stop signals, and pass each one to the daemon at `address` on a
/// separate connection. Slurm may signal only this process, and kills the rest of the job step when
/// it exits.
fn forward_stop_signals(address: SocketAddr) -> Result<()> {
    signals::on_signals(signals::stop_signals(), move |_| {
        // The daemon may already have exited.
        let _ = UnixStream::connect_addr(&address)
            .and_then(|mut it| writeln!(it, "{}", serde_json::json!(Request::Signal)));
    })
}

/// Waits for the exit of the `daemon` that this process has started. Over SSH, waits only briefly,
/// because the daemon may continue the job without a launcher. Inside a Slurm job step, waits
/// without a limit, because Slurm would kill the daemon when this process exits.
fn reap(daemon: &mut Child, lifetime: Lifetime) -> io::Result<()> {
    let deadline = Instant::now() + REAP_TIMEOUT;
    while daemon.try_wait()?.is_none() {
        if lifetime == Lifetime::SlurmStep {
            // This blocks until the exit, so the next `try_wait` ends the loop.
            daemon.wait()?;
        } else if Instant::now() > deadline {
            break;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

/// Copies bytes without buffering, until the input ends or either side fails.
fn forward(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut buffer = [0; 8192];
    while let length @ 1.. = from.read(&mut buffer)? {
        to.write_all(&buffer[..length])?;
        to.flush()?;
    }
    Ok(())
}

/// Connects to the daemon `name` at its abstract Unix socket, and starts that daemon if none runs.
/// Retries until a daemon begins its greeting, because one that is shutting down may accept a
/// connection but never serve it.
fn connect(name: &str, lifetime: Lifetime) -> Result<Connection> {
    let socket = format!("plurix-agent-{}-{name}", geteuid().as_raw());
    let address = SocketAddr::from_abstract_name(&socket)?;
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let mut started_daemon: Option<Child> = None;
    while Instant::now() < deadline {
        // Binding succeeds only if no daemon runs.
        if let Ok(listener) = UnixListener::bind_addr(&address) {
            // If an earlier iteration has started a daemon, the free socket shows that it has died.
            if let Some(daemon) = &mut started_daemon {
                bail!(Hosts: "the agent ended as soon as it started: {}", daemon.wait()?);
            }
            started_daemon = Some(start_daemon(name, lifetime, listener)?);
        }

        if let Ok(mut stream) = UnixStream::connect_addr(&address) {
            ensure!(
                is_same_user(&stream),
                Hosts: "another user owns the socket @{socket}"
            );
            if let Some(greeting_start) = await_first_byte(&mut stream)? {
                return Ok(Connection {
                    stream,
                    greeting_start,
                    started_daemon,
                });
            }
        }
        std::thread::sleep(RETRY_DELAY);
    }
    bail!(Hosts: "the agent at the socket @{socket} does not respond; kill its process")
}

/// Reads one byte. Returns `None` if the connection fails, or stays silent for `CONNECT_TIMEOUT`.
fn await_first_byte(stream: &mut UnixStream) -> io::Result<Option<u8>> {
    stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    let mut byte = [0];
    if stream.read_exact(&mut byte).is_err() {
        return Ok(None);
    }
    stream.set_read_timeout(None)?;
    Ok(Some(byte[0]))
}

/// Starts the daemon `name` as a child process that accepts connections on `listener`.
fn start_daemon(name: &str, lifetime: Lifetime, listener: UnixListener) -> Result<Child> {
    let mut command = Command::new(OWN_EXECUTABLE);
    command.arg0("plurix");
    command.args(["agent", "--daemon", "--name", name]);
    if lifetime == Lifetime::SlurmStep {
        command.arg("--in-step");
    }
    // The daemon inherits the listening socket as its standard input.
    command.stdin(OwnedFd::from(listener));
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().context("cannot start the agent")
}

pub(super) fn is_same_user(stream: &UnixStream) -> bool {
    rustix::net::sockopt::socket_peercred(stream).is_ok_and(|peer| peer.uid == geteuid())
}
