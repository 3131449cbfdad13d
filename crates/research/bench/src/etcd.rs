//! etcd, for comparison: three of its servers on this machine, and the little of gRPC that an optimistic increment takes.
//!
//! A call is a stream of HTTP/2 (RFC 9113): a frame of headers, which are sent as they are and never read, and a frame
//! with one message of Protocol Buffers behind five bytes.

use std::io::{BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

/// How long the servers may take to elect a leader.
const START_MAX: Duration = Duration::from_secs(20);
/// Memory that looks like a disk: etcd waits for its disk before each answer.
const MEMORY: &str = "/dev/shm";

/// Three servers, which are killed when this is dropped.
#[derive(Debug)]
pub(crate) struct Cluster {
    children: Vec<Child>,
    /// Where clients reach them.
    pub(crate) addresses: Vec<String>,
    _directory: tempfile::TempDir,
}

impl Cluster {
    /// Starts them with their files in memory; `None` if etcd is not installed.
    pub(crate) fn start() -> Result<Option<Self>> {
        let directory = match Path::new(MEMORY).is_dir() {
            true => tempfile::tempdir_in(MEMORY)?,
            false => tempfile::tempdir()?,
        };
        let free = || -> Result<String> {
            // The one that the system gives is free for the moment.
            Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
        };
        let peers: Vec<_> = (0..3).map(|_| free()).collect::<Result<_>>()?;
        let addresses: Vec<_> = (0..3).map(|_| free()).collect::<Result<_>>()?;
        let names = peers.iter().enumerate();
        let names: Vec<_> = names.map(|(i, at)| format!("s{i}=http://{at}")).collect();
        let mut cluster = Self {
            children: Vec::new(),
            addresses,
            _directory: directory,
        };
        for (index, peer) in peers.iter().enumerate() {
            let (peer, client) = (
                format!("http://{peer}"),
                format!("http://{}", cluster.addresses[index]),
            );
            let started = Command::new("etcd")
                .args(["--logger", "zap", "--log-level", "error"])
                .args(["--name", &format!("s{index}")])
                .args(["--listen-client-urls", &client])
                .args(["--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &peer])
                .args(["--initial-advertise-peer-urls", &peer])
                .args(["--initial-cluster", &names.join(",")])
                .arg("--data-dir")
                .arg(cluster._directory.path().join(index.to_string()))
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn();
            match started {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
                started => cluster.children.push(started.context("cannot start etcd")?),
            }
        }
        let begun = Instant::now();
        let answers = |address: &String| -> Result<()> { Client::connect(address)?.increment(0) };
        while let Some(error) = cluster.addresses.iter().find_map(|it| answers(it).err()) {
            if begun.elapsed() > START_MAX {
                return Err(error.context("etcd does not answer"));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(Some(cluster))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in &mut self.children {
            // It may have ended by itself; then there is nothing to do.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A connection to one of them.
#[derive(Debug)]
pub(crate) struct Client {
    stream: BufReader<TcpStream>,
    /// The stream of the next call.
    next: u32,
}

impl Client {
    pub(crate) fn connect(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).context("cannot reach etcd")?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(START_MAX))?;
        let mut client = Self {
            stream: BufReader::new(stream),
            next: 1,
        };
        let mut hello = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        frame(&mut hello, Kind::Settings, 0, 0, &[]);
        // All answers of a measurement fit into this, so no more is ever granted.
        frame(&mut hello, Kind::Window, 0, 0, &(1u32 << 30).to_be_bytes());
        client.stream.get_mut().write_all(&hello)?;
        Ok(client)
    }

    /// Increments a counter: reads it from the server's own memory, and writes it in a transaction on condition that nobody
    /// has since, until that is so.
    pub(crate) fn increment(&mut self, counter: u64) -> Result<()> {
        let key = format!("counter:{counter}");
        loop {
            let mut range = Vec::new();
            bytes_field(&mut range, 1, key.as_bytes());
            number_field(&mut range, 7, 1); // What this server has is enough.
            let answer = self.call("/etcdserverpb.KV/Range", &range)?;
            let (mut value, mut revision) = (0, 0);
            if let Some(Field::Bytes(found)) = find(&answer, 2)? {
                if let Some(Field::Number(it)) = find(found, 3)? {
                    revision = it;
                }
                if let Some(Field::Bytes(digits)) = find(found, 5)? {
                    value = std::str::from_utf8(digits)?.parse::<u64>()?;
                }
            }
            let answer = self.call(
                "/etcdserverpb.KV/Txn",
                &put_if_unchanged(&key, revision, value + 1),
            )?;
            if let Some(Field::Number(1)) = find(&answer, 2)? {
                return Ok(());
            }
        }
    }

    /// One call; returns the answer's message.
    fn call(&mut self, path: &str, message: &[u8]) -> Result<Vec<u8>> {
        let id = self.next;
        self.next += 2;
        // ":method: POST" and ":scheme: http" have numbers, as have the names of the next two.
        let mut headers = vec![0x83, 0x86];
        text(&mut headers, 0x04, None, path);
        text(&mut headers, 0x01, None, "etcd");
        text(&mut headers, 0x00, Some("content-type"), "application/grpc");
        text(&mut headers, 0x00, Some("te"), "trailers");
        let mut data = vec![0];
        data.extend_from_slice(&(message.len() as u32).to_be_bytes());
        data.extend_from_slice(message);
        let mut output = Vec::new();
        frame(&mut output, Kind::Headers, END_HEADERS, id, &headers);
        frame(&mut output, Kind::Data, END_STREAM, id, &data);
        self.stream.get_mut().write_all(&output)?;
        let mut answer = Vec::new();
        loop {
            let mut head = [0; 9];
            self.stream.read_exact(&mut head)?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut payload = vec![0; length as usize];
            self.stream.read_exact(&mut payload)?;
            let (kind, flags) = (head[3], head[4]);
            let is_ours = head[5..] == id.to_be_bytes();
            if kind == Kind::Data as u8 && is_ours {
                answer.extend_from_slice(&payload);
            }
            if [Kind::Settings, Kind::Ping]
                .map(|it| it as u8)
                .contains(&kind)
                && flags & ACK == 0
            {
                let payload = if kind == Kind::Ping as u8 {
                    &payload[..]
                } else {
                    &[]
                };
                let mut reply = Vec::new();
                let kind = if payload.is_empty() {
                    Kind::Settings
                } else {
                    Kind::Ping
                };
                frame(&mut reply, kind, ACK, 0, payload);
                self.stream.get_mut().write_all(&reply)?;
            }
            let ends = [Kind::Data, Kind::Headers]
                .map(|it| it as u8)
                .contains(&kind);
            if kind == Kind::Reset as u8 || ends && is_ours && flags & END_STREAM != 0 {
                break;
            }
        }
        match answer.get(5..) {
            Some(message) => Ok(message.to_vec()),
            None => bail!("etcd answers {path} with an error"),
        }
    }
}

/// Kinds of frames.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Data = 0,
    Headers = 1,
    Reset = 3,
    Settings = 4,
    Ping = 6,
    Window = 8,
}

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(out: &mut Vec<u8>, kind: Kind, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind as u8, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// A header that is not to be remembered (RFC 7541, section 6.2.2), its name as a number or in full.
fn text(out: &mut Vec<u8>, number: u8, name: Option<&str>, value: &str) {
    out.push(number);
    for part in name.into_iter().chain([value]) {
        out.push(part.len() as u8);
        out.extend_from_slice(part.as_bytes());
    }
}

/// A transaction that writes a value if the key is still of this revision.
fn put_if_unchanged(key: &str, revision: u64, value: u64) -> Vec<u8> {
    let (mut compare, mut put) = (Vec::new(), Vec::new());
    number_field(&mut compare, 2, 2); // The revision of the last change
    bytes_field(&mut compare, 3, key.as_bytes());
    number_field(&mut compare, 6, revision); // is this one.
    bytes_field(&mut put, 1, key.as_bytes());
    bytes_field(&mut put, 2, value.to_string().as_bytes());
    let (mut operation, mut transaction) = (Vec::new(), Vec::new());
    bytes_field(&mut operation, 2, &put);
    bytes_field(&mut transaction, 1, &compare);
    bytes_field(&mut transaction, 2, &operation);
    transaction
}

/// A field of a message.
#[derive(Debug, PartialEq)]
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

fn number(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn number_field(out: &mut Vec<u8>, field: u64, value: u64) {
    number(out, field << 3);
    number(out, value);
}

fn bytes_field(out: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    number(out, field << 3 | 2);
    number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// The first field of a message with this number.
fn find(mut message: &[u8], field: u64) -> Result<Option<Field<'_>>> {
    let take = |message: &mut &[u8]| -> Result<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = message.split_first().context("etcd sent half a message")?;
            *message = rest;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        bail!("etcd sent a number that is too long")
    };
    while !message.is_empty() {
        let tag = take(&mut message)?;
        let value = take(&mut message)?;
        let found = match tag & 7 {
            0 => Field::Number(value),
            2 => {
                let (bytes, rest) = message
                    .split_at_checked(value as usize)
                    .context("etcd sent half a message")?;
                message = rest;
                Field::Bytes(bytes)
            }
            kind => bail!("etcd sent a field of kind {kind}"),
        };
        if tag >> 3 == field {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_numbers() {
        let mut message = Vec::new();
        number_field(&mut message, 1, 300);
        bytes_field(&mut message, 2, b"first");
        bytes_field(&mut message, 2, b"second");
        assert_eq!(find(&message, 1).unwrap(), Some(Field::Number(300)));
        assert_eq!(find(&message, 2).unwrap(), Some(Field::Bytes(b"first")));
        assert_eq!(find(&message, 3).unwrap(), None);
        assert!(find(&message[..message.len() - 1], 3).is_err());
    }

    #[test]
    #[ignore = "needs etcd, which only a benchmark uses"]
    fn counters_are_incremented_once_each() {
        let Some(cluster) = Cluster::start().unwrap() else {
            plurix_skip::skip("etcd", "etcd is not installed");
            return;
        };
        let mut client = Client::connect(&cluster.addresses[0]).unwrap();
        for _ in 0..3 {
            client.increment(7).unwrap();
        }
        let mut range = Vec::new();
        bytes_field(&mut range, 1, b"counter:7");
        let answer = client.call("/etcdserverpb.KV/Range", &range).unwrap();
        let Some(Field::Bytes(found)) = find(&answer, 2).unwrap() else {
            panic!("the counter is missing");
        };
        assert_eq!(find(found, 5).unwrap(), Some(Field::Bytes(b"3")));
    }
}
