//! Sets up host-shared memory for a team whose stations are all on one host.
//!
//! ```text
//!   rank 0        creates the memory ──► broadcasts its name ──► all map it, if all could open it
//!   other ranks                          try to open it ─────────┘
//! ```

use std::sync::Arc;

use plurix_memory::HostMemory;
use plurix_protocol::team::Consistency;
use tracing::warn;

use crate::error::Result;
use crate::team::engine::Engine;
use crate::team::record::Epoch;
use crate::team::region::{RegionRecord, any_region_is};
use crate::team::{TeamError, TeamOptions};

/// Maps the same memory into all stations if [`TeamOptions::share_host_memory`] is set, or logs a
/// warning that says why the team cannot. This is a collective operation, and must precede adding
/// the regions.
pub(crate) fn negotiate(
    engine: &Engine,
    epoch: &Epoch,
    team: &TeamOptions,
    regions: &[RegionRecord],
) -> Result<()> {
    if !team.share_host_memory {
        return Ok(());
    }
    let memory = match any_region_is(regions, Consistency::Sequential) {
        true => Err("a region is sequentially consistent".to_owned()),
        false => open_on_all_stations(engine, epoch)?,
    };
    match memory {
        Ok(memory) => {
            let adopted = engine.with(|core| core.adopt_host_memory(&memory));
            adopted.map_err(|error| TeamError::Memory(Arc::new(error)))?;
            engine.host_memory.get_or_init(|| memory);
        }
        Err(reason) => {
            warn!(
                target: "plurix::team",
                team = team.name,
                "the team transfers pages instead of sharing host memory, because {reason}"
            );
        }
    }
    Ok(())
}

/// Returns the memory if all stations could open it, and otherwise the reason why they could not.
fn open_on_all_stations(engine: &Engine, epoch: &Epoch) -> Result<Result<HostMemory, String>> {
    let (bytes, is_local) = engine.with(|core| (core.peer.view().len(), core.all_peers_local()));
    let mut memory = (is_local && epoch.rank == 0).then(|| HostMemory::create(bytes, epoch.id));
    let name = memory.iter().flatten().find_map(HostMemory::name);
    let names = engine.station_barrier(name.map(String::into_bytes))?;
    let name = names.first().cloned().flatten().unwrap_or_default();
    if epoch.rank > 0 && is_local && !name.is_empty() {
        let name = String::from_utf8_lossy(&name);
        memory = Some(HostMemory::open(&name, bytes, epoch.id));
    }
    let opened = engine.station_barrier(matches!(memory, Some(Ok(_))).then(|| vec![1]))?;
    let all_opened = opened.iter().flatten().count() == usize::from(epoch.size());
    Ok(match memory {
        Some(Ok(memory)) if all_opened => Ok(memory),
        Some(Err(error)) => Err(format!("this station cannot map the memory: {error}")),
        _ if is_local => Err("another station cannot map the memory".to_owned()),
        _ => Err("a station is on another host or does not use the shm transport".to_owned()),
    })
}
