//! In-process tests of stations and transactions, using real sockets, memory mappings and
//! write-ahead logs.

#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
mod durability;
mod free_memory;
mod guarantees;
mod incarnations;
mod outbox;
mod pipeline;
mod server_shutdown;
mod tasks;
mod transactions;
mod waiting;
