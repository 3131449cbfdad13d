//! How stations that are all on one host come to have the same memory for their team.
//!
//! ```text
//!   first station   makes the memory ──► says what it is called ──► all map it, if all can
//!   others                               look whether they can ──┘
//! ```

use std::sync::Arc;

use plurix_memory::CommonMemory;
use plurix_protocol::team::Consistency;
use tracing::debug;

use super::engine::Engine;
use super::record::Formation;
use super::region::RegionRecord;
use super::{TeamError, TeamOptions};
use crate::error::Result;

/// Gives the stations of a team the same memory, if they want it and are all on one host; before their regions are added.
/// All come here at the same time.
pub(super) fn agree(
    engine: &Engine,
    formation: &Formation,
    team: &TeamOptions,
    regions: &[RegionRecord],
) -> Result<()> {
    let models = regions.iter().map(RegionRecord::consistency);
    let mut models = models.filter(|model| *model != Consistency::Transactional);
    // A log needs all to happen by the protocol.
    let is_wanted = team.common_memory && team.logging.is_none();
    if !is_wanted || models.any(|model| model == Consistency::Sequential) {
        return Ok(());
    }
    let (bytes, is_near) = engine.with(|core| (core.peer.view().len(), core.is_near()));
    let mut common = match is_near && formation.rank == 0 {
        true => noted(CommonMemory::create(bytes, formation.key)),
        false => None,
    };
    let name = common.as_ref().and_then(CommonMemory::name);
    let brought = engine.meet(name.map(String::into_bytes))?;
    let name = brought.first().cloned().flatten().unwrap_or_default();
    if formation.rank > 0 && is_near && !name.is_empty() {
        let name = String::from_utf8_lossy(&name);
        common = noted(CommonMemory::open(&name, bytes, formation.key));
    }
    let can = engine.meet(common.is_some().then(|| vec![1]))?;
    if can.len() != usize::from(formation.size()) || !can.iter().all(Option::is_some) {
        return Ok(());
    }
    let Some(common) = common else { return Ok(()) };
    let adopted = engine.with(|core| core.adopt(&common));
    adopted.map_err(|error| TeamError::Memory(Arc::new(error)))?;
    engine.common.get_or_init(|| common);
    Ok(())
}

fn noted(common: std::io::Result<CommonMemory>) -> Option<CommonMemory> {
    let told = |error: &std::io::Error| {
        debug!(target: "plurix::team", %error, "stations of this host do without common memory");
    };
    common.inspect_err(told).ok()
}
