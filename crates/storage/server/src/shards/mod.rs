//! The shard store of a page server, which holds the pages of team checkpoints. It runs on its own
//! threads, on followers as well as on the leader, so checkpoint data never delays a commit.
//!
//! ```text
//!   station or store ──► one thread per connection: Session ──► ShardStore
//!                                                                  ▲
//!   leader ◄── report ── reporter ── orders ──► deleter, copier ───┤
//!                                               scrubber ──────────┘
//! ```
//!
//! [`Session`] and [`ShardCopy`] use no sockets, clocks or threads. See
//! [`plurix_wire::message::shards`] for the protocol.

mod copy;
mod reader;
mod service;
mod session;
mod snoop_cache;

pub use copy::ShardCopy;
pub use reader::{RemoteShards, ShardReader, required_shards};
pub(crate) use service::ShardService;
pub use session::Session;
pub use snoop_cache::{SnoopCache, SnoopedPage};
