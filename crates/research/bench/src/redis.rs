//! Redis baseline: a server on a Unix socket without persistence, and a minimal RESP2 client for
//! optimistic increments.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use plurix::net::Address;

use crate::link_emulator::free_address;
use crate::page::SKIPPED;

/// Maximum time for the server to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A running redis-server.
#[derive(Debug)]
pub(crate) struct Server {
    child: Child,
    pub(crate) socket: PathBuf,
}

impl Server {
    /// Starts a server with its socket in `directory`. Returns `None` if Redis is not installed.
    pub(crate) fn start(directory: &Path) -> Result<Option<Self>> {
        Self::start_with(directory, "redis.sock", &["--port", "0"])
    }

    /// Starts a primary and a replica. Returns `None` if Redis is not installed.
    pub(crate) fn start_replicated(directory: &Path) -> Result<Option<[Self; 2]>> {
        let port = free_address()?.port().to_string();
        let primary = Self::start_with(directory, "redis-1.sock", &["--port", &port])?;
        let Some(primary) = primary else {
            return Ok(None);
        };
        let replica_options = ["--port", "0", "--replicaof", "127.0.0.1", &port];
        let replica = Self::start_with(directory, "redis-2.sock", &replica_options)?;
        Ok(Some([primary, replica.context("redis-server not found")?]))
    }

    fn start_with(directory: &Path, socket: &str, options: &[&str]) -> Result<Option<Self>> {
        let socket = directory.join(socket);
        let started = Command::new("redis-server")
            .args(options)
            .args(["--save", "", "--appendonly", "no"])
            .args(["--repl-diskless-sync-delay", "0"])
            .arg("--unixsocket")
            .arg(&socket)
            .current_dir(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn();
        let child = match started {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                eprintln!("{SKIPPED}Redis baseline: redis-server is not installed");
                return Ok(None);
            }
            started => started.context("cannot start redis-server")?,
        };
        let server = Self { child, socket };
        let start = Instant::now();
        while UnixStream::connect(&server.socket).is_err() {
            if start.elapsed() > START_TIMEOUT {
                let socket = server.socket.display();
                bail!("timed out waiting for redis-server to listen on {socket}");
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(Some(server))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors: the server may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A RESP2 reply.
#[derive(Debug, PartialEq)]
enum Reply {
    /// A simple string, or the digits of an integer.
    Simple(String),
    Bulk(Option<Vec<u8>>),
    Array(Option<Vec<Reply>>),
}

/// A connection to Redis.
#[derive(Debug)]
pub(crate) struct Client {
    stream: BufReader<UnixStream>,
    output: String,
}

impl Client {
    pub(crate) fn connect(address: &Address) -> Result<Self> {
        let Address::Unix(path) = address else {
            bail!("invalid Redis address {address}: expected a Unix socket");
        };
        let stream = UnixStream::connect(path).context("cannot connect to redis-server")?;
        Ok(Self::from_stream(stream))
    }

    fn from_stream(stream: UnixStream) -> Self {
        Self {
            stream: BufReader::new(stream),
            output: String::new(),
        }
    }

    /// Increments a counter in an optimistic transaction, and retries on conflict. Sends WATCH,
    /// then GET, then MULTI, SET and EXEC in one batch, as client libraries do.
    ///
    /// If `pipelined` is set, WATCH and GET also share a batch. Two round trips are the minimum,
    /// because the written value depends on the read.
    pub(crate) fn increment(&mut self, counter: u64, pipelined: bool) -> Result<()> {
        let key = format!("counter:{counter}");
        loop {
            self.queue_command(&["WATCH", &key]);
            if !pipelined {
                self.send()?;
                self.read_reply()?;
            }
            self.queue_command(&["GET", &key]);
            self.send()?;
            if pipelined {
                self.read_reply()?;
            }
            let value = match self.read_reply()? {
                Reply::Bulk(None) => 0,
                Reply::Bulk(Some(digits)) => std::str::from_utf8(&digits)?.parse::<u64>()?,
                other => bail!("unexpected Redis reply to GET: {other:?}"),
            };
            let next = (value + 1).to_string();
            self.queue_command(&["MULTI"]);
            self.queue_command(&["SET", &key, &next]);
            self.queue_command(&["EXEC"]);
            self.send()?;
            self.read_reply()?;
            self.read_reply()?;
            match self.read_reply()? {
                Reply::Array(Some(_)) => return Ok(()),
                Reply::Array(None) | Reply::Bulk(None) => {}
                other => bail!("unexpected Redis reply to EXEC: {other:?}"),
            }
        }
    }

    /// Waits until a replica has acknowledged all writes of this client.
    pub(crate) fn wait_for_replica(&mut self) -> Result<()> {
        self.queue_command(&["WAIT", "1", "0"]);
        self.send()?;
        match self.read_reply()? {
            Reply::Simple(replicas) if replicas != "0" => Ok(()),
            other => bail!("unexpected Redis reply to WAIT: {other:?}"),
        }
    }

    fn queue_command(&mut self, words: &[&str]) {
        self.output += &format!("*{}\r\n", words.len());
        for word in words {
            self.output += &format!("${}\r\n{word}\r\n", word.len());
        }
    }

    fn send(&mut self) -> Result<()> {
        self.stream.get_mut().write_all(self.output.as_bytes())?;
        self.output.clear();
        Ok(())
    }

    fn read_reply(&mut self) -> Result<Reply> {
        let line = self.read_line()?;
        let (kind, rest) = line.split_at_checked(1).context("empty Redis reply")?;
        let length = || rest.parse::<i64>().context("Redis sent a malformed length");
        Ok(match kind {
            "+" | ":" => Reply::Simple(rest.to_owned()),
            "-" => bail!("Redis: {rest}"),
            "$" if length()? < 0 => Reply::Bulk(None),
            "$" => {
                // The payload is followed by CRLF.
                let mut bulk = vec![0; length()? as usize + 2];
                self.stream.read_exact(&mut bulk)?;
                bulk.truncate(bulk.len() - 2);
                Reply::Bulk(Some(bulk))
            }
            "*" if length()? < 0 => Reply::Array(None),
            "*" => {
                let items = (0..length()?).map(|_| self.read_reply());
                Reply::Array(Some(items.collect::<Result<_>>()?))
            }
            _ => bail!("malformed Redis reply '{line}'"),
        })
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            bail!("redis-server closed the connection");
        }
        Ok(line.trim_end().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(bytes: &[u8]) -> Client {
        let (stream, mut other) = UnixStream::pair().unwrap();
        other.write_all(bytes).unwrap();
        Client::from_stream(stream)
    }

    #[test]
    fn parses_consecutive_replies() {
        let mut client = client(b"+OK\r\n$-1\r\n$3\r\nabc\r\n*2\r\n:7\r\n$0\r\n\r\n*-1\r\n");
        let two = vec![Reply::Simple("7".into()), Reply::Bulk(Some(Vec::new()))];
        for expected in [
            Reply::Simple("OK".into()),
            Reply::Bulk(None),
            Reply::Bulk(Some(b"abc".into())),
            Reply::Array(Some(two)),
            Reply::Array(None),
        ] {
            assert_eq!(client.read_reply().unwrap(), expected);
        }
    }

    #[test]
    fn rejects_error_and_malformed_replies() {
        assert!(client(b"-ERR no\r\n").read_reply().is_err());
        assert!(client(b"?\r\n").read_reply().is_err());
        assert!(client(b"\r\n").read_reply().is_err());
    }
}
