//! The lock-protected state of the search: a priority queue of unclaimed partial tours, and the
//! best tour reported so far.
//!
//! The queue is a binary heap in a fixed-size array without pointers, so it can be stored in shared
//! memory and used by any worker that holds the lock.
//!
//! Taking a short partial tour replaces it by its one-city extensions. Longer tours are returned
//! for searching. Tours are added only by this expansion, so a queue that is empty stays empty.

use plurix::plain;

use super::CITIES_MAX;
use super::city_map::CityMap;
use super::kernel::{BestTour, Tour};

/// Number of cities at which a partial tour is searched instead of expanded. This yields a few
/// thousand work items, enough to keep many workers busy.
const SPLIT_DEPTH: u32 = 4;

/// Capacity of the queue: the number of partial tours at the split depth for the largest map.
pub(crate) const CAPACITY: usize = 19 * 18 * 17;

/// Free space that [`Queue::take`] normally needs to expand tours to the split depth. With less
/// space, it returns a shorter tour.
pub(crate) const MAX_GROWTH: usize = SPLIT_DEPTH as usize * CITIES_MAX;

/// The queue's metadata and the best tour.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct State {
    /// The best tour reported so far.
    pub best: BestTour,
    /// Number of tours in the queue.
    pub queued: u32,
    /// Number of partial tours that workers have taken.
    pub taken: u32,
}

/// A view of the queue for the worker that holds the lock.
#[derive(Debug)]
pub(crate) struct Queue<'a> {
    state: &'a mut State,
    /// The first [`State::queued`] elements form a binary min-heap, with the children of element i
    /// at 2i + 1 and 2i + 2.
    tours: &'a mut [Tour],
}

impl State {
    /// Returns the state of an empty queue.
    pub(crate) fn empty() -> Self {
        Self {
            best: BestTour::none(),
            queued: 0,
            taken: 0,
        }
    }
}

impl<'a> Queue<'a> {
    /// Creates a view of the queue stored in `state` and `tours`.
    ///
    /// # Panics
    /// If `tours` has fewer than [`State::queued`] elements.
    pub(crate) fn new(state: &'a mut State, tours: &'a mut [Tour]) -> Self {
        let fits = state.queued as usize <= tours.len();
        assert!(fits, "slice is shorter than the queue");
        Self { state, tours }
    }

    /// Adds a tour. Returns `false` if the queue is full.
    pub(crate) fn push(&mut self, tour: Tour) -> bool {
        let mut index = self.state.queued as usize;
        if index == self.tours.len() {
            return false;
        }
        self.tours[index] = tour;
        self.state.queued += 1;
        while index > 0 && priority(&self.tours[index]) < priority(&self.tours[(index - 1) / 2]) {
            self.tours.swap(index, (index - 1) / 2);
            index = (index - 1) / 2;
        }
        true
    }

    /// Reports the caller's best tour, and returns the next partial tour to search together with
    /// the global best tour. Returns `None` if no work remains.
    pub(crate) fn take(
        &mut self,
        map: &CityMap,
        local_best: &BestTour,
    ) -> Option<(Tour, BestTour)> {
        self.state.best.improve(local_best);
        let best = self.state.best;
        // Limit the depth, so that expanding a tour never completes it.
        let split_depth = SPLIT_DEPTH.min(map.cities() as u32 - 1);
        while let Some(tour) = self.pop() {
            if best.prunes(tour.bound) {
                // All remaining tours have at least this bound, so they are pruned too.
                self.state.queued = 0;
                return None;
            }
            let free = self.tours.len() - self.state.queued as usize;
            if tour.count >= split_depth || free < map.cities() {
                self.state.taken += 1;
                return Some((tour, best));
            }
            for longer in tour.successors(map, &best) {
                self.push(longer);
            }
        }
        None
    }

    /// Removes and returns the tour with the lowest bound.
    fn pop(&mut self) -> Option<Tour> {
        let last = self.state.queued.checked_sub(1)? as usize;
        self.state.queued -= 1;
        self.tours.swap(0, last);
        let first = self.tours[last];
        let heap = &mut self.tours[..last];
        let mut index = 0;
        loop {
            let children = (2 * index + 1)..heap.len().min(2 * index + 3);
            let Some(smallest) = children.min_by_key(|&child| priority(&heap[child])) else {
                return Some(first);
            };
            if priority(&heap[index]) <= priority(&heap[smallest]) {
                return Some(first);
            }
            heap.swap(index, smallest);
            index = smallest;
        }
    }
}

/// Returns the heap key: lowest bound first, then longest tour first.
fn priority(tour: &Tour) -> (u32, u32) {
    (tour.bound, u32::MAX - tour.count)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::kernel;
    use super::*;

    fn tour(bound: u32) -> Tour {
        Tour {
            bound,
            ..Tour::default()
        }
    }

    proptest! {
        #[test]
        fn tours_are_popped_in_bound_order(bounds in prop::collection::vec(0u32..100, 0..50), capacity in 0usize..60) {
            let (mut state, mut tours) = (State::empty(), vec![tour(0); capacity]);
            let mut queue = Queue::new(&mut state, &mut tours);
            for (index, &bound) in bounds.iter().enumerate() {
                prop_assert_eq!(queue.push(tour(bound)), index < capacity);
            }
            let popped: Vec<_> = std::iter::from_fn(|| queue.pop()).map(|tour| tour.bound).collect();
            let mut expected = bounds[..bounds.len().min(capacity)].to_vec();
            expected.sort_unstable();
            prop_assert_eq!(popped, expected);
        }

        #[test]
        fn best_tour_is_found_with_any_capacity(
            cities in 3usize..9, seed: u64, capacity in 1usize..100,
        ) {
            let map = CityMap::generate(cities, seed);
            let (mut expected, mut best) = (BestTour::none(), BestTour::none());
            kernel::search(&map, &Tour::initial(&map), &mut expected);
            let (mut state, mut tours) = (State::empty(), vec![tour(0); capacity]);
            let mut queue = Queue::new(&mut state, &mut tours);
            prop_assert!(queue.push(Tour::initial(&map)));
            while let Some((tour, known)) = queue.take(&map, &best) {
                best = known;
                kernel::search(&map, &tour, &mut best);
            }
            prop_assert_eq!(state.best, expected);
        }
    }
}
