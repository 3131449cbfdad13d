//! Listens for incoming connections on a Unix socket or a TCP port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use rustix::net::sockopt::ipv6_v6only;

use super::address::{Address, SOCKET_PATH_MAX};
use super::connection::Connection;
use super::credentials::Credentials;
use super::transport::Stream;
use super::unix;

/// An error while setting up a [`Listener`]. The message names the address and a remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ListenError(String);

#[derive(Debug)]
enum Socket {
    Unix(UnixListener, PathBuf),
    Tcp(TcpListener),
}

/// A listening socket. Dropping it removes its Unix socket file, if it has one.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
}

impl Listener {
    /// Listens on `address`.
    pub fn bind(address: &Address) -> Result<Self, ListenError> {
        let socket = match address {
            Address::Tcp(text) => TcpListener::bind(text).map(Socket::Tcp),
            Address::Unix(path) => {
                unix::bind(path).map(|socket| Socket::Unix(socket, path.clone()))
            }
            Address::Any(_) => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "expected one address, not a list",
            )),
        };
        let listener = socket.map(|socket| Self { socket }).and_then(|listener| {
            rustix::io::ioctl_fionbio(&listener, true)?;
            Ok(listener)
        });
        listener.map_err(|source| ListenError::from_io(address, &source))
    }

    /// Binds the abstract Unix sockets that local stations use instead of this listener's TCP port,
    /// which halves the round-trip time.
    ///
    /// Returns no listeners if this is not a TCP listener. If an alias cannot be bound, stations
    /// fall back to TCP.
    pub fn bind_local_aliases(&self) -> Vec<Self> {
        let Socket::Tcp(socket) = &self.socket else {
            return Vec::new();
        };
        let Ok(address) = socket.local_addr() else {
            return Vec::new();
        };
        let mut hosts = vec![address.ip()];
        // A dual-stack socket also listens on all IPv4 addresses.
        if address.ip() == Ipv6Addr::UNSPECIFIED && ipv6_v6only(socket) == Ok(false) {
            hosts.push(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        }
        let alias = |host| Address::Unix(unix::alias_path(host, address.port()));
        let aliases = hosts.into_iter().map(alias);
        aliases.flat_map(|alias| Self::bind(&alias)).collect()
    }

    /// Checks that `credentials` are sufficient to listen on `address`.
    pub fn check_credentials(
        address: &Address,
        credentials: &Credentials,
    ) -> Result<(), ListenError> {
        let remedy = if address.is_local() || credentials.keys.is_some() {
            return Ok(());
        } else if !credentials.insecure_plain {
            "pass --keys (see plurix cluster keys issue), listen on 127.0.0.1 or a Unix socket, or \
             allow unencrypted traffic with --insecure-plain"
        } else if credentials.secret.is_none() {
            "without TLS it needs a shared secret (--secret-file)"
        } else {
            return Ok(());
        };
        Err(ListenError(format!(
            "{address} is reachable from other machines; {remedy}"
        )))
    }

    /// Returns the address that the listener is bound to.
    pub fn address(&self) -> io::Result<Address> {
        match &self.socket {
            Socket::Unix(_, path) => Ok(Address::Unix(path.clone())),
            Socket::Tcp(socket) => Ok(socket.local_addr()?.into()),
        }
    }

    /// Accepts a pending connection, or returns `None` if there is none. Never blocks.
    pub fn accept(&self, max_frame_bytes: usize) -> io::Result<Option<Connection>> {
        let stream = match &self.socket {
            Socket::Unix(socket, path) => unix::accept(socket, path).map(Stream::Unix),
            Socket::Tcp(socket) => socket.accept().map(|(stream, _)| Stream::Tcp(stream)),
        };
        match stream {
            Ok(stream) => Connection::new(stream, max_frame_bytes).map(Some),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl ListenError {
    fn from_io(address: &Address, error: &io::Error) -> Self {
        Self(match (address, error.kind()) {
            (Address::Unix(path), io::ErrorKind::AddrInUse)
                if unix::abstract_name(path).is_none() && !unix::is_socket_file(path) =>
            {
                format!(
                    "{address} exists and is not a socket; choose another path, or move the file \
                     away"
                )
            }
            (Address::Unix(_), io::ErrorKind::InvalidInput) => format!(
                "{address} is too long for a socket; choose a path of up to {SOCKET_PATH_MAX} bytes"
            ),
            (_, io::ErrorKind::AddrInUse) => format!(
                "{address} is in use by another process; choose another address or stop that \
                 process"
            ),
            (_, io::ErrorKind::AddrNotAvailable) => format!(
                "{address} is not an address of this machine; listen on one that 'ip address' \
                 shows, or on 0.0.0.0 for all interfaces"
            ),
            _ => format!(
                "cannot listen on {address}: {error}; choose an address that this user can bind"
            ),
        })
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.socket {
            Socket::Unix(socket, _) => socket.as_fd(),
            Socket::Tcp(socket) => socket.as_fd(),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Socket::Unix(_, path) = &self.socket
            && unix::abstract_name(path).is_none()
        {
            // Best effort: other processes treat a stale socket file like a missing one.
            let _ = std::fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_errors_name_the_address_and_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("thesis");
        std::fs::write(&file, "years of work").unwrap();
        let [socket, orphan] = ["socket", "none/socket"].map(|name| dir.path().join(name));
        let unix_address = |path: &std::path::Path| format!("unix:{}", path.display());
        let listener = Listener::bind(&"127.0.0.1:0".parse().unwrap()).unwrap();
        let port = listener.address().unwrap().to_string();
        let _listening = Listener::bind(&Address::Unix(socket.clone())).unwrap();
        for (address, remedy) in [
            (port, "stop that process"),
            (unix_address(&socket), "stop that process"),
            // No machine has this address, which is reserved for documentation (RFC 5737).
            ("192.0.2.1:0".to_owned(), "0.0.0.0"),
            (unix_address(&file), "move the file away"),
            (unix_address(&dir.path().join("x".repeat(200))), "107 bytes"),
            (unix_address(&orphan), "choose an address"),
            ("no-such-host.invalid:0".to_owned(), "choose an address"),
        ] {
            let error = Listener::bind(&address.parse().unwrap()).unwrap_err();
            let message = error.to_string();
            assert!(message.contains(&address), "{message}");
            assert!(message.contains(remedy), "{message}");
        }
        assert_eq!(std::fs::read(&file).unwrap(), b"years of work");
    }
}
