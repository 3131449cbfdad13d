//! Injects bit rot while the page server is down. A server is started on a corrupt copy of the
//! disk, and the oracle compares the result with a start on the healthy disk. Harmless flips may
//! stay on the disk. Flips that prevent the start are reverted, as an operator would do by
//! restoring the file.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use plurix_store::simulated::{Machine, SimulatedDisk};
use plurix_store::{Options, Origin, Store};
use plurix_wire::PAGE_BYTES;
use plurix_wire::wal_record::{Body, Record};

use crate::oracle::Result;
use crate::oracle::bit_rot::{self, Heap, Loaded, StartError, StartResult};
use crate::world::World;

/// Maximum number of independent bit flips to test per fault.
const FLIPS_MAX: u64 = 4;

/// A persistent bit flip in a checkpoint file or manifest that is harmless on its own.
pub(crate) struct BitFlip {
    file: String,
    bit: u64,
    /// The contents of the file after the flip. Different contents mean that the file was
    /// rewritten.
    bytes: Vec<u8>,
}

impl World {
    /// Tests random bit flips. Returns whether one of them prevents the page server from starting.
    pub(super) fn inject_bit_rot(&mut self) -> Result<bool> {
        let names = self.server.machine.names();
        if names.is_empty() {
            return Ok(false);
        }
        let mut healthy = start(&clone_disk(&self.server.machine), &self.server.options);
        if let Ok(healthy) = &mut healthy
            && self.server.flipped.is_some()
        {
            // An earlier flip is still on the disk, so no file counts as redundant any more.
            healthy.redundant_files.clear();
        }
        let mut start_fails = false;
        for _ in 0..self.bit_rot_rng.within(1..FLIPS_MAX + 1) {
            let file = self.random_file(&names);
            let Some(bit) = self.random_bit(file) else {
                continue;
            };
            let machine = clone_disk(&self.server.machine);
            machine.flip_bit(file, bit);
            let corrupt = start(&machine, &self.server.options);
            let before = self.server.flipped.as_ref();
            let before = before.map(|flipped| flipped.file.as_str());
            let harmless = bit_rot::check(file, before, &healthy, &corrupt)?;
            let result = match &corrupt {
                Err(error) => error.to_string(),
                Ok(loaded) => format!("{} records", loaded.records.len()),
            };
            self.note(format_args!("bit {bit} of {file} flips: {result}"));
            if harmless {
                if self.should_persist_flip(file, &healthy) {
                    self.server.machine.flip_bit(file, bit);
                }
                if self.server.flipped.is_none() && !file.starts_with("log/") {
                    self.server.flipped = Some(BitFlip {
                        file: file.clone(),
                        bit,
                        bytes: self.server.machine.bytes(file).unwrap_or_default(),
                    });
                    return Ok(start_fails);
                }
            } else if corrupt.is_err() && healthy.is_ok() {
                start_fails = true;
            }
        }
        Ok(start_fails)
    }

    /// Returns whether a harmless flip stays on the disk. At most one flip may use up the
    /// redundancy of checkpoints and manifests. A flip in the log stays only if there is no
    /// checkpoint, because it is otherwise unknown which records a later recovery needs.
    fn should_persist_flip(&self, file: &str, healthy: &StartResult) -> bool {
        match file.starts_with("log/") {
            true => healthy.as_ref().is_ok_and(|it| it.checkpoint.is_none()),
            false => self.server.flipped.is_none(),
        }
    }

    /// Repairs the corrupt checkpoint file, as an operator would. Returns whether a file was
    /// repaired.
    pub(crate) fn restore_file(&mut self) -> bool {
        let is_checkpoint_file = |flipped: &&BitFlip| flipped.file.starts_with("images/");
        let Some(flipped) = self.server.flipped.as_ref().filter(is_checkpoint_file) else {
            return false;
        };
        let Some(bytes) = self.server.machine.bytes(&flipped.file) else {
            // There is nothing to repair: the file was garbage-collected, although a manifest may
            // still refer to it.
            return false;
        };
        let is_corrupt = bytes == flipped.bytes;
        if is_corrupt {
            self.server.machine.flip_bit(&flipped.file, flipped.bit);
        }
        self.server.flipped = None;
        is_corrupt
    }

    /// Picks a random file, with a bias toward the latest checkpoint file, for which a fallback
    /// exists.
    fn random_file<'n>(&mut self, names: &'n [String]) -> &'n String {
        let latest = names.iter().rfind(|name| name.starts_with("images/"));
        match latest.filter(|_| self.bit_rot_rng.chance(40)) {
            Some(latest) => latest,
            None => &names[self.bit_rot_rng.index(names.len())],
        }
    }

    /// Picks a random bit of `file`, usually before its trailing zeros.
    fn random_bit(&mut self, file: &str) -> Option<u64> {
        let bytes = self.server.machine.bytes(file)?;
        let written = bytes.iter().rposition(|byte| *byte != 0);
        let length = match written {
            Some(last) if self.bit_rot_rng.chance(90) => last as u64 + 1,
            _ => bytes.len() as u64,
        };
        (length > 0).then(|| self.bit_rot_rng.below(8 * length))
    }
}

/// Returns a new machine with copies of the files as a process would read them.
fn clone_disk(machine: &Machine) -> Machine {
    let copy = Machine::new();
    for name in machine.names() {
        copy.put(&name, machine.bytes(&name).unwrap_or_default());
    }
    copy
}

/// Runs recovery on `machine` and reads the whole heap. If a page is unreadable, marks its
/// checkpoint file as corrupt and retries without that file.
fn start(machine: &Machine, options: &Options) -> StartResult {
    let mut repaired = Vec::new();
    loop {
        match start_once(machine, options) {
            Err(StartError::Page(unreadable)) => {
                machine.kill();
                let mut store = Store::create_or_open(machine.disk(), options.clone())?;
                let skipped = &store.base().skipped;
                // Save the reasons for skipped files first, because marking a file as corrupt
                // writes a new manifest, which may overwrite a corrupt manifest.
                repaired.extend(skipped.iter().map(|entry| entry.reason.clone()));
                if store.mark_damaged(unreadable.file_id).is_err() {
                    return Err(StartError::Page(unreadable));
                }
                machine.kill();
            }
            Err(error) => return Err(error),
            Ok(mut loaded) => {
                loaded.skip_reasons.extend(repaired);
                return Ok(loaded);
            }
        }
    }
}

fn start_once(machine: &Machine, options: &Options) -> StartResult {
    let mut store = Store::create_or_open(machine.disk(), options.clone())?;
    let base = store.base().clone();
    let redundant = match base.skipped.is_empty() {
        true => redundant_files(machine, &store),
        false => BTreeSet::new(),
    };
    let mut heap = Heap::new();
    let stored = store.stored_pages();
    for page in stored.pages() {
        let bytes = stored.read(page).map_err(StartError::Page)?;
        heap.insert(page, Box::new(*bytes.expect("it was listed")));
    }
    let mut records = Vec::new();
    let recovered = store.replay(|record| {
        apply(&mut heap, record);
        records.push(record.clone());
        Ok::<(), Infallible>(())
    })?;
    heap.retain(|_, bytes| **bytes != [0; PAGE_BYTES]);
    Ok(Loaded {
        checkpoint: base.checkpoint.map(|checkpoint| checkpoint.id),
        skip_reasons: base.skipped.into_iter().map(|entry| entry.reason).collect(),
        redundant_files: redundant,
        heap,
        recovered,
        records,
    })
}

fn apply(heap: &mut Heap, record: &Record) {
    let Body::Commit { writes, .. } = &record.body else {
        return;
    };
    for section in writes.sections() {
        let page = heap.entry(section.page());
        section.apply(page.or_insert_with(|| Box::new([0; PAGE_BYTES])));
    }
}

/// Returns the files that recovery can do without: those that only the latest checkpoint uses, and
/// either of the two manifests.
fn redundant_files(machine: &Machine, store: &Store<SimulatedDisk>) -> BTreeSet<String> {
    let mut users = BTreeMap::<u32, u32>::new();
    for file in store.checkpoints().iter().flat_map(|it| &it.files) {
        *users.entry(file.0).or_default() += 1;
    }
    let latest = store.checkpoints().last();
    let needed = latest.into_iter().flat_map(|latest| &latest.files);
    let exclusive = needed.filter(|file| users.get(&file.0) == Some(&1));
    let names = exclusive.map(|file| format!("images/{:010}.image", file.0));
    let mut redundant: BTreeSet<String> = names.collect();
    let has_first_segment = machine.bytes("log/0000000000000001.log").is_some();
    let has_no_fallback = store.checkpoints().len() < 2 && !has_first_segment;
    // A checkpoint that a rollback created has no fallback, because the older checkpoints are on a
    // different timeline than the log.
    let begins_log = latest.is_some_and(|latest| latest.origin == Origin::Restored);
    if has_no_fallback || begins_log {
        redundant.clear();
    }
    let manifests = ["manifest.0", "manifest.1"];
    if manifests.iter().all(|name| machine.bytes(name).is_some()) {
        redundant.extend(manifests.map(str::to_owned));
    }
    redundant
}
