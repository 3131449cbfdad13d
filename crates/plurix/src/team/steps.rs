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
use super::record::Formation;
use super::region::RegionRecord;
use super::stations::Stations;
use super::{TeamError, TeamOptions};
use crate::collections::{HeapMap, PlainKey};
use crate::error::Result;
use crate::plain;
use crate::ptr::Ptr;
use crate::station::{Station, Statistics};
use crate::transaction::{Slices, Transaction};

/// So many pages are put back by one transaction.
const PAGES_AT_ONCE: usize = 2048;

/// What the heap has of it.
#[plain]
struct Record {
    /// The team as it is now.
    formation: u64,
    /// The cut of the newest line that anybody has heard of: there are no images of earlier ones.
    line: u64,
    images: HeapMap<Place, Ptr<PageBytes>>,
}

/// Of which page an image is, and of which cut: both are numbers, a cut's is that of the phase behind it.
#[plain]
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    page: u64,
    cut: u64,
}

impl PlainKey for Place {}

/// What a worker's station knows of cuts when a step begins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Epoch {
    /// The last cut,
    pub(super) cut: u64,
    /// and the last one whose line is in the heap.
    pub(super) line: u64,
}

/// The transactional regions of a team, for the workers of one station.
pub(super) struct Steps {
    pub(super) stations: Arc<Stations>,
    record: Ptr<Record>,
    formation: u64,
    rank: Rank,
}

fn root(name: &str) -> String {
    format!("steps/{name}")
}

/// Puts the transactional regions of a team back as they were when it came to a phase, with which it goes on.
/// Nobody of an earlier formation changes them any more.
pub(super) fn go_back(
    station: &mut Station,
    team: &TeamOptions,
    formation: &Formation,
    phase: u64,
) -> Result<()> {
    let root = root(&team.name);
    let (record, mut images) = station.transaction(|tx| {
        let record = match tx.find_root::<Record>(&root)? {
            Some(record) => record,
            None => {
                let images = HeapMap::create(tx)?;
                let (formation, line) = (0, 0);
                let record = tx.alloc(Record {
                    formation,
                    line,
                    images,
                })?;
                tx.set_root(&root, record)?;
                record
            }
        };
        tx.get_mut(record)?.formation = formation.key;
        let images = tx.get(record)?.images.iter(tx)?;
        let images = images.map(|entry| entry.map(|(place, image)| (*place, *image)));
        Ok((record, images.collect::<Result<Vec<_>>>()?))
    })?;
    images.sort_unstable_by_key(|(place, _)| *place);
    let pages: Vec<_> = images
        .chunk_by(|(one, _), (other, _)| one.page == other.page)
        .collect();
    for pages in pages.chunks(PAGES_AT_ONCE) {
        station.transaction(|tx| {
            let images = tx.get(record)?.images;
            for page in pages {
                if let Some((place, image)) = page.iter().find(|(place, _)| place.cut >= phase) {
                    let bytes = *tx.get(*image)?;
                    tx.set(Ptr::at(place.page * PAGE_BYTES as u64), bytes)?;
                }
                for (place, image) in *page {
                    images.remove(tx, *place)?;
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
    tx.get_mut(record)?.formation = 0;
    let map = tx.get(record)?.images;
    let images = map.iter(tx)?.map(|entry| entry.map(|(_, image)| *image));
    for image in images.collect::<Result<Vec<_>>>()? {
        tx.free(image)?;
    }
    map.destroy(tx)?;
    free_root::<Record>(tx, &root(name))
}

impl Steps {
    /// Those of a team that has gone back.
    pub(super) fn new(
        station: &mut Station,
        team: &TeamOptions,
        formation: &Formation,
        regions: &[RegionRecord],
    ) -> Result<Self> {
        let record = station.transaction(|tx| tx.root(&root(&team.name)))?;
        let regions = regions.iter().map(RegionRecord::run).collect();
        Ok(Self {
            stations: Arc::new(Stations::like(station, team, regions)?),
            record,
            formation: formation.key,
            rank: Rank(formation.rank),
        })
    }

    /// Begins a step's transaction: nobody has formed the team anew.
    fn check(&self, tx: &mut Transaction<'_>) -> Result<()> {
        // Also what others did before a barrier, and wrote down nowhere else.
        tx.latest()?;
        if tx.get(self.record)?.formation == self.formation {
            return Ok(());
        }
        let why = "the others have formed the team anew".into();
        Err(TeamError::Lost {
            rank: self.rank,
            why,
        }
        .into())
    }

    /// Keeps images of the pages that the transaction has changed, and nobody has since this cut.
    fn keep_images(&self, tx: &mut Transaction<'_>, cut: u64) -> Result<()> {
        let images = tx.get(self.record)?.images;
        let mut fresh = Vec::new();
        for page in tx.pages.written_pages() {
            if !images.contains_key(tx, place(page, cut))? {
                fresh.push(page);
            }
        }
        for (page, bytes) in fresh.iter().zip(tx.pages.originals(&fresh)) {
            let image = tx.alloc(bytes)?;
            images.insert(tx, place(*page, cut), image)?;
        }
        Ok(())
    }

    /// Frees the images that no line needs any more, unless somebody has.
    fn forget_before(&self, station: &mut Station, line: u64) -> Result<()> {
        station.transaction(|tx| {
            self.check(tx)?;
            if tx.get(self.record)?.line >= line {
                return Ok(());
            }
            tx.get_mut(self.record)?.line = line;
            let images = tx.get(self.record)?.images;
            let mut old = Vec::new();
            images.retain(tx, |_, place, image| {
                let is_old = place.cut < line;
                old.extend(is_old.then_some(*image));
                Ok(!is_old)
            })?;
            old.into_iter().try_for_each(|image| tx.free(image))
        })
    }
}

fn place(page: PageNumber, cut: u64) -> Place {
    let page = page.0.into();
    Place { page, cut }
}

/// A worker's way to transactional regions.
pub(super) struct Stepper<'t> {
    steps: &'t Steps,
    /// Once it was needed.
    own: Mutex<Option<Box<Own>>>,
}

/// The station by which a worker takes steps.
struct Own {
    station: Station,
    /// What it has done of which the team knows.
    done: Statistics,
    /// The images before this line are gone.
    line: u64,
}

impl<'t> Stepper<'t> {
    pub(super) fn new(steps: &'t Steps) -> Self {
        let own = Mutex::default();
        Self { steps, own }
    }

    /// Takes a step: a transaction in which `act` works on slices that it gives back, and on `place`, which outlives
    /// them.
    pub(super) fn run<R, P>(
        &self,
        epoch: Epoch,
        place: &P,
        mut act: impl for<'s> FnMut(Slices<'s>, &'s P) -> (Result<R>, Slices<'s>),
    ) -> Result<R> {
        let stations = &self.steps.stations;
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        if own.is_none() {
            let station = stations.join()?;
            let (done, line) = (station.statistics(), 0);
            *own = Some(Box::new(Own {
                station,
                done,
                line,
            }));
        }
        let Own {
            station,
            done,
            line,
        } = &mut **own.as_mut().expect("it has joined");
        if epoch.line > *line {
            self.steps.forget_before(station, epoch.line)?;
            *line = epoch.line;
        }
        let result = station.transaction(|tx| {
            self.steps.check(tx)?;
            let (result, slices) = act(tx.slices(), place);
            let course = slices.end();
            tx.resume(&course);
            stations.tally.missed(&course.misses);
            let result = result?;
            self.steps.keep_images(tx, epoch.cut)?;
            Ok(result)
        });
        stations.tally.add(done, station.statistics());
        result
    }
}

/// The regions that a step changes: it may run again if these are transactional, and others could have seen what it
/// did to others. So it does one or the other.
pub(super) struct Step<'t> {
    pub(super) slices: Slices<'t>,
    kind: AtomicU8,
}

/// What a step is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// Transactional regions.
    Heap = 1,
    /// Others, which it changes.
    Pages = 2,
}

impl<'t> Step<'t> {
    pub(super) fn new(slices: Slices<'t>) -> Self {
        let kind = AtomicU8::new(0);
        Self { slices, kind }
    }

    /// The step does something of this kind.
    pub(super) fn is(&self, kind: Kind) -> Result<()> {
        let (kind, relaxed) = (kind as u8, Ordering::Relaxed);
        match self.kind.compare_exchange(0, kind, relaxed, relaxed) {
            Err(other) if other != kind => Err(TeamError::StepOfBoth.into()),
            _ => Ok(()),
        }
    }
}
