//! Records which pages a node's threads read and write between the program's barriers.
//!
//! A *node* runs some of the program's threads in its *shadow process*. Its *cache* keeps their
//! pages coherent with the other nodes. A *phase* is the interval between two barriers.
//!
//! The cache only sees misses. The recorder therefore keeps the cached pages out of the shadow
//! process, and moves each one in when a thread accesses it. At every barrier, it takes them out
//! again.
//!
//! All nodes run on one machine, and write to the directory that [`RECORDING_VARIABLE`] names. Each
//! has a file of [`Record`]s. They count the barriers with the length of one more file.
//!
//! **Invariant**: no page is mapped with more access than the cache permits.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use plurix_coherence::{Access, Fault, Micros, NodeId};
use zerocopy::IntoBytes as _;

use super::shadow::{Page, Shadow};
use crate::PAGE_BYTES;
use crate::distributed::openmp;
use crate::error::{Context as _, Result};

/// The environment variable that enables recording, and names an empty directory for the result.
pub const RECORDING_VARIABLE: &str = "PLURIX_RECORD";
const GAP_FILE: &str = "gap";
const ACTION: &str = "record the program's memory accesses";

/// An event of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// The following events belong to this phase. Phase numbers ascend, but may have gaps.
    Phase(u64),
    /// The first load from the page at this address in the phase, unless a store came first.
    Read(u64),
    /// The first store to the page at this address in the phase.
    Write(u64),
    /// The threads have used this many microseconds of CPU time, including that for their faults.
    Compute(Micros),
}

impl Record {
    /// Returns the page accesses and other events that `node` has recorded in `directory`, in
    /// order. The node's file has one 64-bit word per event. A node without a file has no events.
    ///
    /// # Errors
    /// If the file exists, but cannot be read.
    pub fn read_all(directory: &Path, node: usize) -> io::Result<Vec<Self>> {
        let bytes = match std::fs::read(directory.join(node.to_string())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result?,
        };
        let (words, _) = bytes.as_chunks();
        Ok(words
            .iter()
            .map(|word| Self::decode(u64::from_ne_bytes(*word)))
            .collect())
    }

    /// Returns whether the threads have run on one node for a while, which `directory` then lacks.
    pub fn has_gap(directory: &Path) -> bool {
        directory.join(GAP_FILE).exists()
    }

    /// Notes for [`has_gap`](Self::has_gap) that the recording, if any, is interrupted.
    pub(crate) fn mark_gap() -> Result<()> {
        let Some(directory) = std::env::var_os(RECORDING_VARIABLE) else {
            return Ok(());
        };
        std::fs::write(Path::new(&directory).join(GAP_FILE), "").context(ACTION)
    }

    /// Reverses [`encode`](Self::encode).
    fn decode(word: u64) -> Self {
        let value = word >> 2;
        match word & 0b11 {
            0 => Self::Phase(value),
            1 => Self::Read(value),
            2 => Self::Write(value),
            _ => Self::Compute(value),
        }
    }

    /// Returns a word whose two lowest bits are the variant, and whose other bits are the value.
    fn encode(self) -> u64 {
        match self {
            Self::Phase(value) => value << 2,
            Self::Read(value) => value << 2 | 1,
            Self::Write(value) => value << 2 | 2,
            Self::Compute(value) => value << 2 | 3,
        }
    }
}

#[derive(Debug)]
pub(super) struct AccessRecorder {
    records: File,
    barriers: File,
    phase: u64,
    /// The access that the cache permits to each of its pages.
    permitted: BTreeMap<u64, Access>,
    /// The pages that are in the shadow process, with their access.
    mapped: BTreeMap<u64, Access>,
    /// The contents of the other pages.
    hidden: BTreeMap<u64, Box<Page>>,
    /// The faults that wait for the cache.
    pending: Vec<Fault>,
}

impl AccessRecorder {
    /// Returns a recorder of the pages that the threads of `node` access between barriers, or
    /// `None` unless `RECORDING_VARIABLE` names a directory for the result.
    pub(super) fn new(node: NodeId) -> Result<Option<Self>> {
        let Some(directory) = std::env::var_os(RECORDING_VARIABLE) else {
            return Ok(None);
        };
        let open = |name: &str| {
            let path = Path::new(&directory).join(name);
            File::options()
                .create(true)
                .append(true)
                .open(path)
                .context(ACTION)
        };
        Ok(Some(Self {
            records: open(&node.to_string())?,
            // All nodes share this file. Each barrier appends a byte, so its length counts them.
            barriers: open("barriers")?,
            phase: 0,
            permitted: BTreeMap::new(),
            mapped: BTreeMap::new(),
            hidden: BTreeMap::new(),
            pending: Vec::new(),
        }))
    }

    /// Appends `record` to the node's file.
    pub(super) fn log(&self, record: Record) -> Result<()> {
        let written = (&self.records).write_all(record.encode().as_bytes());
        written.context(ACTION)
    }

    /// Maps the page of a fault as soon as the cache permits the access.
    pub(super) fn on_fault(&mut self, shadow: &Shadow, fault: Fault) -> Result<()> {
        self.pending.retain(|it| it.thread != fault.thread);
        self.pending.push(fault);
        self.resolve_faults(shadow)
    }

    /// Completes the pending page faults that the coherence protocol now permits: records each
    /// access, and maps its page in the `shadow` process, which runs the threads. The other faults
    /// stay pending until their pages arrive.
    ///
    /// Cached pages are kept `hidden` from that process, so that the first access to each faults.
    fn resolve_faults(&mut self, shadow: &Shadow) -> Result<()> {
        for fault in std::mem::take(&mut self.pending) {
            let page = fault.address & !(PAGE_BYTES - 1);
            if !allows(&self.permitted, page, fault.access) {
                self.pending.push(fault);
                continue;
            }
            // An earlier fault may already have recorded and mapped the page.
            if !allows(&self.mapped, page, fault.access) {
                self.record_and_map(shadow, page, fault.access)?;
            }
        }
        Ok(())
    }

    /// Records the first `access` to `page` in this phase, and lets the threads make it.
    fn record_and_map(&mut self, shadow: &Shadow, page: u64, access: Access) -> Result<()> {
        self.log(match access {
            Access::Read => Record::Read(page),
            Access::Write => Record::Write(page),
        })?;
        self.mapped.insert(page, access);
        match self.hidden.remove(&page) {
            Some(bytes) => shadow.fill(page..page + PAGE_BYTES, &bytes[..], access),
            // The page is already mapped for reading, so only the write protection is lifted.
            None => shadow.set_access(page..page + PAGE_BYTES, access),
        }
    }

    /// Accepts the pages that the cache installs at `start`, with the `access` that it permits.
    /// They stay out of the shadow process (`hidden`) until a thread faults on them.
    pub(super) fn install(
        &mut self,
        shadow: &Shadow,
        start: u64,
        bytes: &[u8],
        access: Access,
    ) -> Result<()> {
        let (contents, _) = bytes.as_chunks();
        for (page, bytes) in (start..).step_by(PAGE_BYTES as usize).zip(contents) {
            self.permitted.insert(page, access);
            self.hidden.insert(page, Box::new(*bytes));
        }
        self.resolve_faults(shadow)
    }

    /// Sets the `access` that the coherence protocol permits for the cached pages in `range`, while
    /// accesses are being recorded.
    ///
    /// Pages that are mapped in the threads' process (`shadow`) lose write access immediately. They
    /// gain it only through a fault, so that the write is recorded.
    pub(super) fn protect(
        &mut self,
        shadow: &Shadow,
        range: Range<u64>,
        access: Access,
    ) -> Result<()> {
        for (_, permitted) in self.permitted.range_mut(range.clone()) {
            *permitted = access;
        }

        for (page, mapped) in self.mapped.range_mut(range) {
            let loses_write_access = *mapped == Access::Write && access == Access::Read;
            if loses_write_access {
                *mapped = access;
                shadow.set_access(*page..page + PAGE_BYTES, access)?;
            }
        }

        // Threads may already be waiting for the new permission.
        self.resolve_faults(shadow)
    }

    /// Completes `buffer`, which has been read from the shadow process at `address`, with the
    /// contents of the pages that are `hidden` from that process.
    pub(super) fn overlay_hidden_pages(&self, address: u64, buffer: &mut [u8]) {
        let first_page = address & !(PAGE_BYTES - 1);
        let end = address + buffer.len() as u64;
        for (&page, contents) in self.hidden.range(first_page..end) {
            let overlap = address.max(page)..end.min(page + PAGE_BYTES);
            let relative_to =
                |base: u64| (overlap.start - base) as usize..(overlap.end - base) as usize;
            buffer[relative_to(address)].copy_from_slice(&contents[relative_to(page)]);
        }
    }

    /// Forgets the pages in `range`, which the cache has given up.
    pub(super) fn evict(&mut self, range: Range<u64>) {
        for (page, _) in self.permitted.extract_if(range, |_, _| true) {
            self.mapped.remove(&page);
            self.hidden.remove(&page);
        }
    }

    /// Starts to record `phase`, the interval until the next barrier. Moves all mapped pages out of
    /// the `shadow` process, which runs the threads, so that the first access to each faults again
    /// and is recorded.
    pub(super) fn begin_phase(&mut self, shadow: &Shadow, phase: u64) -> Result<()> {
        for (page, access) in std::mem::take(&mut self.mapped) {
            // The threads may be running, so stop their writes before the page is copied.
            if access == Access::Write {
                shadow.set_access(page..page + PAGE_BYTES, Access::Read)?;
            }
            self.hidden.insert(page, Box::new(shadow.peek(page)?));
            shadow.free(page..page + PAGE_BYTES)?;
        }
        self.phase = phase;
        self.log(Record::Phase(phase))
    }

    /// Starts a new phase of the recording on all nodes.
    pub(super) fn record_barrier(&self) -> Result<()> {
        (&self.barriers).write_all(&[0]).context(ACTION)
    }

    /// Returns the phase to record next, if the program has passed a barrier on any node.
    pub(super) fn next_phase(&self, shadow: &Shadow) -> Result<Option<u64>> {
        // The phase is the number of barriers so far. For each one that uses futexes, such as a
        // pthread barrier, `record_barrier` appends a byte to a file that all nodes share. OpenMP's
        // barriers are counted in a word that this node shares with its threads.
        let futex_barriers = self.barriers.metadata().context(ACTION)?.len();
        let openmp_barriers = shadow.team[openmp::RELEASED].load(SeqCst);
        let phase = futex_barriers + openmp_barriers;
        Ok((phase > self.phase).then_some(phase))
    }
}

/// Returns whether `pages` has `page` with at least this `access`. Writing includes reading.
fn allows(pages: &BTreeMap<u64, Access>, page: u64, access: Access) -> bool {
    pages.get(&page).is_some_and(|granted| *granted >= access)
}
