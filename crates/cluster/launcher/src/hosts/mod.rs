//! The launcher's side of a run on several hosts, over SSH or in a Slurm allocation.
//!
//! The job does not need the launcher: agents restart their own processes, and replace the stations
//! of a host that the cluster has declared failed. Each agent holds the complete job, so a later
//! launcher can attach through any of them.

pub(crate) mod addresses;
pub(crate) mod connections;
pub mod drain_and_add;
mod host_list;
pub mod slurm;
pub(crate) mod ssh;
pub(crate) mod startup;

pub use host_list::{Hosts, default_page_servers};
pub use ssh::executable_identity;
