//! Redis baseline: a server on a Unix socket without persistence, and a minimal RESP2 client for
//! optimistic increments.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::link_emulator::free_address;
use crate::page::SKIPPED;
use crate::process::Process;

/// Maximum time for the server to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A running redis-server, possibly with a replica.
#[derive(Debug)]
pub(crate) struct Server {
    _processes: Vec<Process>,
    /// The path of the primary's socket.
    pub(crate) socket: String,
}

impl Server {
    /// Starts a server with its files in `directory`. Returns `None` if Redis is not installed.
    pub(crate) fn start(directory: &Path, has_replica: bool) -> Result<Option<Self>> {
        if Command::new("redis-server").arg("-v").output().is_err() {
            eprintln!("{SKIPPED}Redis baseline: redis-server is not installed");
            return Ok(None);
        }
        // Port 0 disables TCP, which only a replica needs.
        let port = if has_replica {
            free_address()?.port()
        } else {
            0
        };
        let mut processes = vec![spawn(directory, "primary", &format!("--port {port}"))?];
        if has_replica {
            let options = format!("--port 0 --replicaof 127.0.0.1 {port}");
            processes.push(spawn(directory, "replica", &options)?);
        }
        Ok(Some(Self {
            _processes: processes,
            socket: directory.join("primary").display().to_string(),
        }))
    }
}

/// Spawns a server, and waits until it listens on the socket `name` in `directory`.
fn spawn(directory: &Path, name: &str, options: &str) -> Result<Process> {
    let mut command = Command::new("redis-server");
    command.args(options.split(' ')).current_dir(directory);
    command.args(["--save", "", "--appendonly", "no", "--logfile", "/dev/null"]);
    command.args(["--repl-diskless-sync-delay", "0", "--unixsocket", name]);
    let (process, start) = (Process::spawn(command)?, Instant::now());
    while UnixStream::connect(directory.join(name)).is_err() {
        ensure!(start.elapsed() < START_TIMEOUT, "Redis does not listen");
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(process)
}

/// A connection to Redis.
#[derive(Debug)]
pub(crate) struct Client(BufReader<UnixStream>);

impl Client {
    pub(crate) fn connect(socket: &str) -> Result<Self> {
        let stream = UnixStream::connect(socket).context("cannot connect to redis-server")?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Increments a counter in an optimistic transaction, and retries on conflict. Sends WATCH,
    /// then GET, then MULTI, SET and EXEC in one batch, as client libraries do.
    ///
    /// If `pipelined` is set, WATCH and GET also share a batch. Two round trips are the minimum,
    /// because the written value depends on the read.
    pub(crate) fn increment(&mut self, counter: u64, pipelined: bool) -> Result<()> {
        let key = format!("counter:{counter}");
        let (watch, get) = (["WATCH", &key], ["GET", &key]);
        loop {
            let value = if pipelined {
                self.execute(&[&watch, &get])?
            } else {
                self.execute(&[&watch])?;
                self.execute(&[&get])?
            };
            let next = (value.map_or(Ok(0), |it| it.parse::<u64>())? + 1).to_string();
            let result = self.execute(&[&["MULTI"], &["SET", &key, &next], &["EXEC"]])?;
            if result.is_some() {
                return Ok(());
            }
        }
    }

    /// Waits until a replica has acknowledged all writes of this client.
    pub(crate) fn wait_for_replica(&mut self) -> Result<()> {
        let replicas = self.execute(&[&["WAIT", "1", "0"]])?;
        ensure!(replicas.as_deref() == Some("1"), "Redis has no replica");
        Ok(())
    }

    /// Sends `commands` in one batch, and returns the reply to the last one.
    fn execute(&mut self, commands: &[&[&str]]) -> Result<Option<String>> {
        let mut batch = Vec::with_capacity(256);
        for words in commands {
            write!(batch, "*{}\r\n", words.len())?;
            for word in *words {
                write!(batch, "${}\r\n{word}\r\n", word.len())?;
            }
        }
        self.0.get_mut().write_all(&batch)?;
        self.read_last_reply(commands.len())
    }

    fn read_last_reply(&mut self, count: usize) -> Result<Option<String>> {
        (0..count).try_fold(None, |_, _| self.read_reply())
    }

    /// Returns the text of a reply, or `None` for a null reply. An array is represented by its last
    /// element. Bulk strings must not contain line breaks.
    fn read_reply(&mut self) -> Result<Option<String>> {
        let line = self.read_line()?;
        match line.split_at_checked(1) {
            Some(("+" | ":", text)) => Ok(Some(text.to_owned())),
            Some(("$" | "*", "-1")) => Ok(None),
            Some(("$", _length)) => self.read_line().map(Some),
            Some(("*", count)) => self.read_last_reply(count.parse()?),
            _ => bail!("unexpected Redis reply '{line}'"),
        }
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        let bytes = self.0.read_line(&mut line)?;
        ensure!(bytes > 0, "redis-server closed the connection");
        Ok(line.trim_end().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(bytes: &[u8]) -> Client {
        let (stream, mut other) = UnixStream::pair().unwrap();
        other.write_all(bytes).unwrap();
        Client(BufReader::new(stream))
    }

    #[test]
    fn parses_consecutive_replies() {
        let mut client = client(b"+OK\r\n$-1\r\n$3\r\nabc\r\n*2\r\n:7\r\n$0\r\n\r\n*-1\r\n");
        for expected in [Some("OK"), None, Some("abc"), Some(""), None] {
            assert_eq!(client.read_reply().unwrap().as_deref(), expected);
        }
    }

    #[test]
    fn rejects_error_and_malformed_replies() {
        assert!(client(b"-ERR no\r\n").read_reply().is_err());
        assert!(client(b"?\r\n").read_reply().is_err());
        assert!(client(b"\r\n").read_reply().is_err());
    }
}
