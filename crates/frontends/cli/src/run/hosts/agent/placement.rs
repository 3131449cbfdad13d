//! Decides where the stations of failed hosts run. Every agent computes the same placement from the
//! cluster's membership, so agents need no coordination. If two of them still start the same
//! station, the leader admits only one.

use std::cmp::Reverse;

/// The host for each station: its home if that is `alive`, or else the least loaded live host.
/// Later hosts win ties, because the first ones also run the page servers.
pub(super) fn place(homes: &[usize], alive: &[bool]) -> Vec<usize> {
    let mut load = vec![0_usize; alive.len()];
    homes.iter().for_each(|home| load[*home] += 1);
    let place = |home: &usize| {
        if alive[*home] {
            return *home;
        }
        let live = (0..alive.len()).filter(|host| alive[*host]);
        let host = live.min_by_key(|host| (load[*host], Reverse(*host)));
        let host = host.unwrap_or(*home);
        load[host] += 1;
        host
    };
    homes.iter().map(place).collect()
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
}
