//! The depth-first branch-and-bound search from one partial tour.

use plurix::plain;

use super::CITIES_MAX;
use super::city_map::CityMap;

/// A partial or complete tour that starts at city 0. The default is the empty tour.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tour {
    /// Twice the lower bound on the length of any completion. For a complete tour, twice its
    /// length.
    pub bound: u32,
    /// Number of cities visited.
    pub count: u32,
    /// Bit set of the visited cities.
    pub visited: u32,
    /// The sequence of visited cities, padded with zeros.
    pub cities: [u8; CITIES_MAX],
}

/// The shortest tour found so far. Ties are broken lexicographically.
#[plain]
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BestTour {
    /// The tour's length, or `u32::MAX` if no tour has been found.
    pub length: u32,
    /// The tour's sequence of cities.
    pub cities: [u8; CITIES_MAX],
}

impl BestTour {
    /// Returns the placeholder that means no tour has been found.
    pub(crate) fn none() -> Self {
        Self {
            length: u32::MAX,
            cities: [0; CITIES_MAX],
        }
    }

    /// Replaces this tour by `other` if `other` is better.
    pub(crate) fn improve(&mut self, other: &Self) {
        *self = (*self).min(*other);
    }

    /// Returns whether every tour with the doubled lower bound `bound` is longer than this one.
    pub(super) fn prunes(&self, bound: u32) -> bool {
        u64::from(bound) > 2 * u64::from(self.length)
    }
}

impl Tour {
    /// Returns the tour that contains only the start city.
    pub(crate) fn initial(map: &CityMap) -> Self {
        Self {
            bound: map.bound(),
            count: 1,
            visited: 1,
            cities: [0; CITIES_MAX],
        }
    }

    fn last(&self) -> usize {
        self.cities[self.count as usize - 1].into()
    }

    /// Returns this tour extended to city `next`, and closed if `next` is the last city.
    ///
    /// Returns `None` if `next` was already visited, if `best` prunes the result, or if all
    /// completions are reversals of other tours.
    #[inline]
    fn extend_to(&self, map: &CityMap, next: usize, best: &BestTour) -> Option<Self> {
        if self.visited >> next & 1 != 0 {
            return None;
        }
        let mut bound = map.bound_after(self.bound, self.last(), next);
        let count = self.count + 1;
        if count as usize == map.cities() {
            bound = map.bound_at_end(bound, next);
        }
        if best.prunes(bound) {
            return None;
        }
        let (mut cities, visited) = (self.cities, self.visited | 1 << next);
        cities[self.count as usize] = next as u8;
        // Break the symmetry between the two directions of a tour: the second city must have a
        // lower index than the last.
        let all = (1_u32 << map.cities()) - 1;
        let last = if visited == all {
            1 << next
        } else {
            all & !visited
        };
        (last >> cities[1] > 1).then_some(Self {
            bound,
            count,
            visited,
            cities,
        })
    }

    /// Yields the extensions of this tour by one city that `best` does not prune, nearest city
    /// first.
    pub(super) fn successors<'a>(
        &'a self,
        map: &'a CityMap,
        best: &'a BestTour,
    ) -> impl Iterator<Item = Self> + 'a {
        let others = map.neighbors(self.last()).iter();
        others.filter_map(move |&next| self.extend_to(map, next.into(), best))
    }
}

/// Searches all completions of `tour` and updates `best` with any better tour.
///
/// # Panics
/// If `tour` belongs to a different map.
pub(crate) fn search(map: &CityMap, tour: &Tour, best: &mut BestTour) {
    for &next in map.neighbors(tour.last()) {
        let Some(longer) = tour.extend_to(map, next.into(), best) else {
            continue;
        };
        if longer.count as usize == map.cities() {
            best.improve(&BestTour {
                length: longer.bound / 2,
                cities: longer.cities,
            });
        } else {
            search(map, &longer, best);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Finds the best tour by enumerating all tours.
    fn brute_force(map: &CityMap, tour: &mut Vec<u8>, best: &mut BestTour) {
        if tour.len() == map.cities() {
            let mut cities = [0; CITIES_MAX];
            cities[..tour.len()].copy_from_slice(tour);
            let length = map.length(tour);
            best.improve(&BestTour { length, cities });
        }
        for next in 0..map.cities() as u8 {
            if !tour.contains(&next) {
                tour.push(next);
                brute_force(map, tour, best);
                tour.pop();
            }
        }
    }

    proptest! {
        #[test]
        fn search_finds_lexicographically_first_shortest_tour(
            cities in 3usize..8, distances in prop::collection::vec(1u32..4, CITIES_MAX * CITIES_MAX),
        ) {
            // Distances are only 1 to 3, so many tours have equal length, which tests tie-breaking.
            let map = CityMap::new(cities, |a, b| distances[a.min(b) * CITIES_MAX + a.max(b)]);
            let (mut expected, mut best) = (BestTour::none(), BestTour::none());
            brute_force(&map, &mut vec![0], &mut expected);
            search(&map, &Tour::initial(&map), &mut best);
            prop_assert_eq!(best, expected);
        }
    }
}
