//! Networking for Plurix: addresses, the handshake, TLS keys, and framed connections over sockets,
//! TLS or shared memory.
//!
//! A connection has no background thread, and blocks only in the methods that are documented to
//! wait. Its owner drives it: the owner reads the available input, processes it, writes pending
//! output, and only then waits.

mod address;
mod connection;
mod credentials;
pub mod datagrams;
pub mod handshake;
pub mod keys;
mod leader_discovery;
mod listener;
mod peer_user;
mod secret;
mod spinner;
mod tls;
mod transport;
mod unix;

use std::time::Duration;

pub use address::{Address, AddressError, host_id};
pub use connection::{Connection, NetError, Traffic};
pub use credentials::Credentials;
pub use handshake::ConnectError;
pub use keys::{CredentialsError, Keys};
pub use leader_discovery::LeaderLocator;
pub use listener::{ListenError, Listener};
pub use secret::Secret;
pub use spinner::{SHM_POLLS_PER_SOCKET_POLL, Spinner};
pub use tls::TlsError;
pub use unix::can_use_abstract_sockets;

/// Upper bound for timeouts. Longer durations are clamped to it, because adding them to an
/// `Instant` could overflow.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
