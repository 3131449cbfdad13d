//! `plurix run` on several hosts, over SSH or in a Slurm allocation.
//!
//! ```text
//!   launcher                      each host
//!     coordinator ─── TLS ──────►   page server (three vote) ◄─────┐
//!     link ── ssh or srun ──► relay ── Unix socket ──► agent ──────┴─► stations
//! ```
//!
//! The agent is detached from the remote shell, and the job does not need the launcher: agents
//! restart their own processes, and replace the stations of a host that the cluster has declared
//! failed. Each agent holds the complete [`Job`](protocol::Job), so a later launcher can attach
//! through any of them.

pub(crate) mod agent;
mod connections;
pub(crate) mod cpus;
pub(crate) mod doctor;
mod keys;
mod layout;
mod link;
mod network;
mod options;
mod placement;
mod protocol;
mod reserve;
pub(crate) mod resize;
mod startup;
mod stores;

pub(super) use connections::{Connections, HostEvent};
pub(super) use options::Hosts;
pub(super) use startup::{Interrupted, Launcher, start};
