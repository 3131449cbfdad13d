//! Transactional regions of a team that has others as well, whose pages its stations pass to each other.
//!
//! Such a region is in the heap, and workers use it in [steps](super::Worker::atomically) alone. Each step is a
//! transaction, which runs again if another one was faster. A whole phase could not: others may have seen what it wrote
//! to other regions.
//!
//! A team that loses a station goes back to a recovery line, and these regions go with it. For that, the first step that
//! changes a page behind a cut keeps an image of the page beside it, in the same transaction:
//!
//! ```text
//!   cut 3 ── a step changes page 7 ──► image (3, 7) ── more changes of it ── cut 5 ── … ──► image (5, 7)
//!                                                                                  │ the line of cut 5 is taken
//!   image (3, 7) goes ◄────────────────────────────────────────────────────────────┘
//! ```
//!
//! **Invariants**
//! 1. At a cut to which the team may go back, a page was as in its image of that cut; if it has none, as in the one of
//!    the next cut that has one; if there is none either, as it is now.
//! 2. Once a team has formed anew, no worker of the formation before changes anything.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber, Rank};

use super::lifecycle::free_root;
use super::record::Epoch;
use super::region::RegionRecord;
use super::worker_sessions::WorkerSessions;
use super::{TeamError, TeamOptions};
use crate::collections::{HeapMap, PlainKey};
use crate::error::Result;
use crate::plain;
use crate::ptr::Ptr;
use crate::station::{Station, Statistics};
use crate::transaction::{Slices, Transaction};

/// So many pages are put back by one transaction.
const ROLLBACK_BATCH_PAGES: usize = 2048;

/// What the heap has of it.
#[plain]
struct Record {
    /// The team as it is now.
    epoch: u64,
    /// The cut of the newest line that anybody has heard of: there are no images of earlier ones.
    committed: u64,
    before_images: HeapMap<ImageKey, Ptr<PageBytes>>,
}

/// Of which page an image is, and of which cut: both are numbers, a cut's is that of the phase behind it.
#[plain]
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ImageKey {
    page: u64,
    barrier: u64,
}

impl PlainKey for ImageKey {}

/// What a worker's station knows of cuts when a step begins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CheckpointPhases {
    /// The last cut,
    pub(super) barrier: u64,
    /// and the last one whose line is in the heap.
    pub(super) committed: u64,
}

/// The transactional regions of a team, for the workers of one station.
pub(super) struct TransactionalRegions {
    pub(super) sessions: Arc<WorkerSessions>,
    record: Ptr<Record>,
    epoch: u64,
    rank: Rank,
}

fn root(name: &str) -> String {
    format!("steps/{name}")
}

/// Puts the transactional regions of a team back as they were when it came to a phase, with which it goes on.
/// Nobody of an earlier formation changes them any more.
pub(super) fn roll_back(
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
pub(super) fn remove(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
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
    /// Those of a team that has gone back.
    pub(super) fn new(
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

    /// Begins a step's transaction: nobody has formed the team anew.
    fn check_epoch(&self, tx: &mut Transaction<'_>) -> Result<()> {
        // Also what others did before a barrier, and wrote down nowhere else.
        tx.latest()?;
        if tx.get(self.record)?.epoch == self.epoch {
            return Ok(());
        }
        let why = "the others have formed the team anew".into();
        Err(TeamError::PeerFailed {
            rank: self.rank,
            reason: why,
        }
        .into())
    }

    /// Keeps images of the pages that the transaction has changed, and nobody has since this cut.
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

    /// Frees the images that no line needs any more, unless somebody has.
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

/// A worker's way to transactional regions.
pub(super) struct SectionRunner<'t> {
    regions: &'t TransactionalRegions,
    /// Once it was needed.
    session: Mutex<Option<Box<RunnerSession>>>,
}

/// The station by which a worker takes steps.
struct RunnerSession {
    station: Station,
    /// What it has done of which the team knows.
    reported: Statistics,
    /// The images before this line are gone.
    committed: u64,
}

impl<'t> SectionRunner<'t> {
    pub(super) fn new(regions: &'t TransactionalRegions) -> Self {
        let session = Mutex::default();
        Self { regions, session }
    }

    /// Takes a step: a transaction in which `body` works on slices that it gives back, and on `place`, which outlives
    /// them.
    pub(super) fn run<R, P>(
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
        } = &mut **session.as_mut().expect("it has joined");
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

/// The regions that a step changes: it may run again if these are transactional, and others could have seen what it
/// did to others. So it does one or the other.
pub(super) struct AtomicSection<'t> {
    pub(super) slices: Slices<'t>,
    kind: AtomicU8,
}

/// What a step is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum SectionKind {
    /// Transactional regions.
    Heap = 1,
    /// Others, which it changes.
    Pages = 2,
}

impl<'t> AtomicSection<'t> {
    pub(super) fn new(slices: Slices<'t>) -> Self {
        let kind = AtomicU8::new(0);
        Self { slices, kind }
    }

    /// The step does something of this kind.
    pub(super) fn restrict_to(&self, kind: SectionKind) -> Result<()> {
        let (kind, relaxed) = (kind as u8, Ordering::Relaxed);
        match self.kind.compare_exchange(0, kind, relaxed, relaxed) {
            Err(other) if other != kind => Err(TeamError::MixedAtomicSection.into()),
            _ => Ok(()),
        }
    }
}
