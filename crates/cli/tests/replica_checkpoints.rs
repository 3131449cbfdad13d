//! Tests that replicated page servers report their checkpoints, and that evicted pages are read
//! back from them.

use plurix::{Ptr, Station, Transaction};

use crate::common::{Scratch, join, status_json, wait_for};
use crate::replication::Servers;

/// Number of values in the heap. They take 8 MiB, of which a page server caches 1 MiB.
const COUNT: usize = 1 << 20;
const CHUNK: usize = 1 << 16;

fn chunk(numbers: Ptr<[u64]>, at: usize) -> Ptr<[u64]> {
    numbers.range(at..at + CHUNK).expect("chunk is in bounds")
}

fn write(station: &mut Station) -> Ptr<[u64]> {
    let alloc = |tx: &mut Transaction<'_>| tx.alloc_slice::<u64>(COUNT);
    let numbers = station.transaction(alloc).unwrap();
    for at in (0..COUNT).step_by(CHUNK) {
        let values: Vec<u64> = (at as u64..).take(CHUNK).collect();
        let write = |tx: &mut Transaction<'_>| tx.set_slice(chunk(numbers, at), &values);
        station.transaction(write).unwrap();
    }
    numbers
}

#[test]
fn replicas_report_checkpoints_and_serve_evicted_pages() {
    let dir = Scratch::new();
    let options = "--checkpoint log --checkpoint-interval 50ms --cache-bytes 1MiB";
    let servers = Servers::start(&dir, options);
    let address = servers.addresses();
    let numbers = write(&mut join(&address));

    let summary = wait_for("current checkpoints on all servers", || {
        let summary = status_json(&address);
        let all = summary["servers"].as_array()?;
        let has_checkpoint = |it: &serde_json::Value| it["checkpoint"]["strategy"] == "log";
        let has_latest = |it: &serde_json::Value| it["checkpoint"]["commit"] == summary["commit"];
        let is_current = all.iter().any(has_latest);
        (all.len() == 3 && all.iter().all(has_checkpoint) && is_current).then_some(summary)
    });
    assert!(summary["commit"].as_u64() > Some(16), "{summary}");

    let mut reader = join(&address);
    for at in (0..COUNT).step_by(CHUNK) {
        let read = |tx: &mut Transaction<'_>| {
            let values = tx.get(chunk(numbers, at))?.iter().copied();
            Ok(values.eq((at as u64..).take(CHUNK)))
        };
        assert!(reader.transaction(read).unwrap(), "chunk at {at}");
    }
}
