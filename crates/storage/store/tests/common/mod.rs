//! Test helpers for opening a small store on a simulated machine and building records.

pub(crate) mod test_leader;

use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use plurix_store::simulated::{Granularity, Machine, SimulatedDisk};
use plurix_store::{AppendError, BootId, Disk, Options, Recovered, Store, StoreError};
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    ClusterId, CommitId, CommitSequence, Durability, Generation, Incarnation, PageNumber, WriteSet,
};

/// Asserts that an expression matches a pattern, and prints the value otherwise.
macro_rules! assert_matches {
    ($found:expr, $expected:pat $(,)?) => {
        let found = &$found;
        assert!(matches!(found, $expected), "{found:?}");
    };
}
pub(crate) use assert_matches;

/// File name of the first WAL segment.
pub(crate) const FIRST_SEGMENT: &str = "log/0000000000000001.log";

/// Returns options with 8 KiB segments.
pub(crate) fn options(durability: Durability, boot: u8) -> Options {
    Options {
        durability,
        segment_bytes: 8192,
        commit_bytes_max: 2048,
        ..Options::new(1 << 20, ClusterId([1; 16]), BootId([boot; 16]))
    }
}

/// Builds the commit that follows `last` and writes `length` bytes of value `fill`.
pub(crate) fn commit(last: Stamp, length: usize, fill: u8) -> Record {
    let writes = WriteSet::single(PageNumber(3), 8, &vec![fill; length]);
    commit_of(last, writes)
}

/// Builds the commit that follows `last` with the given `writes`.
pub(crate) fn commit_of(last: Stamp, writes: WriteSet) -> Record {
    let id = CommitId::new(Incarnation(7), CommitSequence(last.number.0));
    let body = Body::commit(id, CommitSequence(0), writes);
    let number = last.number.next();
    control(Stamp { number, ..last }, body)
}

/// Builds a `Left` control record that follows `last`.
pub(crate) fn left_record(last: Stamp) -> Record {
    control(last, Body::Left(Incarnation(9)))
}

/// Builds a record from its stamp and body.
pub(crate) fn control(stamp: Stamp, body: Body) -> Record {
    Record { stamp, body }
}

/// Replays the WAL and collects its records.
pub(crate) fn replay<D: Disk>(
    store: &mut Store<D>,
) -> Result<(Recovered, Vec<Record>), StoreError> {
    let mut records = Vec::new();
    let recovered = store.replay(|record| {
        records.push(record.clone());
        Ok::<_, Infallible>(())
    })?;
    Ok((recovered, records))
}

/// Failure to open a store as leader.
pub(crate) type Error = Box<dyn std::error::Error>;

/// Asserts that `result` is an error whose message contains `text`.
#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T, impl Display>, text: &str) {
    let message = result.err().expect("the operation fails").to_string();
    assert!(message.contains(text), "{message}");
}

/// A store opened as leader, with the results of its replay.
pub(crate) struct OpenStore<D: Disk> {
    pub(crate) store: Store<D>,
    pub(crate) recovered: Recovered,
    pub(crate) records: Vec<Record>,
}

/// Opens and replays a store, then starts a new term and any pending generation.
pub(crate) fn try_open_leader<D: Disk>(disk: D, options: Options) -> Result<OpenStore<D>, Error> {
    let mut store = Store::create_or_open(disk, options)?;
    let (recovered, records) = replay(&mut store)?;
    start_term(&mut store, recovered.new_generation)?;
    Ok(OpenStore {
        store,
        recovered,
        records,
    })
}

/// Starts the next term, and `generation` if given.
pub(crate) fn start_term<D: Disk>(
    store: &mut Store<D>,
    generation: Option<Generation>,
) -> Result<(), AppendError> {
    store.append(&Record::term_start(store.next_term(), store.last()))?;
    if let Some(generation) = generation {
        let last = store.last();
        store.append(&control(Stamp { generation, ..last }, Body::Generation))?;
    }
    Ok(())
}

/// Appends the clean-shutdown record and closes the store.
pub(crate) fn close_clean<D: Disk>(mut store: Store<D>) -> Result<(), AppendError> {
    store.append(&control(store.last(), Body::CleanShutdown))
}

/// Calls [`try_open_leader`] on a simulated machine and panics on failure.
pub(crate) fn open_leader(
    machine: &Machine,
    durability: Durability,
    boot: u8,
) -> OpenStore<SimulatedDisk> {
    try_open_leader(machine.disk(), options(durability, boot)).unwrap()
}

/// Like [`open_leader`], but returns only the store.
pub(crate) fn leader_store(machine: &Machine, mode: Durability, boot: u8) -> Store<SimulatedDisk> {
    open_leader(machine, mode, boot).store
}

/// Opens a store on a simulated machine without replaying it.
pub(crate) fn open_store(machine: &Machine, mode: Durability, boot: u8) -> Store<SimulatedDisk> {
    Store::create_or_open(machine.disk(), options(mode, boot)).unwrap()
}

/// Simulates a power failure that loses all unsynced data.
pub(crate) fn lose_unsynced(machine: &Machine) {
    machine.power_failure(Granularity::Word, |_, _| false);
}

/// Kills the processes of the first boot, and returns the current boot. With a `power` failure,
/// each unsynced piece is lost with probability one half.
pub(crate) fn crash(machine: &Machine, power: Option<Granularity>, seed: u64) -> u8 {
    machine.kill();
    let Some(granularity) = power else { return 1 };
    let mut draws = (0..).map(|draw| mix(seed, draw).is_multiple_of(2));
    machine.power_failure(granularity, |_, _| draws.next() == Some(true));
    2
}

/// Appends `count` commits of `length` bytes, preparing segments as needed, and returns them.
pub(crate) fn fill<D: Disk>(store: &mut Store<D>, count: usize, length: usize) -> Vec<Record> {
    let mut records = Vec::new();
    for _ in 0..count {
        store.maintain(Duration::ZERO);
        store.maintain(Duration::ZERO);
        let record = commit(store.last(), length, store.last().number.0 as u8 + 1);
        assert!(record.encoded_bytes() as u64 <= store.commit_capacity());
        store.append(&record).unwrap();
        records.push(record);
    }
    records
}

/// Returns a new machine with durable copies of all files.
pub(crate) fn clone_machine(machine: &Machine) -> Machine {
    let other = Machine::new();
    for name in machine.names() {
        other.put(&name, machine.bytes(&name).unwrap());
    }
    other
}

/// Hashes two numbers into a pseudo-random value.
pub(crate) fn mix(seed: u64, value: u64) -> u64 {
    let mut x = seed ^ value.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
