//! Rollback recovery for page-based regions: coordinated checkpoints and message logging.

pub(super) mod checkpoint;
pub(super) mod checkpoint_client;
pub(super) mod checkpoint_thread;
pub(super) mod local;
pub(super) mod message_logging;
pub(super) mod request;
pub(super) mod schedule;
pub(super) mod store;
mod store_links;
