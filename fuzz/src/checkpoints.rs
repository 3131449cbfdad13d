//! Fuzzes recovery from corrupted or forged checkpoint files and manifests, with an intact WAL.
//!
//! Recovery must either produce the heap that the WAL describes or fail with a typed error. A
//! recovered heap must accept further commits and checkpoints.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use plurix_protocol::Time;
use plurix_protocol::leader::{self, Leader};
use plurix_server::{ServerError, recovery};
use plurix_store::simulated::{Machine, SimulatedDisk};
use plurix_store::{BootId, CheckpointRequest, CollectedPage, Options, Store, StoreError};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{
    CheckpointStrategy, ClusterId, Compression, Durability, PAGE_BYTES, PageBytes, PageNumber,
};

use crate::Seeds;
use crate::input::Input;
use crate::wal::{Files, HEAP_BYTES, PAGES, commit, files, fix_header_checksum, joined, machine};

const HEADER_BYTES: usize = 4096;
const FOOTER_BYTES: usize = 128;
/// Where the footer has the offset, length and checksum of the index, and of the leader's state.
const INDEX_SECTION: usize = 16;
const STATE_SECTION: usize = 36;
/// Maximum number of edits per input. More would only slow fuzzing down.
const EDITS_MAX: usize = 32;
/// A checkpoint that has not finished after this many polls is considered stuck.
const POLLS_MAX: usize = 100;

type Heap = BTreeMap<u32, PageBytes>;

fn options(compression: Compression) -> Options {
    Options {
        segment_bytes: 8192,
        commit_bytes_max: 2048,
        compression,
        durability: Durability::Memory,
        ..Options::new(HEAP_BYTES, ClusterId([1; 16]), BootId([1; 16]))
    }
}

/// Corrupts the checkpoint files and manifests as `bytes` specifies, then recovers from them.
pub(crate) fn check(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let strategy =
        [CheckpointStrategy::NonBlocking, CheckpointStrategy::Log][usize::from(input.byte() & 1)];
    let original = original();
    let mut files = original.files.clone();
    let mut is_forged = false;
    for _ in 0..EDITS_MAX {
        if input.is_empty() {
            break;
        }
        is_forged |= edit(&mut input, &mut files);
    }
    let machine = machine(&files);
    // An unreadable page marks its file as corrupt, and the next recovery avoids that file.
    for _ in 0..8 {
        match recover(&machine, strategy, (!is_forged).then_some(&original.heap)) {
            Outcome::Unreadable => machine.kill(),
            Outcome::Rejected => return,
            Outcome::Checkpointed(heap) => {
                machine.kill();
                let again = recover(&machine, strategy, (!is_forged).then_some(&heap));
                let is_intact = matches!(again, Outcome::Checkpointed(_));
                assert!(is_forged || is_intact, "the new checkpoint is unusable");
                return;
            }
        }
    }
    assert!(is_forged, "recovery keeps using a corrupt file");
}

/// The outcome of one recovery attempt.
enum Outcome {
    Rejected,
    /// A page was unreadable, and its checkpoint file is now marked as corrupt.
    Unreadable,
    /// Recovery succeeded, and a checkpoint of this heap was taken.
    Checkpointed(Heap),
}

/// Recovers as a page server does, reads every page, commits, and takes a checkpoint. The recovered
/// heap must equal `expected`, if given.
fn recover(machine: &Machine, strategy: CheckpointStrategy, expected: Option<&Heap>) -> Outcome {
    let Ok(mut store) = Store::create_or_open(machine.disk(), options(Compression::Lz4)) else {
        return Outcome::Rejected;
    };
    let Ok((mut leader, stored)) = recovery::start_leader(&mut store, settings()) else {
        return Outcome::Rejected;
    };
    let recovered = match recovery::replay(&mut store, &stored, &mut leader, None, |_| {}) {
        Ok(recovered) => recovered,
        Err(ServerError::Unreadable(_)) => return Outcome::Unreadable,
        Err(_) => return Outcome::Rejected,
    };
    let mut heap = Heap::new();
    for page in 0..PAGES as u32 {
        let mut is_readable = true;
        let bytes = leader.page_with(PageNumber(page), |page| {
            let loaded = recovery::load(&mut store, &stored, page);
            is_readable = loaded.is_ok();
            loaded.unwrap_or_else(|_| Arc::new([0; PAGE_BYTES]))
        });
        if !is_readable {
            return Outcome::Unreadable;
        }
        heap.extend(bytes.map(|bytes| (page, *bytes)));
    }
    if let Some(expected) = expected {
        heap.retain(|_, bytes| *bytes != [0; PAGE_BYTES]);
        assert!(heap == *expected, "the heap does not match the WAL");
    }
    let last = store.last();
    leader.start(Time(0), store.next_term(), recovered.new_generation);
    let term_start = Record::term_start(leader.term(), last);
    if store.append(&term_start).is_err() {
        return Outcome::Rejected;
    }
    commit_and_checkpoint(store, &mut leader, strategy, heap)
}

/// Appends one more commit and takes a full checkpoint.
fn commit_and_checkpoint(
    mut store: Store<SimulatedDisk>,
    leader: &mut Leader,
    strategy: CheckpointStrategy,
    mut heap: Heap,
) -> Outcome {
    let last = store.last();
    let latest_id = store.checkpoints().last().map_or(0, |latest| latest.id.0);
    if !last.has_successor() || latest_id > 1000 {
        return Outcome::Rejected; // Forged counters are close to overflowing.
    }
    store.maintain(Duration::ZERO);
    store.maintain(Duration::ZERO);
    let record = commit(last);
    if store.commit_capacity() < record.encoded_bytes() as u64 || store.append(&record).is_err() {
        return Outcome::Rejected;
    }
    apply(&mut heap, &record);
    let pages = collect(&heap, heap.keys());
    match checkpoint(&mut store, strategy, pages, leader.encode_state()) {
        Ok(()) => Outcome::Checkpointed(heap),
        // Compaction and log-based checkpoints read old pages, which may be corrupt.
        Err(_) => Outcome::Rejected,
    }
}

fn collect<'a>(heap: &Heap, pages: impl Iterator<Item = &'a u32>) -> Vec<CollectedPage> {
    let copy = |page: &u32| (PageNumber(*page), Arc::new(heap[page]));
    pages.map(copy).collect()
}

fn settings() -> leader::Settings {
    leader::Settings::new(HEAP_BYTES, Durability::Memory)
}

fn checkpoint(
    store: &mut Store<SimulatedDisk>,
    strategy: CheckpointStrategy,
    pages: Vec<CollectedPage>,
    state: Vec<u8>,
) -> Result<(), StoreError> {
    let stamp = store.last();
    store.begin_checkpoint(CheckpointRequest {
        stamp,
        state,
        strategy,
        snooped_percent: None,
    });
    if strategy != CheckpointStrategy::Log {
        store.add_to_checkpoint(pages);
    }
    store.finish_checkpoint().expect("the log has not failed");
    for _ in 0..POLLS_MAX {
        store.drain();
        if let Some(synced) = store.poll_sync() {
            synced.expect("the disk has no faults");
        }
        if let Some(outcome) = store.poll_checkpoint(true) {
            return outcome.map(drop);
        }
    }
    panic!("the checkpoint did not finish");
}

/// Modifies one checkpoint file or manifest. Returns whether checksums were recomputed.
fn edit(input: &mut Input<'_>, files: &mut Files) -> bool {
    let is_target = |name: &str| name.starts_with("images/") || name.starts_with("manifest.");
    let candidates = (0..files.len()).filter(|at| is_target(&files[*at].0));
    let candidates: Vec<usize> = candidates.collect();
    let Some(chosen) = input.pick(&candidates) else {
        return false;
    };
    let (name, bytes) = &mut files[chosen];
    match input.below(8) {
        0..=3 => corrupt_bytes(input, name, bytes),
        4 => {
            let at = input.below(bytes.len() + 1);
            bytes.truncate(at);
        }
        5 => bytes.resize(bytes.len() + input.below(2 * HEADER_BYTES), 0),
        6 => drop(files.remove(chosen)),
        _ => {
            fix_checksums(files);
            return true;
        }
    }
    false
}

/// Overwrites a few bytes, mostly in the header, footer or index.
fn corrupt_bytes(input: &mut Input<'_>, name: &str, bytes: &mut [u8]) {
    let length = bytes.len();
    let (from, to) = match input.below(4) {
        _ if name.starts_with("manifest.") => (0, length),
        0 => (0, 64),
        1 => (length.saturating_sub(FOOTER_BYTES), length),
        2 => {
            let at = footer_field(bytes, INDEX_SECTION).unwrap_or(0);
            (at, at.saturating_add(200))
        }
        _ => (0, length),
    };
    let (from, to) = (from.min(length), to.min(length));
    let at = from + input.below((to - from).max(1));
    let end = (at + 1 + input.below(8)).min(length);
    bytes[at.min(end)..end].fill_with(|| input.byte());
}

/// Reads the `u64` at offset `at` in the footer of a checkpoint file.
fn footer_field(file: &[u8], at: usize) -> Option<usize> {
    let footer = file.len().checked_sub(FOOTER_BYTES)?;
    let bytes = file[footer + at..].first_chunk()?;
    usize::try_from(u64::from_le_bytes(*bytes)).ok()
}

/// Recomputes all checksums, and updates the manifests' entries for the checkpoint files.
fn fix_checksums(files: &mut Files) {
    let mut replacements = Vec::new();
    for (name, bytes) in files.iter_mut() {
        if !name.starts_with("images/") || bytes.len() < HEADER_BYTES + FOOTER_BYTES {
            continue;
        }
        fix_header_checksum(bytes, HEADER_BYTES);
        let footer_at = bytes.len() - FOOTER_BYTES;
        for section in [INDEX_SECTION, STATE_SECTION] {
            let crc = section_checksum(bytes, section).unwrap_or(0);
            bytes[footer_at + section + 16..][..4].copy_from_slice(&crc.to_le_bytes());
        }
        fix_header_checksum(&mut bytes[footer_at..], FOOTER_BYTES);
        let intact = original().files.iter().find(|(other, _)| other == name);
        replacements.extend(intact.map(|(_, old)| (manifest_entry(old), manifest_entry(bytes))));
    }
    for (_, bytes) in files.iter_mut().filter(|it| it.0.starts_with("manifest.")) {
        for (old, new) in &replacements {
            if let Some(at) = bytes.windows(old.len()).position(|it| it == old) {
                bytes[at..][..new.len()].copy_from_slice(new);
            }
        }
        fix_header_checksum(bytes, usize::MAX);
    }
}

/// Returns the footer checksum and the length of a checkpoint file, as a manifest encodes them.
fn manifest_entry(file: &[u8]) -> Vec<u8> {
    let checksum = &file[file.len() - FOOTER_BYTES..][12..16];
    [checksum, &(file.len() as u64).to_le_bytes()].concat()
}

/// Returns the checksum of a section of a checkpoint file, or `None` if it is out of bounds.
fn section_checksum(file: &[u8], section: usize) -> Option<u32> {
    let (at, length) = (
        footer_field(file, section)?,
        footer_field(file, section + 8)?,
    );
    file.get(at..at.checked_add(length)?).map(crc32fast::hash)
}

fn apply(heap: &mut Heap, record: &Record) {
    let Body::Commit { writes, .. } = &record.body else {
        return;
    };
    for section in writes.sections() {
        let page = heap.entry(section.page().0).or_insert([0; PAGE_BYTES]);
        section.apply(page);
    }
}

/// A directory with checkpoints, and the heap that it contains.
struct Directory {
    files: Files,
    heap: Heap,
}

fn original() -> &'static Directory {
    static ORIGINAL: OnceLock<Directory> = OnceLock::new();
    ORIGINAL.get_or_init(build_directory)
}

/// Builds a directory with checkpoints that differ in pages and compression, and WAL records after
/// the last one. The WAL reaches back to the second-to-last checkpoint.
fn build_directory() -> Directory {
    let machine = Machine::new();
    let mut heap = Heap::new();
    let compressions = [Compression::None, Compression::Lz4, Compression::Zstd];
    for (term, compression) in (1..).zip(compressions) {
        let store = Store::create_or_open(machine.disk(), options(compression));
        let mut store = store.expect("the directory can be opened");
        let started = recovery::start_leader(&mut store, settings());
        let (mut leader, stored) = started.expect("the leader state is valid");
        let replayed = recovery::replay(&mut store, &stored, &mut leader, None, |_| {});
        replayed.expect("the WAL is intact");
        let term_record = Record::term_start(store.next_term(), store.last());
        store.append(&term_record).expect("the disk has no faults");
        leader.start(Time(0), term_record.stamp.term, None);
        if term == 1 {
            let joined = joined(store.last(), term);
            append(&mut store, &mut leader, &mut heap, &joined);
        }
        for _ in 0..2 {
            let mut changed = BTreeMap::new();
            for _ in 0..7 {
                let record = commit(store.last());
                append(&mut store, &mut leader, &mut changed, &record);
                apply(&mut heap, &record);
            }
            let (pages, state) = (collect(&heap, changed.keys()), leader.encode_state());
            let taken = checkpoint(&mut store, CheckpointStrategy::NonBlocking, pages, state);
            taken.expect("the disk has no faults");
        }
        for _ in 0..3 {
            let record = commit(store.last());
            append(&mut store, &mut leader, &mut heap, &record);
        }
        drop(store);
        machine.kill();
    }
    Directory {
        files: files(&machine),
        heap,
    }
}

fn append(store: &mut Store<SimulatedDisk>, leader: &mut Leader, heap: &mut Heap, record: &Record) {
    store.maintain(Duration::ZERO);
    store.maintain(Duration::ZERO);
    store.append(record).expect("the WAL has free space");
    leader.replay(record).expect("the record is in sequence");
    apply(heap, record);
}

pub(crate) fn seeds() -> Seeds {
    vec![
        ("untouched", vec![0]),
        ("folded", vec![1]),
        ("poked", [[0; 8], [3, 1, 200, 1, 8, 9, 10, 11]].concat()),
        ("sealed", [[0, 2, 0, 1, 30, 3, 2, 1], [7; 8]].concat()),
        ("shortened", [[1, 1, 4, 90, 2, 4, 7, 5], [7; 8]].concat()),
        ("removed", vec![0, 3, 6, 3, 6]),
    ]
}
