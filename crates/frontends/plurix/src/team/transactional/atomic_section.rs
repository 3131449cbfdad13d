//! Transactional regions in a team that also has page-based (weak or sequential) regions.
//!
//! Workers access these regions only in [atomic sections](crate::team::Worker::atomically). Each section
//! is a heap transaction that is retried on conflict. A whole phase cannot be retried, because
//! other workers may have seen its writes to page-based regions.
//!
//! When the team rolls back to a checkpoint, the transactional regions must roll back too. The
//! first section that modifies a page after a checkpoint barrier therefore saves a before-image of
//! the page, in the same transaction:
//!
//! ```text
//!   barrier 3 ── page 7 written ──► image (3, 7) ── more writes ── barrier 5 ──► image (5, 7)
//!                                                                      │ checkpoint 5 commits
//!   image (3, 7) is freed ◄────────────────────────────────────────────┘
//! ```
//!
//! **Invariants**
//! 1. For every barrier that the team may roll back to, a page's contents at that barrier are in
//!    its earliest image from that barrier onward. If it has no such image, the page is unchanged.
//! 2. Once a new membership epoch has started, workers of earlier epochs cannot modify the regions.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber, Rank};

use super::worker_sessions::WorkerSessions;
use crate::collections::{HeapMap, PlainKey};
use crate::error::Result;
use crate::plain;
use crate::ptr::Ptr;
use crate::station::{Station, Statistics};
use crate::team::record::Epoch;
use crate::team::record::lifecycle::free_root;
use crate::team::region::RegionRecord;
use crate::team::{TeamError, TeamOptions};
use crate::transaction::{Slices, Transaction};

/// Number of pages that one rollback transaction restores.
const ROLLBACK_BATCH_PAGES: usize = 2048;

/// The rollback state of a team's transactional regions, stored in the heap.
#[plain]
struct Record {
    /// The id of the current membership epoch.
    epoch: u64,
    /// The phase of the latest checkpoint known to be committed. Earlier images have been freed.
    committed: u64,
    before_images: HeapMap<ImageKey, Ptr<PageBytes>>,
}

/// Identifies a before-image by page number and checkpoint barrier. A barrier is numbered by the
/// phase that follows it.
#[plain]
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ImageKey {
    page: u64,
    barrier: u64,
}

impl PlainKey for ImageKey {}

/// The checkpoint progress of a station, as phase numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CheckpointPhases {
    /// The phase that follows the last checkpoint barrier.
    pub(crate) barrier: u64,
    /// The phase that follows the last committed checkpoint.
    pub(crate) committed: u64,
}

/// A station's access to the transactional regions of its team.
pub(crate) struct TransactionalRegions {
    pub(crate) sessions: Arc<WorkerSessions>,
    record: Ptr<Record>,
    epoch: u64,
    rank: Rank,
}

fn root(name: &str) -> String {
    format!("steps/{name}")
}

/// Restores the transactional regions to their state at the start of `phase`, and fences the
/// workers of earlier epochs.
pub(crate) fn roll_back(
    station: &mut Station,
    team: &TeamOptions,
    epoch: &Epoch,
    phase: u64,
) -> Result<()> {
    let root = root(&team.name);
    let (record, mut images) = station.transaction(|tx| {
        let record = match tx.find_root::<Record>(&root)? {
            Some(record) => record,
            None => {
                let images = HeapMap::create(tx)?;
                let (epoch, committed) = (0, 0);
                let record = tx.alloc(Record {
                    epoch,
                    committed,
                    before_images: images,
                })?;
                tx.set_root(&root, record)?;
                record
            }
        };
        tx.get_mut(record)?.epoch = epoch.id;
        let images = tx.get(record)?.before_images.iter(tx)?;
        let images = images.map(|entry| entry.map(|(key, image)| (*key, *image)));
        Ok((record, images.collect::<Result<Vec<_>>>()?))
    })?;
    images.sort_unstable_by_key(|(key, _)| *key);
    let pages: Vec<_> = images
        .chunk_by(|(one, _), (other, _)| one.page == other.page)
        .collect();
    for pages in pages.chunks(ROLLBACK_BATCH_PAGES) {
        station.transaction(|tx| {
            let images = tx.get(record)?.before_images;
            for page in pages {
                if let Some((key, image)) = page.iter().find(|(key, _)| key.barrier >= phase) {
                    let bytes = *tx.get(*image)?;
                    tx.set(Ptr::at(key.page * PAGE_BYTES as u64), bytes)?;
                }
                for (key, image) in *page {
                    images.remove(tx, *key)?;
                    tx.free(*image)?;
                }
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Frees the before-images of a team, if it has any.
pub(crate) fn remove(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    let Some(record) = tx.find_root::<Record>(&root(name))? else {
        return Ok(());
    };
    // A worker that outlived its station fails its next check.
    tx.get_mut(record)?.epoch = 0;
    let map = tx.get(record)?.before_images;
    let images = map.iter(tx)?.map(|entry| entry.map(|(_, image)| *image));
    for image in images.collect::<Result<Vec<_>>>()? {
        tx.free(image)?;
    }
    map.destroy(tx)?;
    free_root::<Record>(tx, &root(name))
}

impl TransactionalRegions {
    /// Opens the regions. [`roll_back`] must have run for this epoch.
    pub(crate) fn new(
        station: &mut Station,
        team: &TeamOptions,
        epoch: &Epoch,
        regions: &[RegionRecord],
    ) -> Result<Self> {
        let record = station.transaction(|tx| tx.root(&root(&team.name)))?;
        let regions = regions.iter().map(RegionRecord::range).collect();
        Ok(Self {
            sessions: Arc::new(WorkerSessions::for_station(station, team, regions)?),
            record,
            epoch: epoch.id,
            rank: Rank(epoch.rank),
        })
    }

    /// Fails if a newer membership epoch has started. Called at the start of each transaction.
    fn check_epoch(&self, tx: &mut Transaction<'_>) -> Result<()> {
        // Barriers carry no commit numbers, so only the latest snapshot is sure to include what
        // other workers committed before a barrier.
        tx.latest()?;
        if tx.get(self.record)?.epoch == self.epoch {
            return Ok(());
        }
        let why = "the other stations have re-formed the team".into();
        Err(TeamError::PeerFailed {
            rank: self.rank,
            reason: why,
        }
        .into())
    }

    /// Saves a before-image of each page that `tx` is the first to modify since `barrier`.
    fn save_before_images(&self, tx: &mut Transaction<'_>, barrier: u64) -> Result<()> {
        let images = tx.get(self.record)?.before_images;
        let mut fresh = Vec::new();
        for page in tx.pages.written_pages() {
            if !images.contains_key(tx, image_key(page, barrier))? {
                fresh.push(page);
            }
        }
        for (page, bytes) in fresh.iter().zip(tx.pages.before_images(&fresh)) {
            let image = tx.alloc(bytes)?;
            images.insert(tx, image_key(*page, barrier), image)?;
        }
        Ok(())
    }

    /// Frees the images that predate the checkpoint of phase `committed`, unless another worker
    /// has.
    fn free_images_before(&self, station: &mut Station, committed: u64) -> Result<()> {
        station.transaction(|tx| {
            self.check_epoch(tx)?;
            if tx.get(self.record)?.committed >= committed {
                return Ok(());
            }
            tx.get_mut(self.record)?.committed = committed;
            let images = tx.get(self.record)?.before_images;
            let mut old = Vec::new();
            images.retain(tx, |_, key, image| {
                let is_old = key.barrier < committed;
                old.extend(is_old.then_some(*image));
                Ok(!is_old)
            })?;
            old.into_iter().try_for_each(|image| tx.free(image))
        })
    }
}

fn image_key(page: PageNumber, barrier: u64) -> ImageKey {
    let page = page.0.into();
    ImageKey { page, barrier }
}

/// Runs the atomic sections of one worker.
pub(crate) struct SectionRunner<'t> {
    regions: &'t TransactionalRegions,
    /// Opened on first use.
    session: Mutex<Option<Box<RunnerSession>>>,
}

/// The session in which a worker runs its atomic sections.
struct RunnerSession {
    station: Station,
    /// The session's statistics when they were last added to the team's counters.
    reported: Statistics,
    /// Images from before this phase are known to have been freed.
    committed: u64,
}

impl<'t> SectionRunner<'t> {
    pub(crate) fn new(regions: &'t TransactionalRegions) -> Self {
        let session = Mutex::default();
        Self { regions, session }
    }

    /// Runs `body` as a transaction. `body` must return the slices that it is given. `context` is
    /// passed through, so that it can be borrowed for the lifetime of the slices.
    pub(crate) fn run<R, P>(
        &self,
        phases: CheckpointPhases,
        context: &P,
        mut body: impl for<'s> FnMut(Slices<'s>, &'s P) -> (Result<R>, Slices<'s>),
    ) -> Result<R> {
        let sessions = &self.regions.sessions;
        let mut session = self.session.lock().unwrap_or_else(PoisonError::into_inner);
        if session.is_none() {
            let station = sessions.join()?;
            let (reported, committed) = (station.statistics(), 0);
            *session = Some(Box::new(RunnerSession {
                station,
                reported,
                committed,
            }));
        }
        let RunnerSession {
            station,
            reported,
            committed,
        } = &mut **session.as_mut().expect("the session was opened above");
        if phases.committed > *committed {
            self.regions.free_images_before(station, phases.committed)?;
            *committed = phases.committed;
        }
        let result = station.transaction(|tx| {
            self.regions.check_epoch(tx)?;
            let (result, slices) = body(tx.slices(), context);
            let outcome = slices.end();
            tx.resume(&outcome);
            sessions.counters.record_misses(&outcome.misses);
            let result = result?;
            self.regions.save_before_images(tx, phases.barrier)?;
            Ok(result)
        });
        sessions.counters.add(reported, station.statistics());
        result
    }
}

/// A running atomic section. It may either access transactional regions or modify other regions,
/// but not both: a transaction can be retried, whereas other writes cannot be undone.
pub(crate) struct AtomicSection<'t> {
    pub(crate) slices: Slices<'t>,
    kind: AtomicU8,
}

/// The kind of memory that an atomic section uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum SectionKind {
    /// The section accesses transactional regions.
    Heap = 1,
    /// The section modifies page-based regions.
    Pages = 2,
}

impl<'t> AtomicSection<'t> {
    pub(crate) fn new(slices: Slices<'t>) -> Self {
        let kind = AtomicU8::new(0);
        Self { slices, kind }
    }

    /// Records that the section uses memory of this kind. Fails if it has used the other kind.
    pub(crate) fn restrict_to(&self, kind: SectionKind) -> Result<()> {
        let (kind, relaxed) = (kind as u8, Ordering::Relaxed);
        match self.kind.compare_exchange(0, kind, relaxed, relaxed) {
            Err(other) if other != kind => Err(TeamError::MixedAtomicSection.into()),
            _ => Ok(()),
        }
    }
}
