//! The I/O side of a replicated page server: joining the cluster, the connections between servers,
//! and snapshot transfer to a follower.
//!
//! Raft itself, including the election timeout, is in [`plurix_protocol::replication`].

mod event_loop;
mod links;
mod snapshot_transfer;
mod startup;
mod transfer_link;

pub(crate) use event_loop::Replicated;
pub(crate) use startup::address_of_this_host;
