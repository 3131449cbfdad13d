//! Tests a busy page server against broken and malicious peers. The workload must make progress,
//! the server's memory must stay bounded, and its log must give the reason for each rejection.
use std::collections::VecDeque;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use plurix_net::handshake::{Client, connect};
use plurix_net::{Connection, Credentials, NetError};
use plurix_wire::frame::Message;
use plurix_wire::handshake;
use plurix_wire::message::{
    Commit, IncarnationTag, Join, PageRange, Request, Resume, ToLeader, ToStation,
};
use plurix_wire::{CommitNumber, CommitSequence, Generation, Incarnation, PageNumber};
use serde::Serialize;

use crate::common::workload::Workload;
use crate::common::{
    Member, Scratch, WAIT_TIMEOUT, after_shell_setup, issue_keys, port, proc_status, stations,
    wait_for, wait_until,
};

/// The current protocol version, as encoded on the wire.
const PROTOCOL_VERSION: u8 = handshake::VERSION as u8;
/// Allowed growth of the page server's peak memory: the unread replies that one member may have
/// queued, plus bookkeeping.
const MAX_MEMORY_GROWTH_KIB: u64 = 300 << 10;
/// The page server's file descriptor limit.
const MAX_OPEN_FILES: u64 = 400;

/// A page server with TLS, one station, and a running bank workload.
struct Fixture {
    dir: Scratch,
    server: Member,
    port: u16,
    keys: Credentials,
    _station: Member,
    bank: Workload,
}

impl Fixture {
    fn new() -> Self {
        let (dir, keys) = issue_keys();
        let setup = format!("ulimit -n {MAX_OPEN_FILES} && exec 2>{dir}/log");
        let line = format!(
            "page-server --log=plurix=warn --keys {keys} --listen 127.0.0.1:0 \
             --version-store-bytes 1MiB --dir {dir}/heap"
        );
        let (server, ready) = Member::spawn_ready(after_shell_setup(&setup, &line));
        let port = port(&ready);
        let _station = Member::station(&format!("0.0.0.0:{port} --keys {keys}"));
        let local_address = format!("unix:@plurix-127.0.0.1:{port}");
        let secret = keys.join("secret");
        Self {
            server,
            port,
            keys: Credentials::from_dir(&keys).unwrap(),
            _station,
            bank: Workload::bank(&local_address, Some(&secret)),
            dir,
        }
    }

    /// Returns the page server's peak resident memory.
    fn peak_kib(&self) -> u64 {
        proc_status(self.server.pid(), "VmHWM:").unwrap()
    }

    /// Asserts that the workload makes progress and that the server logs a rejection for `reason`.
    #[track_caller]
    fn assert_rejects(&mut self, reason: &str) {
        self.bank.wait_for_commits(20);
        let log = self.dir.join("log");
        wait_until(reason, || {
            let log = fs::read_to_string(&log).unwrap();
            let refused = |line: &str| line.contains("refused") && line.contains(reason);
            log.lines().any(refused)
        });
    }

    /// Opens an unauthenticated TCP connection and sends `bytes`.
    fn connect_raw(&self, bytes: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        // The server may close the connection before it has read everything.
        let _ = stream.write_all(bytes);
        stream
    }

    /// Connects to `address` with valid keys and the cluster secret.
    fn connect_authenticated(&self, address: &str) -> Option<AuthenticatedPeer> {
        let client = Client::new(&self.keys, None, WAIT_TIMEOUT);
        let (connection, _) = connect(&address.parse().unwrap(), &client).ok()?;
        Some(AuthenticatedPeer(connection))
    }

    fn connect_tls(&self) -> AuthenticatedPeer {
        self.connect_authenticated(&format!("0.0.0.0:{}", self.port))
            .unwrap()
    }
}

/// Prefixes `message` with its length.
fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap();
    [&length.to_le_bytes(), message].concat()
}

/// Returns a request for `count` pages that only the leader may serve.
fn fetch(first: u32, count: u32, snapshot: u64) -> Request {
    Request::Fetch {
        range: PageRange::new(PageNumber(first), count),
        snapshot: CommitNumber(snapshot),
    }
}

fn noise() -> Vec<u8> {
    (0..10_000u32).map(|n| ((n * n) >> 3) as u8).collect()
}

/// A message that does not decode as any valid request.
#[derive(Serialize)]
struct Noise(Vec<u8>);

impl Message for Noise {}

struct AuthenticatedPeer(Connection);

impl AuthenticatedPeer {
    fn send(&mut self, message: &impl Message) {
        self.0.queue(message).unwrap();
        // The server may have closed the connection.
        let _ = self.0.flush();
    }

    /// Returns the next reply, or `None` if the connection was closed.
    fn reply(&mut self) -> Option<ToStation> {
        wait_for("a reply", || {
            let received = self.0.receive();
            match (self.0.next().unwrap(), received) {
                (Some(reply), _) => Some(Some(reply)),
                (None, Err(_)) => Some(None),
                (None, Ok(_)) => None,
            }
        })
    }

    fn join(&mut self) -> IncarnationTag {
        self.send(&ToLeader::Join(Join::default()));
        match self.reply() {
            Some(ToStation::Welcome(welcome)) => {
                IncarnationTag::new(welcome.incarnation, welcome.generation)
            }
            other => panic!("{other:?}"),
        }
    }

    /// Sends `message` repeatedly without reading replies. Returns whether the server stops
    /// accepting input.
    fn flood(&mut self, message: &ToLeader) -> bool {
        // The kernel's socket buffers alone can absorb tens of MiB.
        const BYTES: u64 = 64 << 20;
        let mut stalls = 0;
        while self.0.traffic().sent < BYTES && stalls < 100 {
            if self.0.queued_bytes() == 0 {
                (0..1000).for_each(|_| self.0.queue(message).unwrap());
            }
            match self.0.flush() {
                Ok(true) => stalls = 0,
                Ok(false) => {
                    stalls += 1;
                    std::thread::sleep(Duration::from_millis(10));
                }
                Err(NetError::Closed) => return true,
                Err(error) => panic!("{error}"),
            }
        }
        stalls == 100
    }
}

#[test]
#[ignore = "slow"]
fn slow_workload_progresses_despite_hostile_peers() {
    let mut fixture = Fixture::new();
    fixture.bank.wait_for_commits(100);
    let before = fixture.peak_kib();

    // Start the peers that ignore replies or stall mid-frame first, because they have to time out.
    let mut status_flooder = fixture.connect_tls();
    let is_throttled = status_flooder.flood(&ToLeader::Status);
    assert!(is_throttled, "the server buffers without limit");
    let _silent = [&b""[..], &framed(&[7; 100])[..50], &[0x16, 3, 1, 2, 0]]
        .map(|bytes| fixture.connect_raw(bytes));

    check_unauthenticated_peers(&mut fixture);
    check_protocol_violations(&mut fixture);

    let mut fetch_flooder = fixture.connect_tls();
    let tag = fetch_flooder.join();
    // Either the server stops reading, or it ends the session and discards further requests.
    if !fetch_flooder.flood(&ToLeader::Request(tag, fetch(0, 1000, 0))) {
        fixture.assert_rejects("too many commits in flight");
    }

    // Check the handshake timeout before the connection flood, which would evict the silent
    // connections that are meant to time out.
    fixture.assert_rejects("no handshake within");
    check_connection_flood(&mut fixture);
    fixture.assert_rejects("has not read");
    let growth = fixture.peak_kib() - before;
    assert!(growth < MAX_MEMORY_GROWTH_KIB, "grew by {growth} KiB");
}

/// Checks that unauthenticated peers that send invalid data are rejected.
fn check_unauthenticated_peers(fixture: &mut Fixture) {
    let hello = framed(&[b"PLURIX\r\n", &[PROTOCOL_VERSION][..], &[7; 16], &[0]].concat());
    let tls = [&[0x16, 3, 1, 2, 0], &noise()[..]].concat();
    let not_plurix = "does not speak the Plurix protocol";
    for (bytes, reason) in [
        (&noise()[..], not_plurix),
        (b"GET / HTTP/1.1\r\n\r\n", not_plurix),
        // A frame of 4 GiB.
        (&[0xff; 64], not_plurix),
        (&hello, "requires TLS"),
        (&tls, "TLS"),
    ] {
        let _stream = fixture.connect_raw(bytes);
        fixture.assert_rejects(reason);
    }
}

/// Checks that authenticated peers that violate the protocol are rejected.
fn check_protocol_violations(fixture: &mut Fixture) {
    fixture.connect_tls().send(&Noise(noise()));
    fixture.assert_rejects("malformed message");
    let join = ToLeader::Join(Join::default());
    let resume = ToLeader::Resume(Resume {
        process: 0,
        incarnation: Incarnation(u64::MAX),
        generation: Generation(0),
        through: CommitNumber(0),
        pages: Vec::new(),
    });
    for (message, reason) in [(join, "out of order"), (resume, "session timed out")] {
        let mut peer = fixture.connect_tls();
        if reason == "out of order" {
            peer.join();
        }
        peer.send(&message);
        fixture.assert_rejects(reason);
    }
    let page = |page| PageRange::new(PageNumber(page), 1);
    let pages = vec![page(5), page(1)];
    let commit = Commit {
        sent: None,
        sequence: CommitSequence(9),
        acknowledged: CommitSequence(9),
        snapshot: CommitNumber(0),
        follows: Some(CommitSequence(8)),
        dirty: Vec::new(),
        reads: Vec::new(),
        writes: Default::default(),
    };
    for (request, reason) in [
        (fetch(u32::MAX, 1, 0), "outside the heap"),
        (fetch(0, 1, u64::MAX), "newer than any"),
        (Request::Evict { pages }, "malformed list"),
        (Request::Commit(commit), "outside the window"),
    ] {
        let mut peer = fixture.connect_tls();
        let own = peer.join();
        let other = IncarnationTag::new(Incarnation(own.incarnation.0 - 1), own.generation);
        // Send the invalid request twice. The server ignores it with another incarnation's tag, and
        // rejects it with the peer's own tag.
        for tag in [other, own] {
            peer.send(&ToLeader::Request(tag, request.clone()));
        }
        fixture.assert_rejects(reason);
    }
}

/// Opens thousands of silent connections, then more authenticated ones than the server has file
/// descriptors.
fn check_connection_flood(fixture: &mut Fixture) {
    let mut idle = VecDeque::new();
    for _ in 0..3000 {
        idle.push_back(fixture.connect_raw(b""));
        if idle.len() > 300 {
            idle.pop_front();
        }
    }
    fixture.assert_rejects("too many unauthenticated connections");
    let local_address = format!("unix:@plurix-127.0.0.1:{}", fixture.port);
    let peers = (0..MAX_OPEN_FILES).map_while(|_| fixture.connect_authenticated(&local_address));
    let peers: Vec<AuthenticatedPeer> = peers.collect();
    assert!(peers.len() < MAX_OPEN_FILES as usize);
    fixture.assert_rejects("too many connections");
}

#[test]
fn version_mismatch_reports_both_versions() {
    let dir = Scratch::new();
    let (_server, address) = plain_server(&dir);
    // The magic bytes and version are the same in all versions. Unknown fields follow.
    let hello = framed(&[b"PLURIX\r\n", &[PROTOCOL_VERSION + 1][..], &[0xee; 100]].concat());
    let mut stream = TcpStream::connect(&address).unwrap();
    stream.write_all(&hello).unwrap();
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).unwrap();
    // A version-mismatch rejection, with the server's version and the client's.
    let expected = framed(&[2, 1, PROTOCOL_VERSION, PROTOCOL_VERSION + 1]);
    assert_eq!(reply, expected);
}

#[test]
fn unauthenticated_peers_are_dropped_and_block_no_station() {
    let dir = Scratch::new();
    let (_server, address) = plain_server(&dir);
    // Open more silent connections than the server's limit on pending handshakes.
    let connect = |_| TcpStream::connect(&address).unwrap();
    let silent: Vec<TcpStream> = (0..300).map(connect).collect();
    let _station = Member::station(&address);
    let before = stations(&address);
    let oversized = framed(&[b"PLURIX\r\n\x02", &[7; 5000][..]].concat());
    for bytes in [&noise()[..], &oversized, &[0; 4], b""] {
        let mut stream = TcpStream::connect(&address).unwrap();
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(Shutdown::Write);
        let _ = stream.read_to_end(&mut Vec::new());
    }
    for mut stream in silent {
        assert_eq!(stream.read(&mut [0; 64]).unwrap(), 0);
    }
    assert_eq!((stations(&address), before.len()), (before, 1));
}

/// Starts a page server without TLS, and returns it with its address.
fn plain_server(dir: &Scratch) -> (Member, String) {
    let line = format!("page-server --dir {dir}/heap --listen 127.0.0.1:0");
    let (server, ready) = Member::start_ready(&line);
    (server, format!("127.0.0.1:{}", port(&ready)))
}
