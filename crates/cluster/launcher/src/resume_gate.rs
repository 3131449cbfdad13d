//! Makes the stations of a resumed run wait until `plurix run` has checked its command against the
//! heap and stored the new placement and checkpoint options.
//!
//! Each start of a run's stations on an existing heap has a random id. The gate is open once the
//! heap holds that id, so a launcher that attaches to running stations does not reconfigure them.

use plurix::{Result, Station};

const ROOT: &str = "run/resumed";

/// Returns whether the stations that were started with `id` may run tasks and jobs.
pub fn is_open(station: &mut Station, id: u64) -> Result<bool> {
    station.transaction(|tx| match tx.find_root::<u64>(ROOT)? {
        Some(stored) => Ok(*tx.get(stored)? == id),
        None => Ok(false),
    })
}

/// Opens the gate at which the stations of a resumed run wait while `plurix run` stores its new
/// options. Writes `id`, with which those stations were started, to the heap. They start to run
/// tasks and jobs when they see it.
pub(crate) fn open(station: &mut Station, id: u64) -> Result<()> {
    station.transaction(|tx| {
        // Wait for the disk, so that a power failure cannot bring back the old options while the
        // stations use the new ones.
        tx.durable();
        if let Some(stored) = tx.find_root::<u64>(ROOT)? {
            return tx.set(stored, id);
        }
        let stored = tx.alloc(id)?;
        tx.set_root(ROOT, stored)
    })
}

/// The stations that were started on an existing heap, and wait at the gate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Resumption {
    /// The id that opens the gate.
    pub(crate) id: u64,
    /// Number of stations.
    pub(crate) stations: u32,
}
