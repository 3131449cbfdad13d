//! Cost of heap checkpoints: transaction latency, bytes written, throughput and program slowdown.

pub(super) mod latency;
pub(super) mod overhead;
pub(super) mod throughput;
pub(super) mod write_amplification;

use std::path::Path;

use anyhow::{Result, ensure};

use super::bank_workload;
use crate::process::{CheckpointConfig, Server};
use crate::server_events::CheckpointEvent;
use crate::timing::Plan;

/// Creates a full heap in `directory` and shuts its server down, which leaves one checkpoint.
pub(in crate::benchmarks) fn create_checkpointed_heap(
    directory: &Path,
    plan: &Plan,
    config: CheckpointConfig,
) -> Result<CheckpointEvent> {
    let checkpoints = CheckpointConfig {
        interval: None,
        changed_pages: None,
        ..config
    };
    let server = Server::start(directory, checkpoints)?;
    bank_workload::fill(&mut server.join()?, plan.heap_pages, 1)?;
    let completed = server.shutdown()?;
    ensure!(completed.len() == 1, "expected one checkpoint on shutdown");
    Ok(completed[0])
}
