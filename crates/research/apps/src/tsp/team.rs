//! The parallel traveling salesman program. Workers repeatedly take a partial tour from the queue
//! and search it locally.

use plurix::team::{Phase, Program, Region, Setup, Worker};
use plurix::{Result, plain};

use super::Tsp;
use super::city_map::CityMap;
use super::kernel::{BestTour, Tour, search};
use super::queue::{CAPACITY, MAX_GROWTH, Queue, State};

/// ID of the lock that protects the queue.
const QUEUE_LOCK: u32 = 0;

/// The shared regions that the queue lock protects.
#[plain]
pub struct Regions {
    state: Region<State>,
    tours: Region<Tour>,
}

/// A partial tour to search, and the best tour at the time it was taken.
#[plain]
struct WorkItem {
    /// The empty tour if no work remains.
    tour: Tour,
    best: BestTour,
}

impl Program for Tsp {
    type Data = Regions;
    type Output = BestTour;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Regions> {
        Ok(Regions {
            state: setup.region(1)?,
            tours: setup.region(CAPACITY)?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        regions: &Regions,
        phase: u64,
    ) -> Result<Phase<BestTour>> {
        let map = self.map();
        if phase == 0 {
            if worker.index() == 0 {
                let mut state = worker.write(regions.state, 0..1)?;
                let mut tours = worker.write(regions.tours, 0..CAPACITY)?;
                state[0] = State::empty();
                Queue::new(&mut state[0], &mut tours).push(Tour::initial(&map));
            }
            return Ok(Phase::Continue);
        }
        if phase == 1 {
            let mut best = BestTour::none();
            loop {
                let item = take(worker, regions, &map, &best)?;
                if item.tour.count == 0 {
                    return Ok(Phase::Continue);
                }
                best = item.best;
                search(&map, &item.tour, &mut best);
            }
        }
        Ok(Phase::Done(worker.read(regions.state, 0..1)?[0].best))
    }
}

/// Reports this worker's best tour and takes the next partial tour, in one atomic section.
fn take(
    worker: &mut Worker<'_>,
    regions: &Regions,
    map: &CityMap,
    local_best: &BestTour,
) -> Result<WorkItem> {
    worker.atomically(QUEUE_LOCK, |worker| {
        let mut state = worker.write(regions.state, 0..1)?;
        // Borrow only the part of the array that this call can use, not the full capacity.
        let len = (state[0].queued as usize + MAX_GROWTH).min(CAPACITY);
        let mut tours = worker.write(regions.tours, 0..len)?;
        let item = Queue::new(&mut state[0], &mut tours).take(map, local_best);
        let (tour, best) = item.unwrap_or_else(|| (Tour::default(), state[0].best));
        Ok(WorkItem { tour, best })
    })
}
