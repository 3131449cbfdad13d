//! Unix domain sockets, with a path or in the abstract namespace (written with a leading `@`).
//!
//! Like a TCP port, an abstract socket is scoped to one network namespace and disappears with its
//! process. An abstract socket that is named after a TCP address can therefore serve as a local
//! alias for it. The alias never reaches a server on another address with the same port, a server
//! in another container, or a server that has exited. Abstract sockets have no file permissions, so
//! both sides check the peer's user id.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use plurix_sys::peer_uid;
use rustix::fs::{Mode, fchmod};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::address::SOCKET_PATH_MAX;

/// The id that all unmapped users have inside a user namespace.
const OVERFLOW_UID: u32 = 65534;

/// Returns whether this process can use abstract sockets. The user `nobody` cannot, because its id
/// does not identify a peer inside the user namespace of a job.
#[must_use]
pub fn can_use_abstract_sockets() -> bool {
    rustix::process::geteuid().as_raw() != OVERFLOW_UID
}

/// Returns the name of the abstract socket that is the local alias of a TCP address.
pub(crate) fn alias_path(host: IpAddr, port: u16) -> PathBuf {
    format!("@plurix-{}", SocketAddr::new(host, port)).into()
}

/// Connects to the local alias of `address`, if that is a loopback address and its server runs as
/// the same user.
pub(crate) fn connect_alias(address: SocketAddr, timeout: Duration) -> Option<UnixStream> {
    let wildcard = match address.ip() {
        host if !host.is_loopback() => return None,
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    // Also try the alias of the wildcard address. It leads to the right server, because no other
    // server can bind the same port while one listens on the wildcard address.
    let mut hosts = [address.ip(), wildcard].into_iter();
    hosts.find_map(|host| connect(&alias_path(host, address.port()), timeout).ok())
}

/// Connects to `path`. Waits at most `timeout` if the listen backlog is full, which happens when
/// the listening process is stopped.
fn connect_timeout(path: &Path, timeout: Duration) -> io::Result<UnixStream> {
    let (address, _directory) = socket_address(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // A zero timeout would mean no timeout.
    socket.set_write_timeout(Some(timeout.max(Duration::from_millis(1))))?;
    loop {
        match socket.connect(&address) {
            Ok(()) => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            Err(error) => return Err(error),
        }
    }
    socket.set_write_timeout(None)?;
    Ok(socket.into())
}

pub(crate) fn connect(path: &Path, timeout: Duration) -> io::Result<UnixStream> {
    let stream = connect_timeout(path, timeout)?;
    if !is_trusted(path, &stream) {
        let reason = "the socket belongs to a process of another user";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    Ok(stream)
}

/// Binds a listener, replacing a stale socket file that a crashed process has left.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    let (address, _directory) = socket_address(path)?;
    let listen = || -> io::Result<UnixListener> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        // The file inherits this mode. If a sandbox cannot set it, the handshake still rejects
        // other users.
        let _ = fchmod(&socket, Mode::RUSR | Mode::WUSR);
        socket.bind(&address)?;
        socket.listen(i32::MAX)?;
        Ok(socket.into())
    };
    match listen() {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_socket_file(path) => {
            match connect_timeout(path, Duration::ZERO) {
                Err(refused) if refused.kind() == io::ErrorKind::ConnectionRefused => {
                    std::fs::remove_file(path)?;
                    listen()
                }
                _ => Err(error),
            }
        }
        bound => bound,
    }
}

/// Whether `path` is a socket file. `connect` cannot tell, because it fails in the same way for a
/// regular file and for a stale socket.
pub(crate) fn is_socket_file(path: &Path) -> bool {
    let file = std::fs::metadata(path);
    abstract_name(path).is_none() && file.is_ok_and(|file| file.file_type().is_socket())
}

/// Accepts the next connection from a trusted peer, and drops the others.
pub(crate) fn accept(listener: &UnixListener, path: &Path) -> io::Result<UnixStream> {
    loop {
        let (stream, _) = listener.accept()?;
        if is_trusted(path, &stream) {
            return Ok(stream);
        }
    }
}

/// Returns the name of the abstract socket that `path` denotes, or `None` for a file system path.
pub(crate) fn abstract_name(path: &Path) -> Option<&OsStr> {
    let name = path.as_os_str().as_bytes().strip_prefix(b"@");
    name.map(OsStr::from_bytes)
}

/// The socket address for `path`. A path that is too long for the kernel is shortened through a
/// descriptor of its directory, which must stay open while the address is used.
fn socket_address(path: &Path) -> io::Result<(SockAddr, Option<File>)> {
    if let Some(name) = abstract_name(path) {
        let name = [b"\0", name.as_bytes()].concat();
        return Ok((SockAddr::unix(OsStr::from_bytes(&name))?, None));
    }
    match path.parent().zip(path.file_name()) {
        Some((parent, file)) if path.as_os_str().len() > SOCKET_PATH_MAX => {
            let directory = File::open(parent.join("."))?;
            let short = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string());
            let address = SockAddr::unix(short.join(file))?;
            Ok((address, Some(directory)))
        }
        _ => Ok((SockAddr::unix(path)?, None)),
    }
}

/// Returns whether every user has an id in this user namespace, as in the initial one.
fn maps_all_users() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Whether the peer is trusted. On an abstract socket, it must run as the same user. On a socket
/// file, the handshake authenticates it.
fn is_trusted(path: &Path, stream: &UnixStream) -> bool {
    let own_uid = rustix::process::geteuid().as_raw();
    let is_own = |user| user == own_uid && (user != OVERFLOW_UID || maps_all_users());
    abstract_name(path).is_none() || peer_uid(stream).is_ok_and(is_own)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::{Address, Listener};

    /// Binds a TCP listener on `host`, and returns it with its port.
    fn listen(host: &str) -> io::Result<(Listener, u16)> {
        let address = Address::Tcp(format!("{host}:0"));
        let listener = Listener::bind(&address).map_err(io::Error::other)?;
        let text = listener.address()?.to_string();
        let port = text.rsplit(':').next().unwrap().parse().unwrap();
        Ok((listener, port))
    }

    fn has_alias(host: &str, port: u16) -> bool {
        let address = SocketAddr::new(host.parse().unwrap(), port);
        connect_alias(address, Duration::from_secs(60)).is_some()
    }

    #[test]
    fn alias_reaches_only_the_server_on_that_address() {
        let (listener, port) = listen("127.0.0.1").unwrap();
        assert!(!has_alias("127.0.0.1", port), "the alias is not bound yet");
        let aliases = listener.bind_local_aliases();
        assert!(has_alias("127.0.0.1", port));
        // The alias must not apply to another loopback address, where a different server or a
        // tunnel can bind the same port.
        drop(TcpListener::bind(("127.0.0.2", port)).unwrap());
        assert!(!has_alias("127.0.0.2", port));
        drop(aliases);
        assert!(!has_alias("127.0.0.1", port), "the alias was dropped");
    }

    #[test]
    fn connecting_to_a_full_backlog_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let stopped = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        stopped.bind(&SockAddr::unix(&path).unwrap()).unwrap();
        stopped.listen(1).unwrap();
        let mut attempts = (0..10).map(|_| connect(&path, Duration::from_millis(10)));
        let error = attempts.find_map(Result::err).unwrap();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(bind(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn wildcard_alias_is_reachable_via_any_loopback_address() {
        for (wildcard, hosts) in [
            ("0.0.0.0", ["127.0.0.1", "127.0.1.1"]),
            ("[::]", ["::1", "127.0.0.1"]),
        ] {
            let Ok((listener, port)) = listen(wildcard) else {
                plurix_skip::skip("ipv6", format!("cannot listen on {wildcard}"));
                continue;
            };
            let _aliases = listener.bind_local_aliases();
            for host in hosts {
                assert!(has_alias(host, port), "{wildcard} via {host}");
            }
        }
    }
}
