//! What a crash, a power cut and decay leave of a page server's log, and what the next start makes
//! of it.
use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::common::{
    Member, assert_fails, crc32, flip_bit, join, output, server_args, stations, wait_for,
};

/// Where the first record of a segment begins; `docs/file-format.md` has all of this.
const FIRST_RECORD_OFFSET: usize = 128;
const RECORD_HEADER_BYTES: usize = 40;

/// A heap on disk whose page server was killed, and how many commits it had answered.
struct CrashedHeap {
    dir: TempDir,
    durability: &'static str,
    acked: u64,
}

impl CrashedHeap {
    fn new(durability: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let heap = dir.path().join("heap");
        let (server, address) = Member::server(&heap, &format!("--durability {durability}"));
        let mut station = join(&address);
        let created = station.transaction(|tx| {
            let counter = tx.alloc(0u64)?;
            tx.set_root("counter", counter)?;
            Ok(counter)
        });
        let counter = created.unwrap();
        let acked = 20;
        for _ in 0..acked {
            let incremented = station.transaction(|tx| {
                *tx.get_mut(counter)? += 1;
                Ok(())
            });
            incremented.unwrap();
        }
        // While the station lives, so that the last record is that of its last commit.
        server.stop_with(Signal::KILL);
        Self {
            dir,
            durability,
            acked,
        }
    }

    fn heap(&self) -> PathBuf {
        self.dir.path().join("heap")
    }

    fn segment(&self) -> PathBuf {
        self.heap().join("log/0000000000000001.log")
    }

    /// Changes the log, given the offsets of its records, the last one that of their end.
    fn change(&self, change: impl FnOnce(&mut Vec<u8>, &[usize])) {
        let mut log = fs::read(self.segment()).unwrap();
        let records = record_offsets(&log);
        change(&mut log, &records);
        fs::write(self.segment(), log).unwrap();
    }

    /// Makes the last leadership one of another run of the kernel: the power has failed since.
    fn simulate_power_loss(&self) {
        let file = self.heap().join("cluster");
        let mut identity = fs::read(&file).unwrap();
        identity[48] ^= 0xff;
        let covered = [&identity[..12], &identity[16..]].concat();
        identity[12..16].copy_from_slice(&crc32(&covered).to_le_bytes());
        fs::write(file, identity).unwrap();
    }

    fn command_line(&self) -> String {
        format!(
            "{} --durability {}",
            server_args(&self.heap()),
            self.durability
        )
    }

    /// Starts the page server anew; returns what it says, and the counter's value.
    fn restart(&self) -> (Value, u64) {
        let (_server, ready) = Member::start_ready(&self.command_line());
        let address = ready["addresses"][0].as_str().unwrap();
        (ready.clone(), read_counter(address))
    }
}

/// What the counter says at `address`.
fn read_counter(address: &str) -> u64 {
    let mut station = join(address);
    let value = station.transaction(|tx| {
        let counter = tx.root::<u64>("counter")?;
        Ok(*tx.get(counter)?)
    });
    value.unwrap()
}

/// Where the records of a segment begin, and where they end.
fn record_offsets(segment: &[u8]) -> Vec<usize> {
    let mut at = FIRST_RECORD_OFFSET;
    let mut records = vec![at];
    loop {
        let length = u32::from_le_bytes(segment[at..at + 4].try_into().unwrap());
        if length == 0 {
            return records;
        }
        at += (length as usize).next_multiple_of(8);
        records.push(at);
    }
}

/// The beginning of a record that a power cut left half on disk.
fn write_torn_record(log: &mut [u8], at: usize, from: usize) {
    let header: Vec<u8> = log[from..from + RECORD_HEADER_BYTES].to_vec();
    log[at..at + RECORD_HEADER_BYTES].copy_from_slice(&header);
}

#[track_caller]
fn assert_truncated(ready: &Value, segment: &Path, at: usize) {
    let torn = ready["torn"].as_str().unwrap_or_default();
    let parts = [segment.display().to_string(), format!("byte {at}:")];
    assert!(parts.iter().all(|part| torn.contains(part)), "{ready}");
}

#[test]
fn torn_record_after_power_loss_is_truncated() {
    let crashed = CrashedHeap::new("durable");
    let mut end = 0;
    crashed.change(|log, records| {
        end = records[records.len() - 1];
        write_torn_record(log, end, records[records.len() - 2]);
    });
    crashed.simulate_power_loss();
    let (ready, value) = crashed.restart();
    assert_truncated(&ready, &crashed.segment(), end);
    assert_eq!(ready["rolled_back"], false);
    assert_eq!(value, crashed.acked);
    // What was cut off is gone for good.
    let (ready, value) = crashed.restart();
    assert_eq!((&ready["torn"], value), (&Value::Null, crashed.acked));
}

#[test]
fn torn_record_without_power_loss_is_corruption() {
    let crashed = CrashedHeap::new("durable");
    let mut end = 0;
    crashed.change(|log, records| {
        end = records[records.len() - 1];
        write_torn_record(log, end, records[records.len() - 2]);
    });
    let segment = crashed.segment().display().to_string();
    let refused = output(&crashed.command_line());
    assert_fails(&refused, 1, &["damaged", &segment, &format!("byte {end},")]);
}

#[test]
fn losing_unsynced_commits_rolls_back_all_stations() {
    let crashed = CrashedHeap::new("memory");
    let heap = crashed.heap();
    let address = format!("unix:{}.socket", heap.display());
    // A station of another machine, which the power cut leaves alive.
    let (server, _) = Member::server(&heap, "");
    let (station, ready) = Member::start_ready(&format!("station --join {address}"));
    let old = ready["incarnation"].as_u64().unwrap();
    server.stop_with(Signal::KILL);
    let mut at = 0;
    crashed.change(|log, records| {
        // The last five commits are not on disk, the fifth last but for its first bytes.
        at = commit_offset(log, records, 5);
        log[at + 16..].fill(0);
    });
    crashed.simulate_power_loss();
    let (_server, ready) = Member::start_ready(&crashed.command_line());
    assert_truncated(&ready, &crashed.segment(), at);
    assert_eq!(
        (&ready["rolled_back"], &ready["generation"]),
        (&Value::from(true), &Value::from(1))
    );
    assert_eq!(read_counter(&address), crashed.acked - 5);
    let rejoined = wait_for("the station", || {
        let new = |one: &(u64, u64)| one.1 > old;
        stations(&address).into_iter().find(new)
    });
    assert!(rejoined.1 > old);
    assert_eq!(station.stop_with(Signal::TERM).0, Some(0));
}

/// Where the record of a commit stands, counted from the last one.
fn commit_offset(log: &[u8], records: &[usize], from_end: usize) -> usize {
    let is_commit = |at: &&usize| log[**at + 8] == 1;
    let (_, starts) = records.split_last().unwrap();
    *starts
        .iter()
        .rev()
        .filter(is_commit)
        .nth(from_end - 1)
        .unwrap()
}

#[test]
fn missing_synced_commit_is_corruption_after_power_loss() {
    let crashed = CrashedHeap::new("durable");
    let mut at = 0;
    crashed.change(|log, records| {
        at = commit_offset(log, records, 5);
        let next = records[records.iter().position(|one| *one == at).unwrap() + 1];
        log[at..next].fill(0);
    });
    crashed.simulate_power_loss();
    let segment = crashed.segment().display().to_string();
    let refused = output(&crashed.command_line());
    assert_fails(&refused, 1, &["damaged", &segment, &format!("byte {at},")]);
}

#[test]
fn corrupt_wal_is_reported_and_not_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let heap = dir.path().join("heap");
    let (server, address) = Member::server(&heap, "");
    let (_station, _) = Member::start_ready(&format!("station --join {address}"));
    server.stop_with(Signal::TERM);
    let segment = fs::read_dir(heap.join("log"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    // In the middle of what was logged, so that whole records follow.
    flip_bit(&segment, |bytes| {
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        (end / 2..end).find(|at| bytes[*at] != 0).unwrap()
    });
    let failed = output(&server_args(&heap));
    assert_fails(&failed, 1, &["damaged", "nothing was loaded"]);
}
