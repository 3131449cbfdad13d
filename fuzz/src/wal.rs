//! Fuzzes opening a page server's directory with a corrupted or forged WAL or identity file.
//!
//! Opening must either fail with a typed error or recover a prefix of the records that were
//! written. A recovered WAL must accept further records.

use std::convert::Infallible;
use std::sync::OnceLock;
use std::time::Duration;

use plurix_protocol::Time;
use plurix_protocol::leader::{self, Leader};
use plurix_store::simulated::{Machine, SimulatedDisk};
use plurix_store::{AppendError, BootId, Options, Store, StoreError};
use plurix_wire::message::Member;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    ClusterId, CommitId, CommitSequence, Durability, Generation, Incarnation, PAGE_BYTES,
    PageNumber, StationId, Term, WriteSetBuilder,
};

use crate::Seeds;
use crate::input::Input;
use crate::record::{fix_checksum, verified_length};

pub(crate) const PAGES: u64 = 16;
pub(crate) const HEAP_BYTES: u64 = PAGES * PAGE_BYTES as u64;
const IDENTITY: &str = "cluster";
const SEGMENT_BYTES: u64 = 8192;
/// Offset of the first record in a segment.
const RECORDS_OFFSET: usize = 128;
/// Maximum number of edits per input. More would only slow fuzzing down.
const EDITS_MAX: usize = 64;
/// Names under which an edit may add a copy of a file.
const EXTRA_FILE_NAMES: [&str; 5] = [
    "log/0000000000000003.log",
    "log/0000000000000002.log.new",
    "log/1.log",
    "cluster.new",
    "stray",
];

/// The names and contents of the files in a directory.
pub(crate) type Files = Vec<(String, Vec<u8>)>;

/// A directory, and the records that were written to its WAL.
struct Directory {
    files: Files,
    records: Vec<Record>,
}

fn options(durability: Durability, boot: u8) -> Options {
    Options {
        durability,
        segment_bytes: SEGMENT_BYTES,
        commit_bytes_max: 2048,
        ..Options::new(HEAP_BYTES, ClusterId([1; 16]), BootId([boot; 16]))
    }
}

/// Checks the identity file. The first byte selects how the directory is opened and whether the
/// checksum is fixed. The remaining bytes are the file's contents.
pub(crate) fn check_identity(bytes: &[u8]) {
    let Some((mode, identity)) = bytes.split_first() else {
        return;
    };
    let mut identity = identity.to_vec();
    if mode & 1 == 1 {
        fix_header_checksum(&mut identity, usize::MAX);
    }
    let directory = original(mode >> 1 & 1);
    let machine = machine(&directory.files);
    machine.put(IDENTITY, identity);
    let boot = 1 + (mode >> 2 & 1);
    if let Some(records) = open(&machine, options(durability(mode >> 3), boot)) {
        assert!(directory.records.starts_with(&records));
    }
}

/// Corrupts the files of a directory as `bytes` specifies, then opens it.
pub(crate) fn check_log(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let mode = input.byte();
    let directory = original(mode & 1);
    let mut files = directory.files.clone();
    let mut forged = false;
    for _ in 0..EDITS_MAX {
        if input.is_empty() || files.is_empty() {
            break;
        }
        forged |= edit(&mut input, &mut files);
    }
    let machine = machine(&files);
    let boot = 1 + (mode >> 1 & 1);
    let Some(records) = open(&machine, options(durability(mode >> 2), boot)) else {
        return;
    };
    let is_prefix = directory.records.starts_with(&records);
    assert!(
        forged || is_prefix,
        "recovered records that were not written"
    );
    let mut valid = valid_records(&files).into_iter();
    for record in &records {
        let is_valid = valid.any(|stamp| stamp == record.stamp);
        assert!(is_valid, "{record:?} has no valid checksum");
    }
}

fn durability(mode: u8) -> Durability {
    Durability::ALL[usize::from(mode & 1)]
}

/// Modifies one file. Returns whether a checksum was recomputed.
fn edit(input: &mut Input<'_>, files: &mut Files) -> bool {
    let chosen = input.below(files.len());
    let length = files[chosen].1.len();
    let at = input.below(length.max(1));
    match input.below(9) {
        0..=2 => {
            let end = (at + 1 + input.below(8)).min(length);
            files[chosen].1[at.min(length)..end].fill_with(|| input.byte());
        }
        3 => files[chosen].1.truncate(at),
        4 => {
            let longer = (length + 1 + at).min(2 * SEGMENT_BYTES as usize);
            files[chosen].1.resize(longer, 0);
        }
        5 => drop(files.remove(chosen)),
        6 => {
            let (from, start) = (input.below(files.len()), at / 8 * 8);
            let skipped = input.below(SEGMENT_BYTES as usize) / 8 * 8;
            let piece = files[from].1.iter().skip(skipped);
            let piece: Vec<u8> = piece.take(8 << input.below(10)).copied().collect();
            let end = (start + piece.len()).min(length);
            files[chosen].1[start.min(length)..end]
                .copy_from_slice(&piece[..end.max(start) - start]);
        }
        7 => {
            let name = EXTRA_FILE_NAMES[input.below(EXTRA_FILE_NAMES.len())];
            if files.iter().all(|(other, _)| other != name) {
                let copy = files[chosen].1.clone();
                files.push((name.to_owned(), copy));
            }
        }
        _ => {
            let (name, bytes) = &mut files[chosen];
            match index_of(name) {
                None => fix_header_checksum(bytes, usize::MAX),
                Some(_) if at < RECORDS_OFFSET => fix_header_checksum(bytes, 64),
                Some(index) => fix_checksum(bytes, index, at / 8 * 8),
            }
            return true;
        }
    }
    false
}

/// Recomputes the checksum at offset 12, which covers the first `covered` bytes except for itself.
pub(crate) fn fix_header_checksum(bytes: &mut [u8], covered: usize) {
    let covered = covered.min(bytes.len());
    if covered >= 16 {
        let checksum = crc32fast::hash(&[&bytes[..12], &bytes[16..covered]].concat());
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    }
}

fn index_of(name: &str) -> Option<u64> {
    let index = name.strip_prefix("log/")?.strip_suffix(".log")?;
    index.parse().ok()
}

/// Returns the stamps of all records with a valid checksum, at any aligned offset of any segment.
fn valid_records(files: &[(String, Vec<u8>)]) -> Vec<Stamp> {
    let mut segments: Vec<_> = files
        .iter()
        .filter_map(|(name, bytes)| Some((index_of(name)?, bytes)))
        .collect();
    segments.sort();
    let mut stamps = Vec::new();
    for (index, bytes) in segments {
        for at in (RECORDS_OFFSET..bytes.len()).step_by(8) {
            if verified_length(bytes, index, at).is_some() {
                let field = |offset| {
                    u64::from_le_bytes(*bytes[at + offset..].first_chunk().expect("a header"))
                };
                stamps.push(Stamp::new(
                    Generation((field(8) >> 32) as u32),
                    Term(field(16)),
                    plurix_wire::CommitNumber(field(24)),
                ));
            }
        }
    }
    stamps
}

/// Creates a simulated machine with these files.
pub(crate) fn machine(files: &[(String, Vec<u8>)]) -> Machine {
    let machine = Machine::new();
    for (name, bytes) in files {
        machine.put(name, bytes.clone());
    }
    machine
}

/// Returns the files of a simulated machine.
pub(crate) fn files(machine: &Machine) -> Files {
    let names = machine.names().into_iter();
    let files = names.filter_map(|name| Some((name.clone(), machine.bytes(&name)?)));
    files.collect()
}

/// Opens the directory and returns the recovered records. On success, also starts a term, appends
/// records, and checks that all of them can be read back.
fn open(machine: &Machine, options: Options) -> Option<Vec<Record>> {
    let mut store = Store::create_or_open(machine.disk(), options.clone()).ok()?;
    let mut leader = Leader::new(leader::Settings::new(HEAP_BYTES, Durability::Memory));
    let mut records = Vec::new();
    let recovered = store
        .replay(|record| {
            leader.replay(record)?;
            records.push(record.clone());
            Ok::<_, leader::ReplayError>(())
        })
        .ok()?;
    assert_eq!(recovered.records, records.len() as u64);
    let mut written = records.clone();
    let start_record = Record::term_start(store.next_term(), store.last());
    if store.append(&start_record).is_ok() {
        leader.start(Time(0), start_record.stamp.term, recovered.new_generation);
        written.push(start_record);
        if append(&mut store, recovered.new_generation, &mut written).is_err() {
            return Some(records);
        }
    }
    if !store.last().has_successor() {
        return Some(records); // The forged term or generation cannot be incremented.
    }
    drop(store);
    machine.kill();
    let again = read(machine, options).expect("records that were just written can be read");
    assert_eq!(again, written);
    Some(records)
}

/// Appends a record that starts generation `due`, if one is given, and then a commit record if the
/// WAL has space for it.
fn append(
    store: &mut Store<SimulatedDisk>,
    due: Option<Generation>,
    written: &mut Vec<Record>,
) -> Result<(), AppendError> {
    if let Some(generation) = due {
        let (mut stamp, body) = (store.last(), Body::Generation);
        stamp.generation = generation;
        let record = Record { stamp, body };
        store.append(&record)?;
        written.push(record);
    }
    let next = commit(store.last());
    store.maintain(Duration::ZERO);
    if store.commit_capacity() >= next.encoded_bytes() as u64 {
        store.append(&next)?;
        written.push(next);
    }
    Ok(())
}

fn read(machine: &Machine, options: Options) -> Result<Vec<Record>, StoreError> {
    let mut store = Store::create_or_open(machine.disk(), options).expect("it was opened before");
    let mut records = Vec::new();
    store.replay(|record| {
        records.push(record.clone());
        Ok::<_, Infallible>(())
    })?;
    Ok(records)
}

/// Returns the record with which the first member of `term` joins after `last`.
pub(crate) fn joined(last: Stamp, term: u64) -> Record {
    let incarnation = Incarnation::of(Term(term), 1);
    let body = Body::Joined(Member::new(StationId(1), incarnation, false));
    Record { stamp: last, body }
}

/// Returns the commit after `last`, which writes to two pages.
pub(crate) fn commit(last: Stamp) -> Record {
    let mut builder = WriteSetBuilder::new();
    let number = last.number.next();
    let page = (number.0 * 5 % (PAGES - 1)) as u32;
    let length = 1 + (number.0 as usize * 97) % 900;
    builder.push(PageNumber(page), 8, &vec![number.0 as u8; length]);
    builder.push(PageNumber(page + 1), 0, &number.0.to_le_bytes());
    let body = Body::Commit {
        id: CommitId::new(Incarnation::of(Term(1), 1), CommitSequence(number.0)),
        acknowledged: CommitSequence(number.0.saturating_sub(3)),
        writes: builder.finish(),
    };
    let stamp = Stamp { number, ..last };
    Record { stamp, body }
}

/// Returns a directory whose WAL has two segments and two terms. It was shut down cleanly if
/// `which` is 1.
fn original(which: u8) -> &'static Directory {
    static ORIGINALS: [OnceLock<Directory>; 2] = [OnceLock::new(), OnceLock::new()];
    ORIGINALS[usize::from(which)]
        .get_or_init(|| build_directory(which == 1).expect("the disk has no faults"))
}

fn build_directory(clean: bool) -> Result<Directory, AppendError> {
    let machine = Machine::new();
    for term in 1..=2 {
        let mut store = Store::create_or_open(machine.disk(), options(Durability::Memory, 1))
            .expect("a new directory can be opened");
        let replayed = store.replay(|_| Ok::<_, Infallible>(()));
        replayed.expect("the WAL is intact");
        store.append(&Record::term_start(store.next_term(), store.last()))?;
        store.append(&joined(store.last(), term))?;
        for number in 0..12 {
            store.maintain(Duration::ZERO);
            store.append(&commit(store.last()))?;
            if number == 8 {
                store.sync()?;
            }
        }
        let end = |store: &Store<_>, body| Record {
            stamp: store.last(),
            body,
        };
        let left = Body::Left(Incarnation::of(Term(term), 1));
        store.append(&end(&store, left))?;
        if clean && term == 2 {
            store.append(&end(&store, Body::CleanShutdown))?;
        } else {
            drop(store);
        }
        machine.kill();
    }
    let records = read(&machine, options(Durability::Memory, 1)).expect("the WAL is intact");
    let files = files(&machine);
    Ok(Directory { files, records })
}

pub(crate) fn identity_seeds() -> Seeds {
    let files = &original(0).files;
    let identity = files.iter().find(|(name, _)| name == IDENTITY);
    let (_, identity) = identity.expect("every directory has an identity");
    let with = |mode: u8| [&[mode], &identity[..]].concat();
    vec![
        ("whole", with(0)),
        ("sealed", with(1)),
        ("rebooted", with(0b1101)),
    ]
}

pub(crate) fn log_seeds() -> Seeds {
    let edits = [[0; 8], [1, 200, 1, 8, 9, 10, 11, 12]].concat();
    let with = |mode: u8| [&[mode], &edits[..]].concat();
    vec![
        ("untouched", vec![0]),
        ("same-boot", with(0)),
        ("other-boot", with(0b111)),
    ]
}
