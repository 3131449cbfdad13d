//! Tests of the collector on an in-process cluster, with jobs that have no worker processes.

use plurix::zerocopy::FromZeros;
use plurix::{Cluster, ClusterOptions};

use super::*;
use crate::submit::{JobFiles, create};
use crate::{Entry, JobError, JobExit, OutputReader, Stream, find, finish, list, register_process};

fn cluster() -> Cluster {
    Cluster::start(ClusterOptions::new(1)).unwrap()
}

fn submit(station: &mut Station) -> u64 {
    let mut job = Record::new_zeroed();
    job.workers = 1;
    let files = JobFiles {
        executable: &[7; 9000],
        invocation: b"/bin/a\0a\0/\x000\0",
        input: &[],
    };
    create(station, job, files, |_, _| Ok(())).unwrap()
}

fn end(station: &mut Station, number: u64) {
    let mut output_tail = Vec::new();
    Entry::encode(Stream::Stderr, b"last words", &mut output_tail);
    let ending = JobExit {
        observer: station.incarnation(),
        exit_code: 1,
        failure: Some("failed"),
        output_tail: &output_tail,
    };
    assert!(finish(station, number, &ending).unwrap());
}

fn is_collected(station: &mut Station, number: u64) -> bool {
    let active = station.transaction(|tx| catalog::active(tx));
    !active.unwrap().contains(&number)
}

#[test]
fn output_outlives_its_job_and_is_read_once() {
    let mut cluster = cluster();
    let station = &mut cluster.stations()[0];
    let number = submit(station);
    let mut follower = OutputReader::new(number);
    assert_eq!(follower.read(station).unwrap(), []);
    end(station, number);
    collect(station).unwrap();
    assert!(is_collected(station, number));
    let last = follower.read(station).unwrap().remove(0);
    assert_eq!(last.bytes, b"last words");
    let mut resumed = OutputReader::at(number, last.sequence + 1);
    assert_eq!(resumed.read(station).unwrap(), []);
    assert!(follower.is_finished() && resumed.is_finished());
    station.check_heap().unwrap();
}

#[test]
fn nothing_is_freed_while_its_session_lives_and_everything_afterwards() {
    let mut cluster = cluster();
    let address = cluster.address().clone();
    let station = &mut cluster.stations()[0];
    let number = submit(station);
    let mut worker = Station::join(&address, Options::default()).unwrap();
    let previous = register_process(&mut worker, number, 0, 1).unwrap();
    assert!(previous.is_some());
    let upload = Block::upload(&mut worker, &[1; 20_000]).unwrap().unwrap();
    end(station, number);
    collect(station).unwrap();
    assert!(!is_collected(station, number));
    assert!(station.transaction(|tx| catalog::blocks(tx)).unwrap() == [upload]);
    assert_eq!(register_process(station, number, 0, 1).unwrap(), None);
    drop(worker);
    while !is_collected(station, number) {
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

#[test]
fn no_worker_overtakes_a_live_predecessor_or_waits_for_it_forever() {
    let mut cluster = cluster();
    let number = submit(&mut cluster.stations()[0]);
    let start = |timeout| {
        let mut worker = Station::join(cluster.address(), Options::default()).unwrap();
        let previous = register_process(&mut worker, number, 0, 1).unwrap();
        crate::await_predecessor(&mut worker, previous.unwrap(), timeout).map(|()| worker)
    };
    let first = start(Duration::ZERO).unwrap();
    for _ in 0..2 {
        let result = start(Duration::from_millis(20));
        assert!(matches!(result, Err(JobError::PredecessorAlive(_))));
    }
    drop(first);
    start(Duration::from_secs(60)).unwrap();
}
