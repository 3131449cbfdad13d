//! Which activities a station can run, and the one that it has taken.

use std::collections::BTreeMap;

use plurix_wire::Incarnation;

use super::Station;
use crate::error::Result;

/// What a station knows of activities.
#[derive(Debug, Default)]
pub(crate) struct TaskRegistry {
    /// Those that it can run, by fingerprint.
    pub(crate) registered: BTreeMap<u64, RegisteredTask>,
    /// One that it has claimed, and neither brought to an end nor given back.
    pub(crate) claim: Option<Claim>,
}

/// A function that a program has registered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RegisteredTask {
    pub(crate) name: &'static str,
    pub(crate) run: fn(&mut Station, Claim) -> Result<()>,
}

/// An activity that a station has claimed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim {
    /// Where it is in the heap.
    pub(crate) node: u64,
    pub(crate) incarnation: Incarnation,
}
