//! Baseline for socket communication: an echo client and server that exchange fixed-size messages
//! without processing them.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use plurix::net::Address;

use crate::link_emulator;
use crate::message_sizes::MessageSizes;
use crate::process::{Affinity, Process, Transport, WaitMode};
use crate::roles::Role;
use crate::timing::{Latencies, Plan};

/// Time that a server needs to reach a steady state before it is paused and after it is resumed.
const SETTLE_TIME: Duration = Duration::from_millis(2);

/// A connected Unix or TCP stream socket.
trait Socket: Read + Write + AsFd {}

impl<S: Read + Write + AsFd> Socket for S {}

/// Disables Nagle's algorithm, which would delay small messages.
fn without_delay(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true).map(|()| stream)
}

/// A connection that exchanges requests and replies of fixed sizes.
pub(crate) struct EchoConnection {
    socket: Box<dyn Socket>,
    sizes: MessageSizes,
    buffer: Vec<u8>,
}

impl EchoConnection {
    fn new(socket: Box<dyn Socket>, sizes: MessageSizes, wait_mode: WaitMode) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(socket.as_fd(), wait_mode == WaitMode::Spinning)?;
        Ok(Self {
            socket,
            sizes,
            buffer: vec![7; sizes.request.max(sizes.reply)],
        })
    }

    /// Connects to the server at `address`.
    fn connect(address: &Address, sizes: MessageSizes, wait_mode: WaitMode) -> Result<Self> {
        let socket: Box<dyn Socket> = match address {
            Address::Unix(path) => Box::new(UnixStream::connect(path)?),
            Address::Tcp(text) => Box::new(without_delay(TcpStream::connect(text)?)?),
            Address::Any(_) => bail!("the echo client needs a single address, not a list"),
        };
        Ok(Self::new(socket, sizes, wait_mode)?)
    }

    /// Sends one request and receives its reply.
    pub(crate) fn round_trip(&mut self) -> io::Result<()> {
        self.send(self.sizes.request)?;
        self.receive(self.sizes.reply)
    }

    /// Receives `count` replies, with `window` requests in flight.
    pub(crate) fn stream(&mut self, count: u64, window: u64) -> io::Result<()> {
        for _ in 0..window {
            self.send(self.sizes.request)?;
        }
        for received in 0..count {
            self.receive(self.sizes.reply)?;
            if received + window < count {
                self.send(self.sizes.request)?;
            }
        }
        Ok(())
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

/// An echo server in a child process, with a connected client.
pub(crate) struct EchoBaseline {
    pub(crate) process: Process,
    pub(crate) client: EchoConnection,
}

impl EchoBaseline {
    pub(crate) fn start(
        directory: &Path,
        transport: Transport,
        wait_mode: WaitMode,
        sizes: MessageSizes,
        affinity: Affinity,
    ) -> Result<Self> {
        let role = Role::Echo {
            listen: transport.listen_address(directory, "echo.sock"),
            sizes,
            wait_mode,
        };
        let mut process = Process::spawn_role(&role, affinity)?;
        let address = process.read_line()?.parse()?;
        let client = EchoConnection::connect(&address, sizes, wait_mode)?;
        Ok(Self { process, client })
    }

    /// Like [`start`](Self::start), but connects to the server through an emulated network link.
    pub(crate) fn start_remote(sizes: MessageSizes, delay: Duration) -> Result<Self> {
        let wait_mode = WaitMode::Blocking;
        let role = Role::Echo {
            listen: "127.0.0.1:0".to_owned(),
            sizes,
            wait_mode,
        };
        let mut process = Process::spawn_role(&role, Affinity::Any)?;
        let server = process.read_line()?.parse()?;
        let address = Address::Tcp(link_emulator::start(server, delay)?.to_string());
        let client = EchoConnection::connect(&address, sizes, wait_mode)?;
        Ok(Self { process, client })
    }

    /// Measures one round of raw round trips.
    pub(crate) fn measure_raw(&mut self, plan: &Plan) -> io::Result<Latencies> {
        let round_trip = || self.client.round_trip();
        Latencies::measure(plan.warm_up(), plan.round_trips, round_trip)
    }

    /// Measures one round of `operation`, which sends requests to `server`, and then one round of
    /// raw round trips. Each server is paused while the other is measured.
    pub(crate) fn measure_round(
        &mut self,
        server: &Process,
        plan: &Plan,
        operation: impl FnMut() -> plurix::Result<()>,
    ) -> Result<(Latencies, Latencies)> {
        let measured = Latencies::measure(plan.warm_up(), plan.round_trips, operation)?;
        // Wait until the page server stops busy-polling before pausing it, and wait again after
        // resuming it. A server that is paused while polling mistakes the pause for CPU contention.
        std::thread::sleep(SETTLE_TIME);
        server.pause()?;
        self.process.resume()?;
        let raw = self.measure_raw(plan)?;
        self.process.pause()?;
        server.resume()?;
        std::thread::sleep(SETTLE_TIME);
        Ok((measured, raw))
    }
}

/// Serves one client until it disconnects.
pub(crate) fn serve(listen: &Address, sizes: MessageSizes, wait_mode: WaitMode) -> Result<()> {
    let socket: Box<dyn Socket> = match listen {
        Address::Unix(path) => {
            let listener = UnixListener::bind(path).context("cannot listen")?;
            println!("{listen}");
            Box::new(listener.accept()?.0)
        }
        Address::Any(_) => bail!("the echo server needs a single address, not a list"),
        Address::Tcp(text) => {
            let listener = TcpListener::bind(text).context("cannot listen")?;
            println!("{}", listener.local_addr()?);
            Box::new(without_delay(listener.accept()?.0)?)
        }
    };
    let mut echo = EchoConnection::new(socket, sizes, wait_mode)?;
    while echo.receive(sizes.request).is_ok() {
        echo.send(sizes.reply)?;
    }
    Ok(())
}
