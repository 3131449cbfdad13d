//! Decides where the stations of failed and drained hosts run. Every agent computes the same
//! placement from the cluster's membership, so agents need no coordination. If two of them still
//! start the same station, the leader admits only one.

use std::cmp::Reverse;

use Availability::{Unusable, Usable};

/// Whether a host can run stations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    Usable,
    /// The host has failed, or is not active.
    Unusable,
}

/// Returns the index of the host on which each station should run. That is its entry in `homes` if
/// that host is usable, or else the usable host with the fewest stations. Later hosts win ties,
/// because the first ones also run the page servers. If no host is usable, returns `homes`.
pub(crate) fn place(homes: &[usize], hosts: &[Availability]) -> Vec<usize> {
    let mut load = count_per_host(homes, hosts.len());
    let mut placed = homes.to_vec();
    for host in placed.iter_mut().filter(|home| hosts[**home] == Unusable) {
        let usable = (0..hosts.len()).filter(|other| hosts[*other] == Usable);
        if let Some(least_loaded) = usable.min_by_key(|other| (load[*other], Reverse(*other))) {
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

/// Gives `new_host` its share of the stations. `homes` holds the preferred host of each station.
/// Reassigns one station at a time from the most loaded usable host, as long as that host runs at
/// least two more stations than `new_host`.
pub(crate) fn rehome(homes: &mut [usize], hosts: &[Availability], new_host: usize) {
    loop {
        // A host's load includes the stations that it runs in place of hosts that are unusable.
        let load = count_per_host(&place(homes, hosts), hosts.len());
        let is_overloaded =
            |home: &&mut usize| hosts[**home] == Usable && load[**home] > load[new_host] + 1;
        let movable = homes.iter_mut().filter(is_overloaded);
        match movable.max_by_key(|home| load[**home]) {
            Some(home) => *home = new_host,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stations_of_a_failed_host_go_to_the_least_loaded_hosts() {
        assert_eq!(place(&[0, 1, 2], &[Usable; 3]), [0, 1, 2]);
        assert_eq!(place(&[0, 2], &[Unusable, Usable, Usable]), [1, 2]);
        assert_eq!(
            place(&[0, 0, 1, 2], &[Unusable, Usable, Usable]),
            [2, 1, 1, 2]
        );
    }

    #[test]
    fn a_new_host_gets_an_even_share() {
        let rehomed = |mut homes: Vec<usize>, hosts: [Availability; 3]| {
            rehome(&mut homes, &hosts, 2);
            place(&homes, &hosts)
        };
        assert_eq!(rehomed(vec![0, 1], [Usable; 3]), [0, 1]);
        let uneven = vec![0, 1, 0, 1, 0, 1];
        assert_eq!(rehomed(uneven, [Usable; 3]), [0, 1, 0, 1, 2, 2]);
        assert_eq!(rehomed(vec![0, 1], [Unusable, Usable, Usable]), [2, 1]);
    }
}
