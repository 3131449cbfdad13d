//! The I/O side of a replicated page server: joining the cluster, the connections between servers,
//! snapshot transfer to a follower, and the witness.
//!
//! Raft itself, including the election timeout, is in [`plurix_protocol::replication`].

mod event_loop;
mod links;
mod snapshot_transfer;
mod startup;
mod transfer_link;
mod witness;

pub(crate) use event_loop::Replicated;
pub(crate) use startup::address_of_this_host;
pub use witness::Witness;
