//! Cost of heap checkpoints: transaction latency, bytes written and throughput.

pub(super) mod latency;
pub(super) mod throughput;
pub(super) mod write_amplification;

use std::path::Path;

use anyhow::Result;

use super::bank_workload;
use crate::server::{Server, ServerConfig};
use crate::timing::Plan;

/// Creates a full heap in `directory` and shuts its server down, which leaves one checkpoint.
pub(super) fn create_heap(directory: &Path, plan: &Plan, mut config: ServerConfig) -> Result<()> {
    (config.interval, config.changed_pages) = (None, None);
    let mut server = Server::start(directory, config)?;
    bank_workload::fill(&mut server.join()?, plan.heap_pages, 1)?;
    server.process.shutdown()?;
    server.next_checkpoint().map(drop)
}
