//! Tests a page server's recovery of its WAL after a crash, a power failure or corruption.
use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{
    Member, Scratch, TestPath, fails, files_in, flip_bit, increment, join, modify_file,
    server_args, socket_address, stations, wait_until,
};

/// Offset of the first record in a segment; see `docs/file-format.md`.
const FIRST_RECORD_OFFSET: usize = 128;
const RECORD_HEADER_BYTES: usize = 40;
/// Recovery does not read the records that a checkpoint covers.
const NO_CHECKPOINT: &str = "--checkpoint-interval 1h";

/// Number of commits that the page server has acknowledged.
const ACKED: u64 = 20;

/// The heap of a killed page server.
struct CrashedHeap {
    heap: Scratch,
    durability: &'static str,
}

impl CrashedHeap {
    fn new(durability: &'static str) -> Self {
        let (heap, options) = (Scratch::heap(), format!("--durability {durability}"));
        let (server, address) = Member::server(&heap, &format!("{options} {NO_CHECKPOINT}"));
        let mut station = join(&address);
        while increment(&mut station) < ACKED {}
        // Kill the server while the station is connected, so that the WAL ends with a commit
        // record.
        server.stop_with(Signal::KILL);
        Self { heap, durability }
    }

    fn segment(&self) -> TestPath {
        self.heap.join("log/0000000000000001.log")
    }

    /// Edits the WAL segment. The callback also receives the result of [`record_offsets`].
    fn change(&self, change: impl FnOnce(&mut Vec<u8>, &[usize])) {
        modify_file(&self.segment(), |log| {
            let records = record_offsets(log);
            change(log, &records);
        });
    }

    /// Appends a torn record, which has only a header. Returns its offset.
    fn append_torn_record(&self) -> usize {
        let mut end = 0;
        self.change(|log, records| {
            let last = records[records.len() - 2];
            end = records[records.len() - 1];
            log.copy_within(last..last + RECORD_HEADER_BYTES, end);
        });
        end
    }

    fn command_line(&self) -> String {
        let (line, durability) = (server_args(&self.heap), self.durability);
        format!("{line} --durability {durability}")
    }

    /// Asserts that the page server refuses to start because of damage at offset `at` of the WAL.
    #[track_caller]
    fn assert_damaged_at(&self, at: usize) {
        let (segment, byte) = (self.segment().to_string(), format!("byte {at}:"));
        fails(&self.command_line(), 1, &["damaged", &segment, &byte]);
    }

    /// Restarts the page server, and returns its ready message and the counter's value.
    fn restart(&self) -> (Value, u64) {
        let (_server, ready) = Member::start_ready(&self.command_line());
        let address = ready["addresses"][0].as_str().unwrap();
        (ready.clone(), read_counter(address))
    }
}

/// Reads the counter from the page server at `address`.
fn read_counter(address: &str) -> u64 {
    let read = |tx: &mut plurix::Transaction<'_>| Ok(*tx.get(tx.root::<u64>("counter")?)?);
    join(address).transaction(read).unwrap()
}

/// Returns the offset of each record in a segment, followed by the end of the last record.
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

#[track_caller]
fn assert_truncated(ready: &Value, segment: &Path, at: usize) {
    let torn = ready["torn"].as_str().unwrap_or_default();
    let parts = [segment.display().to_string(), format!("byte {at}:")];
    assert!(parts.iter().all(|part| torn.contains(part)), "{ready}");
}

#[test]
fn torn_record_after_power_loss_is_truncated() {
    let crashed = CrashedHeap::new("durable");
    let end = crashed.append_torn_record();
    simulate_reboot(&crashed.heap);
    let (ready, value) = crashed.restart();
    assert_truncated(&ready, &crashed.segment(), end);
    assert_eq!(ready["rolled_back"], false);
    assert_eq!(value, ACKED);
    // A second restart finds no torn record, because the first one truncated the WAL on disk.
    let (ready, value) = crashed.restart();
    assert_eq!((&ready["torn"], value), (&Value::Null, ACKED));
}

#[test]
fn torn_record_without_power_loss_is_corruption() {
    let crashed = CrashedHeap::new("durable");
    crashed.assert_damaged_at(crashed.append_torn_record());
}

#[test]
fn losing_unsynced_commits_rolls_back_all_stations() {
    let crashed = CrashedHeap::new("memory");
    let heap = &crashed.heap;
    let address = socket_address(heap);
    // Keep a station running across the simulated power failure, as if it were on another host.
    let (server, _) = Member::server(heap, NO_CHECKPOINT);
    let (station, ready) = Member::start_ready(&format!("station --join {address}"));
    let old = ready["incarnation"].as_u64().unwrap();
    server.stop_with(Signal::KILL);
    let mut at = 0;
    crashed.change(|log, records| {
        // Drop the last five commits, except for the first 16 bytes of the earliest.
        at = commit_offset(log, records, 5);
        log[at + 16..].fill(0);
    });
    simulate_reboot(&crashed.heap);
    let (_server, ready) = Member::start_ready(&crashed.command_line());
    assert_truncated(&ready, &crashed.segment(), at);
    assert_eq!(ready["rolled_back"], true);
    assert_eq!(ready["generation"], 1);
    assert_eq!(read_counter(&address), ACKED - 5);
    wait_until("the station to rejoin", || {
        stations(&address).iter().any(|station| station.1 > old)
    });
    station.terminate();
}

/// Returns the offset of the `from_end`-th commit record from the end, counting from 1.
fn commit_offset(log: &[u8], records: &[usize], from_end: usize) -> usize {
    let is_commit = |at: &&usize| log[**at + 8] == 1;
    let (_, starts) = records.split_last().unwrap();
    let mut commits = starts.iter().rev().filter(is_commit);
    *commits.nth(from_end - 1).unwrap()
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
    simulate_reboot(&crashed.heap);
    crashed.assert_damaged_at(at);
}

#[test]
fn corrupt_wal_is_reported_and_not_loaded() {
    let heap = Scratch::heap();
    let (server, address) = Member::server(&heap, NO_CHECKPOINT);
    let _station = Member::station(&address);
    server.stop_with(Signal::TERM);
    let segment = files_in(&heap.join("log")).remove(0);
    // Corrupt the middle of the WAL, so that valid records follow.
    flip_bit(&segment, |bytes| {
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        (end / 2..end).find(|at| bytes[*at] != 0).unwrap()
    });
    fails(&server_args(&heap), 1, &["damaged", "nothing was loaded"]);
}

/// Changes the boot ID recorded for the last term, so that the next start assumes a power failure.
pub(crate) fn simulate_reboot(heap: &Path) {
    let file = heap.join("cluster");
    let mut identity = fs::read(&file).unwrap();
    // The boot ID precedes a one-byte generation and durability mode.
    *identity.iter_mut().nth_back(2).unwrap() ^= 0xff;
    let covered = [&identity[..12], &identity[16..]].concat();
    identity[12..16].copy_from_slice(&crc32fast::hash(&covered).to_le_bytes());
    fs::write(file, identity).unwrap();
}
