//! Branch-and-bound solver for the traveling salesman problem. Workers take partial tours from a
//! shared priority queue and search their completions.
//!
//! ```text
//!   under one lock   queue of partial tours, lowest bound first;  best tour so far
//!                         │ take                                    │ ▲ report
//!                         ▼                                         ▼ │
//!   each worker      depth-first search of all completions, pruned by the best tour
//! ```
//!
//! The lock is the only synchronization during the search. A worker with a stale best tour prunes
//! less but finds the same result. Ties between shortest tours are broken lexicographically, so the
//! answer does not depend on the number of workers or their timing.
//!
//! `city_map` contains the distances and bounds, `queue` the lock-protected state, and
//! `kernel` the search.

mod city_map;
mod kernel;
mod queue;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated, checksum_report};
use crate::team::{SyntheticProgram, checksum};
use city_map::CityMap;
use kernel::{BestTour, Tour};

/// Maximum number of cities, and the length of all per-city arrays.
const CITIES_MAX: usize = 20;

/// Options of the `tsp` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo tsp --stations 2
  plurix demo tsp --stations 3 --threads 2 --cities 18 --kill 1@500ms

If a station fails, the team rolls back to its latest checkpoint. The result does not change.")]
pub struct TspOptions {
    /// Number of cities, 3 to 20; each additional city multiplies the run time
    #[arg(long, value_name = "N", default_value_t = 17)]
    pub cities: u64,
    /// Random seed for the city positions
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// The traveling salesman program with validated options.
pub type Tsp = Validated<TspOptions>;

impl Validate for TspOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--cities", self.cities, 3..=CITIES_MAX as u64)
    }
}

impl Tsp {
    /// Generates the cities from the seed.
    fn map(&self) -> CityMap {
        CityMap::generate(self.cities as usize, self.seed)
    }
}

impl SyntheticProgram for Tsp {
    const NAME: &'static str = "tsp";

    fn phases(&self) -> u64 {
        3
    }

    /// Searches directly from the start city, without the queue.
    fn serial(&self) -> BestTour {
        let (map, mut best) = (self.map(), BestTour::none());
        kernel::search(&map, &Tour::initial(&map), &mut best);
        best
    }

    /// Builds the report, and verifies that the tour visits every city once and has the reported
    /// length.
    fn report(&self, best: &BestTour) -> Report {
        let map = self.map();
        let tour = &best.cities[..map.cities()];
        let words = std::iter::once(best.length.into()).chain(tour.iter().map(|&city| city.into()));
        let names: Vec<String> = tour.iter().map(ToString::to_string).collect();
        let mut sorted = tour.to_vec();
        sorted.sort_unstable();
        let is_complete = sorted.into_iter().eq(0..map.cities() as u8);
        let mut report = checksum_report(checksum::of_words(words.enumerate()))
            .with("length", best.length)
            .with("tour", names.join(" "));
        report.verified = Some(is_complete && map.length(tour) == best.length);
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the length of the shortest tour with the Held-Karp dynamic programming algorithm.
    fn shortest(map: &CityMap) -> u32 {
        let n = map.cities();
        let mut lengths = vec![vec![u32::MAX; n]; 1 << n];
        lengths[1][0] = 0;
        for set in 1..1_usize << n {
            for last in (0..n).filter(|&city| set >> city & 1 == 1) {
                let length = lengths[set][last];
                for next in (0..n).filter(|&city| set >> city & 1 == 0 && length < u32::MAX) {
                    let entry = &mut lengths[set | 1 << next][next];
                    *entry = (*entry).min(length + map.distance(last, next));
                }
            }
        }
        let all = &lengths[(1 << n) - 1];
        let closed = (1..n).map(|last| all[last] + map.distance(last, 0));
        closed.min().unwrap()
    }

    #[test]
    fn result_matches_held_karp() {
        for (cities, seed) in [(3, 1), (4, 2), (5, 3), (8, 4), (11, 5), (12, 6), (12, 7)] {
            let run = Tsp::new(TspOptions { cities, seed }).unwrap();
            let best = run.serial();
            assert_eq!(run.report(&best).verified, Some(true), "{run:?}");
            assert_eq!(best.length, shortest(&run.map()), "{run:?}");
        }
    }
}
