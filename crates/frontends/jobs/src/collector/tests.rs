//! Tests of the collector on an in-process cluster, with jobs that have no worker processes.

use plurix::zerocopy::FromZeros;
use plurix::{Cluster, ClusterOptions};

use super::*;
use crate::record::Page;
use crate::submit::create;
use crate::{
    CHUNK_BYTES, Entry, GLOBALS_BASE, JobError, JobExit, Stream, find, finish, list, register,
};

fn cluster() -> Cluster {
    Cluster::start(ClusterOptions::new(1)).unwrap()
}

fn submit(station: &mut Station) -> u64 {
    let mut job = Record::new_zeroed();
    job.workers = 1;
    (job.malloc_bytes, job.shared_bytes) = (CHUNK_BYTES as u64, CHUNK_BYTES as u64);
    let files: [&[u8]; 3] = [&[7; 9000], b"/bin/a\0a\0/\x000\0", &[]];
    create(station, job, files, |_, _| Ok(())).unwrap()
}

fn end(station: &mut Station, number: u64) {
    let ending = JobExit {
        observer: station.incarnation(),
        exit_code: 1,
        failure: Some("failed"),
        output_tail: &[],
    };
    assert!(finish(station, number, &ending).unwrap());
}

/// Allocates a job's memory, checks that it is zeroed, and stores `text` as checkpointed output.
fn start(station: &mut Station, number: u64, text: &[u8]) -> Ptr<[Page]> {
    let job = find(station, number).unwrap();
    let memory = job.ensure_memory(station, 0).unwrap().unwrap();
    let page = |address: usize| memory.get((address - GLOBALS_BASE) / size_of::<Page>());
    let slot_state = page(job.layout.slot(0).start).unwrap();
    let output = page(job.layout.output(0).start).unwrap();
    let entry = [&Entry::header(0, Stream::Stdout, text.len())[..], text].concat();
    let printed = Entry::encoded_bytes(text.len()) as u64;
    let written = station.transaction(|tx| {
        assert!(*tx.get(slot_state)? == [0; 4096] && *tx.get(output)? == [0; 4096]);
        tx.get_mut(slot_state)?[..8].copy_from_slice(&printed.to_le_bytes());
        tx.get_mut(output)?[..entry.len()].copy_from_slice(&entry);
        Ok(())
    });
    written.unwrap();
    memory
}

#[test]
fn memory_is_reused_as_zeros_and_output_outlives_it() {
    let mut cluster = cluster();
    let station = &mut cluster.stations()[0];
    let mut addresses = Vec::new();
    for round in 0..6_u8 {
        let number = submit(station);
        addresses.push(start(station, number, &[round]).offset());
        let mut follower = OutputReader::new(number);
        assert_eq!(follower.read(station).unwrap().len(), 1);
        end(station, number);
        collect(station).unwrap();
        assert_eq!(follower.read(station).unwrap(), []);
        let entries = OutputReader::new(number).read(station).unwrap();
        assert_eq!(entries[0].bytes, [round]);
    }
    assert!((1..6).any(|round| addresses[..round].contains(&addresses[round])));
    station.check_heap().unwrap();
}

#[test]
fn nothing_is_freed_while_its_session_lives_and_everything_afterwards() {
    let mut cluster = cluster();
    let address = cluster.address().clone();
    let station = &mut cluster.stations()[0];
    let number = submit(station);
    let mut worker = Station::join(&address, Options::default()).unwrap();
    assert!(register(&mut worker, number, 0).unwrap());
    start(&mut worker, number, b"x");
    let upload = Block::upload(&mut worker, &[1; 20_000]).unwrap().unwrap();
    end(station, number);
    collect(station).unwrap();
    assert!(find(station, number).unwrap().memory.is_some());
    assert!(station.transaction(|tx| catalog::blocks(tx)).unwrap() == [upload]);
    assert!(!register(station, number, 0).unwrap());
    drop(worker);
    while find(station, number).unwrap().memory.is_some() {
        collect(station).unwrap();
    }
    let blocks = station.transaction(|tx| catalog::blocks(tx));
    assert!(blocks.unwrap().is_empty());
}

#[test]
fn the_oldest_jobs_expire_and_the_heap_stops_growing() {
    let mut cluster = cluster();
    let station = &mut cluster.stations()[0];
    let running = submit(station);
    let mut usage = Vec::new();
    for count in [RETAINED_JOBS, 20] {
        for _ in 0..count {
            let number = submit(station);
            end(station, number);
            collect(station).unwrap();
        }
        usage.push(station.usage().unwrap().allocated_bytes);
    }
    assert_eq!(usage[0], usage[1]);
    assert_eq!(list(station).unwrap().len(), RETAINED_JOBS + 1);
    assert!(find(station, running).is_ok() && find(station, 22).is_ok());
    assert!(matches!(find(station, 21), Err(JobError::Expired(21))));
    assert!(matches!(find(station, 5000), Err(JobError::Unknown(_))));
}

#[test]
fn large_outputs_expire_sooner_but_the_latest_stays() {
    let excess = |sizes: &[u64]| {
        let job = |&bytes: &u64| Retained { number: 0, bytes };
        excess(&sizes.iter().map(job).collect::<Vec<_>>())
    };
    assert_eq!(excess(&[1, RETAINED_BYTES - 1]), 0);
    assert_eq!(excess(&[1, 1, RETAINED_BYTES - 1]), 1);
    assert_eq!(excess(&[1, RETAINED_BYTES + 1]), 1);
}
