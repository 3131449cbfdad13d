//! Tests of a page server whose disk fills up, or is too small from the start.
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use plurix::{ErrorKind, Options, Ptr, Result, Station};
use rustix::process::Signal;

use crate::common::ledger::{is_checkpointed, wait_for_checkpoint};
use crate::common::namespace::{Kind, Namespace};
use crate::common::{
    Logged, Member, Scratch, assert_contains, assert_fails, files_in, items, join, json_of,
    status_json, wait_for, wait_for_three_voters, wait_until,
};
use crate::shards::Team;

const MIB: usize = 1 << 20;
/// With the ballast file, the disk fits two WAL segments but not three.
const DISK_MIB: usize = 64;
const SEGMENT_SIZE: &str = "--segment-bytes 20MiB";
/// Disables checkpoints, which would free WAL space.
const NO_CHECKPOINTS: &str = "--segment-bytes 20MiB --checkpoint none";
const BALLAST_MIB: usize = 20;
/// Number of bytes that each commit writes.
const COMMIT_BYTES: usize = MIB;

/// A size-limited tmpfs for the heap directory. The page server's socket is outside it.
struct Disk {
    temp_dir: Scratch,
    namespace: Namespace,
}

impl Disk {
    fn new(mib: usize) -> Option<Self> {
        let temp_dir = Scratch::new();
        let namespace = Namespace::new(Kind::Mounts)?;
        let disk = temp_dir.join("disk");
        std::fs::create_dir(&disk).unwrap();
        namespace.run("mount", &format!("-t tmpfs -o size={mib}m tmpfs {disk}"));
        Some(Self {
            temp_dir,
            namespace,
        })
    }

    /// Returns the path of the file `name` as seen from outside the mount namespace.
    fn file(&self, name: &str) -> PathBuf {
        let disk = self.temp_dir.join("disk");
        let disk = disk.strip_prefix("/").unwrap();
        self.namespace.root().join(disk).join(name)
    }

    /// Writes a ballast file of up to `mib` MiB, and returns the number of bytes that fit.
    fn add_ballast(&self, mib: usize) -> usize {
        let mut file = File::create(self.file("ballast")).unwrap();
        let write_block = |_: &usize| file.write_all(&[1; 4096]).is_ok();
        (0..mib * MIB / 4096).take_while(write_block).count() * 4096
    }

    fn remove_ballast(&self) {
        std::fs::remove_file(self.file("ballast")).unwrap();
    }

    fn heap(&self) -> String {
        self.temp_dir.join("disk/heap").to_string()
    }

    fn address(&self) -> String {
        format!("unix:{}/socket", self.temp_dir.display())
    }

    fn server_line(&self, extra_args: &str) -> String {
        let (heap, address) = (self.heap(), self.address());
        format!("page-server --dir {heap} --listen {address} {extra_args}")
    }

    fn server(&self) -> Member {
        self.server_with(NO_CHECKPOINTS)
    }

    fn server_with(&self, options: &str) -> Member {
        Member::spawn_ready(self.namespace.plurix(&self.server_line(options))).0
    }

    fn station(&self) -> Station {
        let mut options = Options::default();
        options.log_full_timeout = Duration::ZERO;
        Station::join(&self.address().parse().unwrap(), options).unwrap()
    }
}

/// A commit counter that is replicated over 1 MiB, so that each increment uses much WAL space.
struct Counter(Ptr<[u64]>);

impl Counter {
    fn open(station: &mut Station) -> Self {
        let values = vec![0; COMMIT_BYTES / size_of::<u64>()];
        let created = station.transaction(|tx| {
            let ptr = tx.alloc_slice_from(&values)?;
            tx.set_root("counter", ptr)?;
            Ok(ptr)
        });
        Self(created.unwrap())
    }

    fn increment(&self, station: &mut Station) -> Result<()> {
        station.transaction(|tx| {
            tx.get_mut(self.0)?.iter_mut().for_each(|value| *value += 1);
            Ok(())
        })
    }

    /// Increments the counter until the WAL is full, and returns the number of increments.
    fn increment_until_full(&self, station: &mut Station) -> u64 {
        let (mut acked, mut rejected) = (0, 0);
        loop {
            match self.increment(station) {
                Ok(()) => (acked, rejected) = (acked + 1, 0),
                // The WAL is also full while a slow disk is still creating its next segment.
                Err(error) if matches!(error.kind(), ErrorKind::LogFull) && rejected < 10 => {
                    rejected += 1;
                    std::thread::sleep(Duration::from_millis(100));
                }
                Err(error) => {
                    assert!(matches!(error.kind(), ErrorKind::LogFull), "{error}");
                    return acked;
                }
            }
        }
    }

    fn value(station: &mut Station) -> u64 {
        station.latest().unwrap();
        let values = station.transaction(|tx| {
            let ptr = tx.root::<[u64]>("counter")?;
            Ok(tx.get(ptr)?.to_vec())
        });
        let values = values.unwrap();
        assert!(values.iter().all(|value| *value == values[0]), "torn");
        values[0]
    }
}

#[test]
fn leader_with_full_disk_exits_and_fails_over() {
    let Some(disk) = Disk::new(DISK_MIB) else {
        return;
    };
    // Leave space for only one WAL segment, so that no checkpoint can free WAL space.
    disk.add_ballast(BALLAST_MIB + 10);
    let path = |name: &str| disk.temp_dir.join(name).to_string();
    let addresses = ["a", "b", "c"].map(|name| format!("unix:{}", path(name)));
    let peers = addresses.join(",");
    let line = |index: usize, heap: &str| {
        let listen = &addresses[index];
        let options = format!("{SEGMENT_SIZE} --checkpoint-interval 60min");
        format!("page-server --dir {heap} --listen {listen} --peers {peers} {options}")
    };
    let leader = Member::spawn(disk.namespace.plurix(&line(0, &disk.heap())));
    let _others = [1, 2].map(|index| Member::start(&line(index, &path(&format!("heap-{index}")))));
    wait_for_three_voters(&peers);
    let mut station = join(&peers);
    let bytes = station.transaction(|tx| tx.alloc_slice::<u8>(COMMIT_BYTES));
    let bytes = bytes.unwrap();
    // Commit more data than the disk holds.
    for round in 1..=DISK_MIB + 20 {
        let filled = station.transaction(|tx| tx.get_mut(bytes).map(|it| it.fill(round as u8)));
        filled.unwrap();
    }
    assert_contains(&leader.assert_exits(1), "another page server takes over");
}

#[test]
fn full_disk_rejects_commits_until_space_is_freed() {
    let Some(disk) = Disk::new(DISK_MIB) else {
        return;
    };
    assert_eq!(disk.add_ballast(BALLAST_MIB), BALLAST_MIB * MIB);
    let server = disk.server();
    let mut station = disk.station();
    let counter = Counter::open(&mut station);
    let mut acked = counter.increment_until_full(&mut station);
    assert!(acked > 30, "{acked} commits in 40 MiB");
    let status = status_json(&disk.address());
    assert!(status["log_full"].as_u64().unwrap() > 0, "{status}");
    // Stations can still join and read.
    assert_eq!(Counter::value(&mut disk.station()), acked);

    // Acknowledged commits survive a kill, and the rejected commit is not applied.
    server.stop_with(Signal::KILL);
    let server = disk.server();
    assert_eq!(Counter::value(&mut disk.station()), acked);
    acked += counter.increment_until_full(&mut station);

    // The page server resumes without a restart once space is freed.
    disk.remove_ballast();
    wait_for("free disk space", || counter.increment(&mut station).ok());
    acked += 1 + counter.increment_until_full(&mut station);
    assert_eq!(Counter::value(&mut disk.station()), acked);
    drop(station);
    let errors = server.terminate();
    // The operator sees three messages: disk full, space available, disk full again.
    let warnings = errors.lines().filter(|line| line.contains("heap/log"));
    assert_eq!(warnings.count(), 3, "{errors}");
    assert!(!errors.contains("panicked"), "{errors}");
}

#[test]
fn full_disk_stops_checkpoints_before_commits() {
    // The disk fits three segments, the retained checkpoint files and one new checkpoint file.
    let Some(disk) = Disk::new(DISK_MIB + 8) else {
        return;
    };
    let server = disk.server_with(&format!("{SEGMENT_SIZE} --checkpoint-interval 20ms"));
    let mut station = disk.station();
    let counter = Counter::open(&mut station);
    let address = disk.address();
    wait_for_checkpoint(&address);
    // No space is left for a checkpoint file, but the WAL has its preallocated segments.
    assert!(disk.add_ballast(DISK_MIB) < DISK_MIB * MIB);
    let mut acked = counter.increment_until_full(&mut station);
    assert!(acked > 10, "{acked} commits in the log's reserve");
    assert!(!is_checkpointed(&address), "the disk is not full");
    assert_eq!(Counter::value(&mut disk.station()), acked);

    disk.remove_ballast();
    wait_for("free disk space", || counter.increment(&mut station).ok());
    acked += 1;
    wait_for_checkpoint(&address);
    wait_until("WAL truncation", || {
        acked += u64::from(counter.increment(&mut station).is_ok());
        !disk.file("heap/log/0000000000000001.log").exists()
    });
    // With checkpoints, the server commits much more data than the disk holds.
    for _ in 0..2 * DISK_MIB {
        wait_for("free disk space", || counter.increment(&mut station).ok());
        acked += 1;
    }
    drop(station);
    let (_, errors) = server.stop_with(Signal::KILL);
    assert_contains(&errors, "checkpoint failed: not enough space for");
    assert_contains(&errors, "checkpointing has resumed");
    let _server = disk.server();
    assert_eq!(Counter::value(&mut disk.station()), acked);
}

#[test]
fn wal_leaves_space_for_checkpoints() {
    // Three segments would fit, but would leave no space for a checkpoint file.
    let Some(disk) = Disk::new(61) else {
        return;
    };
    let options = format!("{SEGMENT_SIZE} --checkpoint-interval 60min --compress none");
    let server = disk.server_with(&options);
    let mut station = disk.station();
    let counter = Counter::open(&mut station);
    let commits = 3 * DISK_MIB as u64;
    (0..commits).for_each(|_| wait_for("free disk space", || counter.increment(&mut station).ok()));
    drop(station);
    let (_, errors) = server.stop_with(Signal::KILL);
    assert_eq!(errors.matches("nearly full").count(), 1, "{errors}");
    assert!(!errors.contains("space for"), "{errors}");
    let _server = disk.server();
    assert_eq!(Counter::value(&mut disk.station()), commits);
}

#[test]
fn full_disk_skips_team_checkpoints_and_preserves_the_previous_one() {
    let Some(disk) = Disk::new(2 * DISK_MIB) else {
        return;
    };
    let server = disk.server();
    let team = Team::new(&disk.address(), 2, 9);
    team.run_until(|phase| {
        if phase == 3 {
            disk.add_ballast(2 * DISK_MIB);
        }
        phase == 6
    });
    assert_eq!(team.finish().unwrap(), 3);
    let (_, errors) = server.stop_with(Signal::KILL);
    assert_eq!(errors.matches("was not stored").count(), 1, "{errors}");
}

#[test]
fn run_waits_for_disk_space() {
    let Some(disk) = Disk::new(DISK_MIB) else {
        return;
    };
    disk.add_ballast(BALLAST_MIB);
    let server = disk.server();
    let mut station = disk.station();
    Counter::open(&mut station).increment_until_full(&mut station);
    drop(station);
    server.stop_with(Signal::TERM);
    // Less than 1 MiB of WAL space is left. The `bank` app needs several times that, so it will
    // fill the WAL.
    let (heap, address) = (disk.heap(), disk.address());
    let mut run = Logged::spawn(disk.namespace.plurix(&format!(
        "demo bank --transfers 5000 --dir {heap} --listen {address} {NO_CHECKPOINTS} --json"
    )));
    wait_for("a commit to be refused", || {
        let status = plurix::status(&address.parse().unwrap(), None).ok()?;
        (status.log_full > 0).then_some(())
    });
    disk.remove_ballast();
    assert_eq!(items(&run.summary()["failures"]).count(), 0);
    assert_contains(&run.log(), "heap/log");
}

#[test]
fn startup_reports_disk_too_small_for_segment() {
    let Some(disk) = Disk::new(100) else {
        return;
    };
    disk.add_ballast(92);
    let refused = disk.namespace.output(&disk.server_line(""));
    assert_fails(&refused, 1, &["not enough space", &disk.heap(), "67108864"]);
    let heap = disk.heap();
    let refused = disk.namespace.output(&format!("demo bank --dir {heap}"));
    assert_fails(&refused, 1, &["not enough space", &heap]);
    // The failed starts left nothing that blocks a retry.
    disk.remove_ballast();
    let run = format!("demo bank --transfers 10 --json --dir {heap}");
    assert_eq!(json_of(disk.namespace.plurix(&run))["verified"], true);
}

#[test]
fn startup_on_full_disk_fails_without_data_loss() {
    let Some(disk) = Disk::new(DISK_MIB) else {
        return;
    };
    let server = disk.server();
    let mut station = disk.station();
    let counter = Counter::open(&mut station);
    counter.increment(&mut station).unwrap();
    drop(station);
    server.stop_with(Signal::KILL);
    // Remove any preallocated or temporary segment, because the server would free it at startup.
    for file in files_in(&disk.file("heap/log")) {
        if !file.ends_with("0000000000000001.log") {
            std::fs::remove_file(file).unwrap();
        }
    }
    assert!(disk.add_ballast(DISK_MIB) < DISK_MIB * MIB);
    let refused = disk.namespace.output(&disk.server_line(SEGMENT_SIZE));
    assert_fails(&refused, 1, &["cluster", "free some disk space"]);
    disk.remove_ballast();
    let _server = disk.server();
    assert_eq!(Counter::value(&mut disk.station()), 1);
}
