//! A station's registered task types, and the task that it has claimed from the queue.

use std::collections::BTreeMap;

use plurix_wire::Incarnation;

use super::Station;
use crate::error::Result;

#[derive(Debug, Default)]
pub(crate) struct TaskRegistry {
    /// The task types that this station can run, by fingerprint.
    pub(crate) registered: BTreeMap<u64, RegisteredTask>,
    /// The task that this station has claimed and not yet finished or released.
    pub(crate) claim: Option<Claim>,
}

/// A task type that the program has registered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RegisteredTask {
    pub(crate) name: &'static str,
    pub(crate) run: fn(&mut Station, Claim) -> Result<()>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim {
    /// Heap offset of the task's queue node.
    pub(crate) node: u64,
    pub(crate) incarnation: Incarnation,
}
