//! Bits that flip on the disk while no page server runs: one starts on a damaged copy of the disk,
//! and its oracle compares what it says with a start on the sound one. What it refuses, an operator
//! restores; what it does not mind stays on the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use plurix_store::simulated::{Machine, SimulatedDisk};
use plurix_store::{Options, Origin, Store};
use plurix_wire::PAGE_BYTES;
use plurix_wire::wal_record::{Body, Record};

use crate::oracle::Violation;
use crate::oracle::bit_rot::{self, Heap, Loaded, StartError, StartResult};
use crate::world::World;

/// So many flips are tried, each alone, in a disk that decays.
const FLIPS_MAX: u64 = 4;

/// A bit that has flipped in an image or manifest, and did no harm alone.
pub(crate) struct BitFlip {
    file: String,
    bit: u64,
    /// The whole file with that bit. One of the same name with other bytes was written since.
    bytes: Vec<u8>,
}

impl World {
    /// Flips bits; returns whether the page server refuses to start until they are restored.
    pub(super) fn inject_bit_rot(&mut self) -> Result<bool, Violation> {
        let names = self.server.machine.names();
        if names.is_empty() {
            return Ok(false);
        }
        let mut healthy = start(&clone_disk(&self.server.machine), &self.server.options);
        if let Ok(healthy) = &mut healthy
            && self.server.flipped.is_some()
        {
            // What could be done without is used up.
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
            let damaged = start(&machine, &self.server.options);
            let before = self.server.flipped.as_ref();
            let before = before.map(|flipped| flipped.file.as_str());
            let harmless = bit_rot::check(file, before, &healthy, &damaged)?;
            self.note(format_args!(
                "bit {bit} of {file} flips: {}",
                match &damaged {
                    Err(error) => error.to_string(),
                    Ok(loaded) => format!("{} records", loaded.records.len()),
                }
            ));
            if harmless {
                self.stats.bit_flips_harmless += 1;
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
            } else if damaged.is_err() && healthy.is_ok() {
                self.stats.bit_flips_detected += 1;
                start_fails = true;
            }
        }
        Ok(start_fails)
    }

    /// Whether a flip that does no harm stays. One that uses up what could be done without is the only
    /// one; and of a log that goes back behind a checkpoint, what is needed is not seen from outside.
    fn should_persist_flip(&self, file: &str, healthy: &StartResult) -> bool {
        match file.starts_with("log/") {
            true => healthy
                .as_ref()
                .is_ok_and(|loaded| loaded.checkpoint.is_none()),
            false => self.server.flipped.is_none(),
        }
    }

    /// An operator puts a damaged image back in order, if that is what keeps the page server from
    /// starting; returns whether it was.
    pub(crate) fn restore_file(&mut self) -> bool {
        let is_checkpoint_file = |flipped: &&BitFlip| flipped.file.starts_with("images/");
        let Some(flipped) = self.server.flipped.as_ref().filter(is_checkpoint_file) else {
            return false;
        };
        let Some(bytes) = self.server.machine.bytes(&flipped.file) else {
            // It was collected; a manifest may still name it.
            return false;
        };
        let is_damaged = bytes == flipped.bytes;
        if is_damaged {
            self.server.machine.flip_bit(&flipped.file, flipped.bit);
        }
        self.server.flipped = None;
        is_damaged
    }

    /// A file, often the newest image: of all files it is the one that there is a substitute for.
    fn random_file<'n>(&mut self, names: &'n [String]) -> &'n String {
        let newest = names.iter().rfind(|name| name.starts_with("images/"));
        match newest.filter(|_| self.bit_rot_rng.chance(40)) {
            Some(newest) => newest,
            None => &names[self.bit_rot_rng.below(names.len() as u64) as usize],
        }
    }

    /// A bit of a file, mostly one of the bytes that somebody wrote.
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

/// The same files on another machine, as a process finds them.
fn clone_disk(machine: &Machine) -> Machine {
    let copy = Machine::new();
    for name in machine.names() {
        copy.put(&name, machine.bytes(&name).unwrap_or_default());
    }
    copy
}

/// Starts a page server on the machine as far as the end of its replay, and reads all of the heap. An
/// image of which a page cannot be read is condemned, and the next process starts without it.
fn start(machine: &Machine, options: &Options) -> StartResult {
    let mut repaired = Vec::new();
    loop {
        match start_once(machine, options) {
            Err(StartError::Page(unreadable)) => {
                machine.kill();
                let mut store = Store::create_or_open(machine.disk(), options.clone())?;
                let skipped = &store.base().skipped;
                // Whoever condemns an image writes a manifest, in the place of a damaged one.
                repaired.extend(skipped.iter().map(|entry| entry.reason.clone()));
                if store.mark_damaged(unreadable.file_id).is_err() {
                    return Err(StartError::Page(unreadable));
                }
                machine.kill();
            }
            started => {
                return started.map(|mut loaded| {
                    loaded.skip_reasons.extend(repaired);
                    loaded
                });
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

/// The files without which the heap can be restored all the same: those of the newest checkpoint
/// alone, and one of two manifests.
fn redundant_files(machine: &Machine, store: &Store<SimulatedDisk>) -> BTreeSet<String> {
    let mut users = BTreeMap::<u32, u32>::new();
    for checkpoint in store.checkpoints() {
        checkpoint
            .files
            .iter()
            .for_each(|file| *users.entry(file.0).or_default() += 1);
    }
    let newest = store.checkpoints().last();
    let needed = newest.into_iter().flat_map(|newest| &newest.files);
    let exclusive = needed.filter(|file| users.get(&file.0) == Some(&1));
    let mut redundant: BTreeSet<String> = exclusive
        .map(|file| format!("images/{:010}.image", file.0))
        .collect();
    let has_first_segment = machine.bytes("log/0000000000000001.log").is_some();
    let has_no_fallback = store.checkpoints().len() < 2 && !has_first_segment;
    // What is older leads elsewhere than the log behind it.
    let begins_log = newest.is_some_and(|newest| newest.origin == Origin::Restored);
    if has_no_fallback || begins_log {
        redundant.clear();
    }
    let manifests = ["manifest.0", "manifest.1"];
    if manifests.iter().all(|name| machine.bytes(name).is_some()) {
        redundant.extend(manifests.map(str::to_owned));
    }
    redundant
}
