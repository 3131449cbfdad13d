//! Sets up host-shared memory for a team whose stations are all on one host.
//!
//! ```text
//!   rank 0        creates the memory ──► broadcasts its name ──► all map it, if all could open it
//!   other ranks                          try to open it ─────────┘
//! ```

use std::sync::Arc;

use plurix_memory::HostMemory;
use plurix_protocol::team::Consistency;
use tracing::debug;

use crate::error::Result;
use crate::team::engine::Engine;
use crate::team::record::Epoch;
use crate::team::region::RegionRecord;
use crate::team::{TeamError, TeamOptions};

/// Maps the same memory into all stations, if that is enabled and they are on one host. This is a
/// collective operation, and must precede adding the regions.
pub(crate) fn negotiate(
    engine: &Engine,
    epoch: &Epoch,
    team: &TeamOptions,
    regions: &[RegionRecord],
) -> Result<()> {
    let mut models = regions.iter().map(RegionRecord::consistency);
    if !team.share_host_memory || models.any(|model| model == Consistency::Sequential) {
        return Ok(());
    }
    let (bytes, is_local) = engine.with(|core| (core.peer.view().len(), core.all_peers_local()));
    let mut memory = match is_local && epoch.rank == 0 {
        true => ok_or_log(HostMemory::create(bytes, epoch.id)),
        false => None,
    };
    let name = memory.as_ref().and_then(HostMemory::name);
    let names = engine.station_barrier(name.map(String::into_bytes))?;
    let name = names.first().cloned().flatten().unwrap_or_default();
    if epoch.rank > 0 && is_local && !name.is_empty() {
        let name = String::from_utf8_lossy(&name);
        memory = ok_or_log(HostMemory::open(&name, bytes, epoch.id));
    }
    let mapped = engine.station_barrier(memory.is_some().then(|| vec![1]))?;
    if mapped.len() != usize::from(epoch.size()) || !mapped.iter().all(Option::is_some) {
        return Ok(());
    }
    let Some(memory) = memory else { return Ok(()) };
    let adopted = engine.with(|core| core.adopt_host_memory(&memory));
    adopted.map_err(|error| TeamError::Memory(Arc::new(error)))?;
    engine.host_memory.get_or_init(|| memory);
    Ok(())
}

fn ok_or_log(memory: std::io::Result<HostMemory>) -> Option<HostMemory> {
    let log = |error: &std::io::Error| {
        debug!(target: "plurix::team", %error, "host-shared memory is unavailable; falling back to page transfers");
    };
    memory.inspect_err(log).ok()
}
