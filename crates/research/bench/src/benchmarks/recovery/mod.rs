//! Recovery times after the failure of a station or the page server, and after a cluster restart.

pub(super) mod cluster_restart;
pub(super) mod server_crash;
pub(super) mod station_crash;
pub(crate) mod task_takeover;
