//! Rollback recovery for page-based regions: coordinated checkpoints and message logging.

pub(super) mod checkpoint;
pub(super) mod checkpoint_thread;
pub(super) mod load;
pub(super) mod message_logging;
mod read_ahead;
