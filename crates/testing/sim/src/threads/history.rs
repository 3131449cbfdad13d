//! Checks that memory is sequentially consistent (Lamport, "How to make a multiprocessor computer
//! that correctly executes multiprocess programs", IEEE Transactions on Computers 1979).
//!
//! Delayed invalidation lets a node read old values, so real time does not order the accesses.
//! Instead, a node gets a new logical time whenever it receives data, and so does each system call.
//! The accesses, sorted by logical time and then by real time, must form a serial execution.

use std::collections::BTreeMap;

use crate::oracle::{Result, require};

const ORACLE: &str = "sequential consistency";

/// A value of a word, with the logical times of its store and of its latest load.
#[derive(Debug, Clone, Copy, Default)]
struct Version {
    value: u64,
    stored: u64,
    loaded: u64,
}

/// The versions of each word, by address. The simulated pages contain indices of versions.
#[derive(Debug, Clone, Default)]
pub(super) struct History(BTreeMap<u64, Vec<Version>>);

impl History {
    /// Returns the index of a word's latest version.
    pub(super) fn latest(&self, address: u64) -> usize {
        self.0.get(&address).map_or(0, |it| it.len() - 1)
    }

    /// Iterates over the addresses of all words that have been accessed.
    pub(super) fn addresses(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Records a load that finds the version with `index`, and returns its value.
    pub(super) fn load(&mut self, address: u64, index: usize, time: u64) -> Result<u64> {
        let versions = (self.0.entry(address)).or_insert_with(|| vec![Version::default()]);
        let is_visible = |at: usize| versions.get(at).is_some_and(|it| it.stored <= time);
        require!(
            is_visible(index) && !is_visible(index + 1),
            "version {index} of {address:#x} is not current at logical time {time}"
        );
        versions[index].loaded = time.max(versions[index].loaded);
        Ok(versions[index].value)
    }

    /// Records an atomic update of the version with `index`, and returns the previous value.
    pub(super) fn update(
        &mut self,
        address: u64,
        index: &mut usize,
        time: u64,
        change: impl FnOnce(u64) -> u64,
    ) -> Result<u64> {
        let old = self.load(address, *index, time)?;
        let versions = self.0.entry(address).or_default();
        require!(
            *index + 1 == versions.len() && versions[*index].loaded == time,
            "version {index} of {address:#x} is overwritten too early, at time {time}"
        );
        versions.push(Version {
            value: change(old),
            stored: time,
            loaded: time,
        });
        *index += 1;
        Ok(old)
    }
}
