//! The distance matrix and lower bounds for the search, as one immutable block of plain data.

use plurix::plain;

use super::CITIES_MAX;
use crate::bank::SplitMix64;

/// Side length of the square in which cities are placed.
const AREA_SIDE: u64 = 1000;

/// The distances between cities. Entries for unused city indices are 0.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CityMap {
    cities: u32,
    distances: [[u32; CITIES_MAX]; CITIES_MAX],
    /// For each city, the distance to its nearest neighbor.
    nearest: [u32; CITIES_MAX],
    /// For each city, the sum of the distances to its two nearest neighbors.
    two_nearest: [u32; CITIES_MAX],
    /// For each city, all other cities in order of increasing distance.
    by_distance: [[u8; CITIES_MAX]; CITIES_MAX],
}

impl CityMap {
    /// Generates cities at random positions. Distances are rounded down to integers, so that their
    /// sums are exact.
    ///
    /// # Panics
    /// If `cities` is below 3 or above [`CITIES_MAX`].
    pub(crate) fn generate(cities: usize, seed: u64) -> Self {
        let mut generator = SplitMix64::new(seed);
        let position = |_| [(); 2].map(|()| generator.next_below(AREA_SIDE));
        let positions: Vec<[u64; 2]> = (0..cities).map(position).collect();
        Self::new(cities, |a, b| {
            let [x, y] = [0, 1].map(|axis| positions[a][axis].abs_diff(positions[b][axis]));
            (x * x + y * y).isqrt() as u32
        })
    }

    /// Builds a map from a symmetric `distance` function.
    pub(super) fn new(cities: usize, distance: impl Fn(usize, usize) -> u32) -> Self {
        assert!((3..=CITIES_MAX).contains(&cities), "{cities} cities");
        let mut map = Self {
            cities: cities as u32,
            distances: [[0; CITIES_MAX]; CITIES_MAX],
            nearest: [0; CITIES_MAX],
            two_nearest: [0; CITIES_MAX],
            by_distance: [[0; CITIES_MAX]; CITIES_MAX],
        };
        for city in 0..cities {
            let others = (0..cities).filter(|&other| other != city);
            let mut others: Vec<_> = others.map(|other| (distance(city, other), other)).collect();
            others.sort_unstable();
            map.nearest[city] = others[0].0;
            map.two_nearest[city] = others[0].0 + others[1].0;
            for (index, (distance, other)) in others.into_iter().enumerate() {
                map.distances[city][other] = distance;
                map.by_distance[city][index] = other as u8;
            }
        }
        map
    }

    pub(crate) fn cities(&self) -> usize {
        self.cities as usize
    }

    pub(crate) fn distance(&self, from: usize, to: usize) -> u32 {
        self.distances[from][to]
    }

    /// Returns all cities other than `city`, nearest first.
    pub(crate) fn neighbors(&self, city: usize) -> &[u8] {
        &self.by_distance[city][..self.cities() - 1]
    }

    /// Returns the length of `tour`, including the edge back to its start.
    pub(crate) fn length(&self, tour: &[u8]) -> u32 {
        let next = tour.iter().cycle().skip(1);
        let distance = |(&from, &to): (&u8, &u8)| self.distance(from.into(), to.into());
        tour.iter().zip(next).map(distance).sum()
    }

    /// Returns twice a lower bound on the length of any tour. Every city has two tour edges, which
    /// are at least as long as the distances to its nearest neighbors, and summing over the cities
    /// counts each edge twice.
    pub(super) fn bound(&self) -> u32 {
        let others: u32 = self.two_nearest[1..].iter().sum();
        others + 2 * self.nearest[0]
    }

    /// Updates the [`bound`](Self::bound) for extending a tour from `from` to the unvisited city
    /// `to`. The actual edge replaces one estimated edge at each end.
    pub(super) fn bound_after(&self, bound: u32, from: usize, to: usize) -> u32 {
        let added = 2 * self.distance(from, to) + self.nearest[to];
        bound + added - self.nearest[from] - self.two_nearest[to]
    }

    /// Updates the bound for the edge that closes the tour. The result is twice the tour's length.
    pub(super) fn bound_at_end(&self, bound: u32, last: usize) -> u32 {
        bound + 2 * self.distance(last, 0) - self.nearest[last] - self.nearest[0]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn maps_are_symmetric_and_ordered(cities in 3..=CITIES_MAX, seed: u64) {
            let map = CityMap::generate(cities, seed);
            prop_assert_eq!(map.cities(), cities);
            for city in 0..cities {
                let others = map.neighbors(city);
                let distances: Vec<_> = others.iter().map(|&other| map.distance(city, other.into())).collect();
                prop_assert!(distances.is_sorted() && distances.len() == cities - 1);
                prop_assert!(others.iter().all(|&other| usize::from(other) != city));
                prop_assert!((0..cities).all(|other| map.distance(city, other) == map.distance(other, city)));
            }
        }

        #[test]
        fn bound_is_admissible_and_exact_for_complete_tour(cities in 3..=CITIES_MAX, seed: u64) {
            let map = CityMap::generate(cities, seed);
            let mut generator = SplitMix64::new(!seed);
            let mut tour: Vec<u8> = (0..cities as u8).collect();
            for index in 2..cities {
                tour.swap(index, 1 + generator.next_below(index as u64) as usize);
            }
            let twice = 2 * map.length(&tour);
            let mut bound = map.bound();
            for pair in tour.windows(2) {
                prop_assert!(bound <= twice);
                bound = map.bound_after(bound, pair[0].into(), pair[1].into());
            }
            prop_assert!(bound <= twice);
            prop_assert_eq!(map.bound_at_end(bound, tour[cities - 1].into()), twice);
        }
    }
}
