//! Rollback recovery for page-based regions: coordinated checkpoints and message logging.

pub(super) mod checkpoint;
pub(super) mod checkpoint_thread;
pub(super) mod local;
pub(super) mod message_logging;
