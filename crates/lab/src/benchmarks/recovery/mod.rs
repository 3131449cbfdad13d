//! From a death to work again: of a station, of the page server, of everything.

pub(super) mod cluster_restart;
pub(super) mod server_crash;
pub(super) mod station_crash;
pub(crate) mod task_takeover;
