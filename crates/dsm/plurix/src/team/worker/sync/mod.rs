//! The [`Synchronizer`] trait, through which a worker performs every lock, barrier, flag and
//! counter operation. Each worker gets one implementation when it starts.
//!
//! | team | implementation |
//! |---|---|
//! | page-based | [`ProtocolSync`]: messages to the coordinator |
//! | page-based, with message logging | [`Recorder`]: the protocol, through the message log |
//! | transactional | [`PhaseTransaction`](crate::team::transactional::PhaseTransaction): the heap |
//! | local threads | [`ThreadBackend`](super::ThreadBackend): a mutex and a condition variable |

mod protocol;

use std::ops::Range;

use crate::error::Result;
use crate::team::engine::{Engine, ParkedWorkers};
use crate::team::recovery::message_logging::Recorder;
use crate::team::statistics::wait_time::WaitClock;
use protocol::ProtocolSync;

/// One worker's synchronization operations. The [`Worker`](super::Worker) methods of the same names
/// define their semantics.
pub(crate) trait Synchronizer {
    fn lock(&self, lock: u32) -> Result<()>;

    /// Never fails. If the team has failed, the worker's next operation reports it.
    fn unlock(&self, lock: u32);

    /// Contributes `bytes` to a barrier, and returns the contributions of all workers,
    /// concatenated. A barrier with a `next_phase` may become a checkpoint barrier.
    fn barrier(&self, bytes: &[u8], next_phase: Option<u64>) -> Result<Vec<u8>>;

    fn set_flag(&self, flag: u32, value: u64) -> Result<()>;

    fn wait_flag(&self, flag: u32, min_value: u64) -> Result<()>;

    fn fetch_add(&self, counter: u32, value: u64) -> Result<u64>;

    /// Called before the worker writes this byte range of a page-based region.
    fn on_write(&self, _bytes: Range<u64>) {}

    /// Called before the worker accesses data that others may modify without synchronization.
    fn on_racy_access(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the first phase that the worker must compute when the team resumes at
    /// `checkpoint_phase`, after replaying any later phases that were logged.
    fn first_phase(&self, checkpoint_phase: u64) -> Result<u64> {
        Ok(checkpoint_phase)
    }

    fn wants_checkpoint(&self) -> bool {
        false
    }
}

/// Selects the synchronizer for worker `index` in a page-based team. `parked` is `Some`
/// if message logging is enabled.
pub(in crate::team) fn select_synchronizer<'t>(
    engine: &'t Engine,
    parked: Option<&'t ParkedWorkers>,
    index: usize,
    local_workers: &Range<usize>,
    waits: WaitClock<'t>,
) -> Box<dyn Synchronizer + Sync + 't> {
    match parked {
        Some(parked) => Box::new(Recorder::new(engine, parked, index, waits)),
        None => Box::new(ProtocolSync {
            engine,
            waits,
            local_index: index - local_workers.start,
            local_count: local_workers.len(),
        }),
    }
}
