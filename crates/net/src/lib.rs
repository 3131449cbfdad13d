//! The way to a peer: addresses, framed connections that never block unless told to, over a socket,
//! with TLS or without, or through shared memory; the handshake; and machines' keys.
//!
//! A connection belongs to whoever drives it; there is no thread behind it. The driver reads what
//! is there, decides, writes what is due, and only then waits.

mod address;
mod connection;
mod credentials;
pub mod datagrams;
pub mod handshake;
pub mod keys;
mod leader_discovery;
mod listener;
mod secret;
mod spinner;
mod tls;
mod transport;
mod unix;

use std::time::Duration;

pub use address::{Address, AddressError};
pub use connection::NetError;
pub use connection::{Connection, Traffic};
pub use credentials::{Credentials, CredentialsError};
pub use handshake::ConnectError;
pub use keys::Keys;
pub use leader_discovery::LeaderLocator;
pub use listener::ListenError;
pub use listener::Listener;
pub use secret::{Secret, SecretError};
pub use spinner::{SHM_POLLS_PER_SOCKET_POLL, Spinner};
pub use tls::TlsError;

/// No wait is longer: more can be asked for, but not be added to a time.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
