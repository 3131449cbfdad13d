//! Decides where the stations of failed and drained hosts run. Every agent computes the same
//! placement from the cluster's membership, so agents need no coordination. If two of them still
//! start the same station, the leader admits only one.

use std::cmp::Reverse;

/// Returns the index of the host on which each station should run. That is its entry in `homes` if
/// that host is `alive`, or else the live host with the fewest stations. Later hosts win ties,
/// because the first ones also run the page servers.
pub(crate) fn place(homes: &[usize], alive: &[bool]) -> Vec<usize> {
    let mut load = count_per_host(homes, alive.len());
    let mut placed = homes.to_vec();
    for host in placed.iter_mut().filter(|home| !alive[**home]) {
        let live = (0..alive.len()).filter(|other| alive[*other]);
        if let Some(least_loaded) = live.min_by_key(|other| (load[*other], Reverse(*other))) {
            *host = least_loaded;
            load[least_loaded] += 1;
        }
    }
    placed
}

/// Returns how many of the `placed` stations each of the `hosts` has.
fn count_per_host(placed: &[usize], hosts: usize) -> Vec<usize> {
    let mut load = vec![0; hosts];
    for host in placed {
        load[*host] += 1;
    }
    load
}

/// Gives a newly added `host` its share of the stations. `homes` holds the preferred host of each
/// station. Reassigns one station at a time from the most loaded live host, until no live host
/// that is a station's home runs at least two more stations than `host`.
pub(crate) fn rehome(homes: &mut [usize], alive: &[bool], host: usize) {
    loop {
        // A host's load includes the stations that it runs in place of hosts that are not alive.
        let load = count_per_host(&place(homes, alive), alive.len());
        let is_overloaded = |home: &&mut usize| alive[**home] && load[**home] > load[host] + 1;
        let movable = homes.iter_mut().filter(is_overloaded);
        match movable.max_by_key(|home| load[**home]) {
            Some(home) => *home = host,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stations_of_a_failed_host_go_to_the_least_loaded_hosts() {
        assert_eq!(place(&[0, 1, 2], &[true; 3]), [0, 1, 2]);
        assert_eq!(place(&[0, 2], &[false, true, true]), [1, 2]);
        assert_eq!(place(&[0, 0, 1, 2], &[false, true, true]), [2, 1, 1, 2]);
    }

    #[test]
    fn a_new_host_gets_an_even_share() {
        let rehomed = |mut homes: Vec<usize>, alive: [bool; 3]| {
            rehome(&mut homes, &alive, 2);
            place(&homes, &alive)
        };
        assert_eq!(rehomed(vec![0, 1], [true; 3]), [0, 1]);
        let uneven = vec![0, 1, 0, 1, 0, 1];
        assert_eq!(rehomed(uneven, [true; 3]), [0, 1, 0, 1, 2, 2]);
        assert_eq!(rehomed(vec![0, 1], [false, true, true]), [2, 1]);
    }
}
