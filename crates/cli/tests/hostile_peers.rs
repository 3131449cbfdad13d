//! Peers that are broken or mean harm, at a page server with work to do: the work goes on, the server's
//! memory stays bounded, and its log says why each of them was refused.
use std::collections::VecDeque;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use plurix_net::handshake::{Client, connect};
use plurix_net::{Connection, Credentials, NetError};
use plurix_wire::frame::Message;
use plurix_wire::handshake;
use plurix_wire::message::{Commit, Join, Life, PageRun, Request, Resume, ToLeader, ToStation};
use plurix_wire::{CommitNumber, CommitSequence, Generation, Incarnation, PageNumber};
use serde::Serialize;
use tempfile::TempDir;

use crate::common::program::Program;
use crate::common::{LIMIT, Member, PLURIX, issue_keys, port, stations, wait_for, wait_until};

/// The version of the protocol, as one byte.
const OURS: u8 = handshake::VERSION as u8;
/// What the page server may need more for all that is done to it: the bytes that one member may have
/// asked for and not read, and their keeping.
const MORE_KIB_MAX: u64 = 300 << 10;
/// The files that the page server may open.
const FILES: u64 = 400;

/// A page server that listens on TCP with keys, a station that reaches it by TLS, and their work.
struct Scene {
    dir: TempDir,
    server: Member,
    port: u16,
    keys: Credentials,
    _station: Member,
    bank: Program,
}

impl Scene {
    fn new() -> Self {
        let (dir, keys) = issue_keys();
        let (heap, shown) = (dir.path().join("heap"), keys.display());
        let log = dir.path().join("log");
        let mut server = Command::new("sh");
        let line = format!(
            "ulimit -n {FILES}; exec {PLURIX} \"$@\" 2>{}",
            log.display()
        );
        server.args(["-c", &line, "sh", "page-server", "--log=plurix=warn"]);
        let line = format!("--keys {shown} --listen 127.0.0.1:0 --history-bytes 1MiB --dir");
        server.args(line.split(' ')).arg(heap);
        let (server, ready) = Member::ready_of(server);
        let port = port(&ready);
        let station = format!("station --join 0.0.0.0:{port} --keys {shown}");
        let (_station, _) = Member::ready(&station);
        let beside = format!("unix:@plurix-127.0.0.1:{port}");
        let secret = keys.join("secret");
        Self {
            server,
            port,
            keys: Credentials::from_dir(&keys).unwrap(),
            _station,
            bank: Program::bank(&beside, Some(&secret)),
            dir,
        }
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// The most memory that the page server has had so far.
    fn peak_kib(&self) -> u64 {
        let pid = self.server.pid().as_raw_nonzero();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let peak = peak.unwrap().trim().trim_end_matches(" kB");
        peak.parse().unwrap()
    }

    /// The work goes on, and the log comes to say `why`.
    #[track_caller]
    fn refuses(&mut self, why: &str) {
        self.bank.goes_on(20);
        let log = self.log();
        wait_until(why, || {
            let log = fs::read_to_string(&log).unwrap();
            let refused = |line: &str| line.contains("refused") && line.contains(why);
            log.lines().any(refused)
        });
    }

    /// Somebody of whom nothing is known.
    fn stranger(&self, says: &[u8]) -> TcpStream {
        let mut stranger = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        // The server may close the connection before it has heard all of it.
        let _ = stranger.write_all(says);
        stranger
    }

    /// Somebody who has keys and the secret, at this address.
    fn insider(&self, address: &str) -> Option<Insider> {
        let client = Client {
            credentials: &self.keys,
            cluster: None,
            shares_memory: false,
            timeout: LIMIT,
            reads_only: false,
        };
        let connected = connect(&address.parse().unwrap(), &client);
        connected.ok().map(|(connection, _)| Insider(connection))
    }

    fn insider_by_tls(&self) -> Insider {
        self.insider(&format!("0.0.0.0:{}", self.port)).unwrap()
    }
}

/// A message behind its length.
fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap();
    [&length.to_le_bytes(), message].concat()
}

fn noise() -> Vec<u8> {
    (0..10_000u32).map(|n| ((n * n) >> 3) as u8).collect()
}

/// What no member would say.
#[derive(Serialize)]
struct Noise(Vec<u8>);

impl Message for Noise {}

struct Insider(Connection);

impl Insider {
    fn say(&mut self, message: &impl Message) {
        self.0.queue(message).unwrap();
        // The server may have closed the connection.
        let _ = self.0.flush();
    }

    /// The next reply, or nothing at the end of the connection.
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

    fn join(&mut self) -> Life {
        self.say(&ToLeader::Join(Join::default()));
        match self.reply() {
            Some(ToStation::Welcome(welcome)) => Life::new(welcome.incarnation, welcome.generation),
            other => panic!("{other:?}"),
        }
    }

    /// Asks again and again and reads nothing; returns whether the server comes to take nothing more.
    fn floods(&mut self, message: &ToLeader) -> bool {
        // The kernel alone may take tens of mebibytes for a reader that does not come.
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
fn the_work_goes_on_whatever_strangers_and_members_do() {
    let mut scene = Scene::new();
    scene.bank.goes_on(100);
    let before = scene.peak_kib();

    // Those who do not read what they ask for, and those who stop in the middle, are given some time.
    let mut asks = scene.insider_by_tls();
    assert!(asks.floods(&ToLeader::Status), "the server buffers it all");
    let _silent =
        [&b""[..], &framed(&[7; 100])[..50], &[0x16, 3, 1, 2, 0]].map(|says| scene.stranger(says));

    strangers_are_refused(&mut scene);
    members_are_refused(&mut scene);

    let mut fetches = scene.insider_by_tls();
    let life = fetches.join();
    let run = PageRun::new(PageNumber(0), 1000);
    let snapshot = CommitNumber(0);
    let request = Request::Fetch {
        run,
        snapshot,
        may_be_elsewhere: false,
    };
    // It is not heard any more, or its session ends and what it still says is dropped.
    if !fetches.floods(&ToLeader::Request(life, request)) {
        scene.refuses("too many commits in flight");
    }

    // Before others come, for which those who are silent have to make room.
    scene.refuses("no handshake within");
    crowds_keep_nobody_out(&mut scene);
    scene.refuses("read nothing");
    let more = scene.peak_kib() - before;
    assert!(more < MORE_KIB_MAX, "{more} KiB more than before");
}

/// Of whom nothing is known, and who says what no peer would.
fn strangers_are_refused(scene: &mut Scene) {
    let hello = framed(&[b"PLURIX\r\n", &[OURS][..], &[7; 16], &[0]].concat());
    let tls = [&[0x16, 3, 1, 2, 0], &noise()[..]].concat();
    for (says, why) in [
        (&noise()[..], "does not speak the Plurix protocol"),
        (
            b"GET / HTTP/1.1\r\n\r\n",
            "does not speak the Plurix protocol",
        ),
        // A frame of 4 GiB.
        (&[0xff; 64], "does not speak the Plurix protocol"),
        (&hello, "protected by TLS"),
        (&tls, "TLS"),
    ] {
        let _stranger = scene.stranger(says);
        scene.refuses(why);
    }
}

/// Who has keys, and breaks the protocol.
fn members_are_refused(scene: &mut Scene) {
    scene.insider_by_tls().say(&Noise(noise()));
    scene.refuses("malformed message");
    let joins = ToLeader::Join(Join::default());
    let resumes = ToLeader::Resume(Resume {
        process: 0,
        incarnation: Incarnation(u64::MAX),
        generation: Generation(0),
        through: CommitNumber(0),
        pages: Vec::new(),
    });
    for (message, why) in [(joins, "out of order"), (resumes, "no longer knows")] {
        let mut insider = scene.insider_by_tls();
        if why == "out of order" {
            insider.join();
        }
        insider.say(&message);
        scene.refuses(why);
    }
    let page = |page| PageRun::new(PageNumber(page), 1);
    let fetch = |run, snapshot| Request::Fetch {
        run,
        snapshot,
        may_be_elsewhere: false,
    };
    let commit = Commit {
        sequence: CommitSequence(9),
        acknowledged: CommitSequence(9),
        snapshot: CommitNumber(0),
        follows: Some(CommitSequence(8)),
        kept: Vec::new(),
        reads: Vec::new(),
        writes: Default::default(),
    };
    for (request, why) in [
        (
            fetch(page(u32::MAX), CommitNumber(0)),
            "page beyond the heap",
        ),
        (fetch(page(0), CommitNumber(u64::MAX)), "from the future"),
        (
            Request::Drop {
                pages: vec![page(5), page(1)],
            },
            "malformed list",
        ),
        (Request::Commit(commit), "out of the window"),
    ] {
        let mut insider = scene.insider_by_tls();
        let own = insider.join();
        let other = Life::new(Incarnation(own.incarnation.0 - 1), own.generation);
        // In the name of another, which changes nothing; then in its own.
        for life in [other, own] {
            insider.say(&ToLeader::Request(life, request.clone()));
        }
        scene.refuses(why);
    }
}

/// Thousands who connect and say nothing, and more members than the page server may have files.
fn crowds_keep_nobody_out(scene: &mut Scene) {
    let mut crowd = VecDeque::new();
    for _ in 0..3000 {
        crowd.push_back(scene.stranger(b""));
        if crowd.len() > 300 {
            crowd.pop_front();
        }
    }
    scene.refuses("too many unauthenticated connections");
    let beside = format!("unix:@plurix-127.0.0.1:{}", scene.port);
    let insiders = (0..FILES).map_while(|_| scene.insider(&beside));
    let insiders: Vec<Insider> = insiders.collect();
    assert!(insiders.len() < FILES as usize);
    scene.refuses("more open files");
}

#[test]
fn a_later_version_is_told_which_versions_met() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, address) = plain_server(&dir);
    // Magic and version, as they stand in every version, and fields of later times.
    let hello = framed(&[b"PLURIX\r\n", &[OURS + 1][..], &[0xee; 100]].concat());
    let mut later = TcpStream::connect(&address).unwrap();
    later.write_all(&hello).unwrap();
    let mut answer = Vec::new();
    later.read_to_end(&mut answer).unwrap();
    // Rejected, for the version: ours, and theirs.
    assert_eq!(answer, framed(&[2, 1, OURS, OURS + 1]));
}

#[test]
fn strangers_are_parted_with_and_keep_nobody_out() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, address) = plain_server(&dir);
    // More than are let wait at a time.
    let connect = |_| TcpStream::connect(&address).unwrap();
    let silent: Vec<TcpStream> = (0..300).map(connect).collect();
    let (_station, _) = Member::ready(&format!("station --join {address}"));
    let before = stations(&address);
    let oversized = framed(&[b"PLURIX\r\n\x02", &[7; 5000][..]].concat());
    for says in [&noise()[..], &oversized, &[0; 4], b""] {
        let mut stranger = TcpStream::connect(&address).unwrap();
        let _ = stranger.write_all(says);
        let _ = stranger.shutdown(Shutdown::Write);
        let _ = stranger.read_to_end(&mut Vec::new());
    }
    for mut stranger in silent {
        assert_eq!(stranger.read(&mut [0; 64]).unwrap(), 0);
    }
    assert_eq!((stations(&address), before.len()), (before, 1));
}

/// A page server without keys, and its address.
fn plain_server(dir: &TempDir) -> (Member, String) {
    let heap = dir.path().join("heap");
    let line = format!("page-server --dir {} --listen 127.0.0.1:0", heap.display());
    let (server, ready) = Member::ready(&line);
    (server, format!("127.0.0.1:{}", port(&ready)))
}
