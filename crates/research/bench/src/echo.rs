//! Baseline for socket communication: an echo client and server that exchange fixed-size messages
//! without processing them.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::link_emulator;
use crate::message_sizes::MessageSizes;
use crate::process::Process;
use crate::roles::Role;
use crate::timing::{Plan, median_latency_us, seconds_of};
use crate::transport::{Transport, WaitMode};

/// Time that a server needs to reach a steady state before it is paused and after it is resumed.
const SETTLE_TIME: Duration = Duration::from_millis(2);

/// An echo server in a child process, with a connected client. The server is paused between
/// measurements, so that it takes no CPU time from others.
pub(crate) struct Echo {
    process: Process,
    client: Connection,
    sizes: MessageSizes,
    /// Describes a round trip as a baseline.
    pub(crate) description: String,
}

impl Echo {
    /// Starts a server. A Unix socket stands in for [`Transport::Shared`].
    pub(crate) fn start(transport: Transport, mode: WaitMode, sizes: MessageSizes) -> Result<Self> {
        Self::start_with(transport, mode, sizes, None)
    }

    /// Starts a server that the client reaches through an emulated link with a one-way `delay`.
    pub(crate) fn start_remote(sizes: MessageSizes, delay: Duration) -> Result<Self> {
        Self::start_with(Transport::Tcp, WaitMode::Blocking, sizes, Some(delay))
    }

    fn start_with(
        transport: Transport,
        wait_mode: WaitMode,
        sizes: MessageSizes,
        delay: Option<Duration>,
    ) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let server = EchoServer {
            listen: transport.listen_address(directory.path()),
            sizes,
            wait_mode,
        };
        let mut process = Role::Echo(server).spawn()?;
        let mut address = process.read_line()?;
        if let Some(delay) = delay {
            address = link_emulator::start(address.parse()?, delay)?.to_string();
        }
        let (socket, kind): (Box<dyn Socket>, _) = match address.strip_prefix("unix:") {
            Some(path) => (Box::new(UnixStream::connect(path)?), "Unix socket"),
            None => (without_delay(TcpStream::connect(address)?)?, "TCP"),
        };
        process.pause()?;
        let MessageSizes { request, reply } = sizes;
        Ok(Self {
            process,
            client: Connection::new(socket, sizes, wait_mode)?,
            sizes,
            description: format!("raw round trip, {kind}, {request} + {reply} bytes"),
        })
    }

    /// Measures one round of round trips, and returns their median in microseconds.
    pub(crate) fn round_trip_us(&mut self, plan: &Plan) -> Result<f64> {
        self.process.resume()?;
        let latency_us = median_latency_us(plan.round_trips, || {
            self.client.send(self.sizes.request)?;
            self.client.receive(self.sizes.reply)
        })?;
        self.process.pause()?;
        Ok(latency_us)
    }

    /// Measures one round of `operation`, which sends requests to `server`, and one round of round
    /// trips, during which `server` is paused. Returns both medians in microseconds.
    pub(crate) fn compare(
        &mut self,
        server: &Process,
        plan: &Plan,
        operation: impl FnMut() -> plurix::Result<()>,
    ) -> Result<(f64, f64)> {
        let measured = median_latency_us(plan.round_trips, operation)?;
        // Wait until the page server stops busy-polling before pausing it, and wait again after
        // resuming it. A server that is paused while polling mistakes the pause for CPU contention.
        std::thread::sleep(SETTLE_TIME);
        server.pause()?;
        let raw = self.round_trip_us(plan)?;
        server.resume()?;
        std::thread::sleep(SETTLE_TIME);
        Ok((measured, raw))
    }

    /// Returns the seconds that it takes to receive `count` replies with `window` requests in
    /// flight.
    pub(crate) fn stream_seconds(mut self, count: u64, window: u64) -> Result<f64> {
        self.process.resume()?;
        seconds_of(|| {
            for index in 0..count + window {
                if index >= window {
                    self.client.receive(self.sizes.reply)?;
                }
                if index < count {
                    self.client.send(self.sizes.request)?;
                }
            }
            Ok(())
        })
    }
}

/// The helper process of an [`Echo`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EchoServer {
    listen: String,
    sizes: MessageSizes,
    wait_mode: WaitMode,
}

impl EchoServer {
    /// Prints the listen address, and serves one client until it disconnects.
    pub(crate) fn run(self) -> Result<()> {
        let socket: Box<dyn Socket> = if let Some(path) = self.listen.strip_prefix("unix:") {
            let listener = UnixListener::bind(path).context("cannot listen")?;
            println!("{}", self.listen);
            Box::new(listener.accept()?.0)
        } else {
            let listener = TcpListener::bind(&self.listen).context("cannot listen")?;
            println!("{}", listener.local_addr()?);
            without_delay(listener.accept()?.0)?
        };
        let mut connection = Connection::new(socket, self.sizes, self.wait_mode)?;
        while connection.receive(self.sizes.request).is_ok() {
            connection.send(self.sizes.reply)?;
        }
        Ok(())
    }
}

/// A connected Unix or TCP stream socket.
trait Socket: Read + Write + AsFd {}

impl<S: Read + Write + AsFd> Socket for S {}

/// Disables Nagle's algorithm, which would delay small messages.
fn without_delay(stream: TcpStream) -> io::Result<Box<dyn Socket>> {
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// A socket with a buffer for one message.
struct Connection {
    socket: Box<dyn Socket>,
    buffer: Vec<u8>,
}

impl Connection {
    fn new(socket: Box<dyn Socket>, sizes: MessageSizes, wait_mode: WaitMode) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(socket.as_fd(), wait_mode == WaitMode::Spinning)?;
        let buffer = vec![7; sizes.request.max(sizes.reply)];
        Ok(Self { socket, buffer })
    }

    fn send(&mut self, bytes: usize) -> io::Result<()> {
        let mut sent = 0;
        while sent < bytes {
            sent += retry(|| self.socket.write(&self.buffer[sent..bytes]))?;
        }
        Ok(())
    }

    fn receive(&mut self, bytes: usize) -> io::Result<()> {
        let mut received = 0;
        while received < bytes {
            received += retry(|| self.socket.read(&mut self.buffer[received..bytes]))?;
        }
        Ok(())
    }
}

/// Retries `operation` while it is interrupted or would block.
fn retry(mut operation: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match operation() {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            done => return done,
        }
    }
}
