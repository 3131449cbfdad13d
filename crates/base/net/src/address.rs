//! Page server addresses: a Unix socket, a TCP address, or a list of alternatives.

use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, io};

use plurix_wire::HostId;

/// The kernel's limit on the length of a Unix socket path, in bytes.
pub(crate) const SOCKET_PATH_MAX: usize = 107;

/// The address of a page server, or of a replicated group of page servers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Address {
    /// A Unix stream socket at this path. A leading `@` denotes an abstract socket, which connects
    /// only processes of the same user in the same network namespace.
    ///
    /// In text, `%`, `,` and bytes that are not UTF-8 are percent-encoded.
    Unix(PathBuf),
    /// A TCP address, `host:port`.
    Tcp(String),
    /// The addresses of several page servers, any of which may be the leader.
    Any(Vec<Self>),
}

/// The error returned when a string is not a valid [`Address`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid address '{text}': expected HOST:PORT, or unix:PATH for a local socket")]
pub struct AddressError {
    text: String,
}

impl Address {
    /// Returns the address of a Unix socket in `directory`, or of an abstract socket if that path
    /// would be too long.
    #[must_use]
    pub fn in_directory(directory: &Path) -> Self {
        let path = directory.join("socket");
        if path.as_os_str().len() <= SOCKET_PATH_MAX {
            return Self::Unix(path);
        }
        let mut hasher = DefaultHasher::new();
        std::path::absolute(&path).unwrap_or(path).hash(&mut hasher);
        Self::Unix(format!("@plurix-{:016x}", hasher.finish()).into())
    }

    /// Returns the individual addresses: those in [`Self::Any`], or else only `self`.
    #[must_use]
    pub fn into_vec(self) -> Vec<Self> {
        match self {
            Self::Any(addresses) => addresses,
            one => vec![one],
        }
    }

    /// Makes the paths of Unix sockets absolute, so that the address is valid in any working
    /// directory.
    #[must_use]
    pub fn absolute(self) -> Self {
        match self {
            Self::Unix(path) if crate::unix::abstract_name(&path).is_none() => {
                Self::Unix(std::path::absolute(&path).unwrap_or(path))
            }
            Self::Any(addresses) => Self::Any(addresses.into_iter().map(Self::absolute).collect()),
            other => other,
        }
    }

    /// Returns the local IP address that this machine uses to reach `self`.
    pub fn local_ip(&self) -> io::Result<IpAddr> {
        let text = match self {
            Self::Tcp(text) => text,
            Self::Any(addresses) => {
                // Prefer a remote address, because a local one only yields the loopback interface.
                let mut remote = addresses.iter().filter(|address| !address.is_local());
                let other = remote.next().or_else(|| addresses.first());
                return other.map_or(Ok(IpAddr::V4(Ipv4Addr::LOCALHOST)), Self::local_ip);
            }
            Self::Unix(_) => return Ok(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        };
        // Connecting a UDP socket selects a route without sending anything.
        let socket = match text.to_socket_addrs()?.next() {
            Some(SocketAddr::V6(_)) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?,
            _ => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
        };
        socket.connect(text)?;
        Ok(socket.local_addr()?.ip())
    }

    /// Replaces a wildcard IP address (`0.0.0.0` or `::`), which peers cannot connect to, with
    /// `host`.
    #[must_use]
    pub fn with_default_host(self, host: IpAddr) -> Self {
        let Self::Tcp(text) = &self else {
            return self;
        };
        match text.parse::<SocketAddr>() {
            Ok(wildcard) if wildcard.ip().is_unspecified() => {
                SocketAddr::new(host, wildcard.port()).into()
            }
            _ => self,
        }
    }

    /// Returns the host name or IP address as written, or an empty string if this is not a TCP
    /// address.
    pub fn host(&self) -> &str {
        match self {
            Self::Unix(_) | Self::Any(_) => "",
            Self::Tcp(text) => {
                let host = text.rsplit_once(':').map_or("", |(host, _)| host);
                host.trim_start_matches('[').trim_end_matches(']')
            }
        }
    }

    /// Whether only this machine can reach the address.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Unix(_) => true,
            Self::Any(addresses) => addresses.iter().all(Self::is_local),
            Self::Tcp(text) => text
                .to_socket_addrs()
                .is_ok_and(|mut addresses| addresses.all(|address| address.ip().is_loopback())),
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(address.to_string())
    }
}

impl From<&Path> for Address {
    fn from(path: &Path) -> Self {
        Self::Unix(path.to_owned())
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if text.contains(',')
            && let Ok(addresses) = text.split(',').map(str::parse).collect()
        {
            return Ok(Self::Any(addresses));
        }
        let error = || AddressError {
            text: text.to_owned(),
        };
        match text.strip_prefix("unix:") {
            Some("") => return Err(error()),
            Some(path) => return Ok(Self::Unix(percent_decode(path))),
            None if text.starts_with(['/', '.']) => return Ok(Self::Unix(percent_decode(text))),
            None => {}
        }
        let (host, port) = text.rsplit_once(':').ok_or_else(error)?;
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let is_host = !bare.is_empty() && !bare.contains(',');
        let is_valid_host = is_host && (!bare.contains(':') || bare.parse::<IpAddr>().is_ok());
        if !is_valid_host || port.parse::<u16>().is_err() {
            return Err(error());
        }
        Ok(Self::Tcp(text.to_owned()))
    }
}

/// Returns the id of this host, derived from the kernel's boot id and the network namespace.
/// Containers with their own network therefore count as separate hosts.
#[must_use]
pub fn host_id() -> HostId {
    let boot = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let namespace = std::fs::read_link("/proc/thread-self/ns/net").unwrap_or_default();
    let mut hasher = DefaultHasher::new();
    (boot, namespace).hash(&mut hasher);
    HostId(hasher.finish())
}

/// Decodes the percent-escapes for `%`, `,` and non-ASCII bytes in a socket path. Any other `%` is
/// taken literally.
fn percent_decode(text: &str) -> PathBuf {
    let mut parts = text.split('%');
    let mut path = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let hex = part.get(..2);
        let byte = hex.and_then(|hex| u8::from_str_radix(hex, 16).ok());
        let (byte, rest) = match byte {
            Some(byte @ (b'%' | b',' | 0x80..)) => (byte, &part[2..]),
            _ => (b'%', part),
        };
        path.push(byte);
        path.extend_from_slice(rest.as_bytes());
    }
    OsString::from_vec(path).into()
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => {
                f.write_str("unix:")?;
                for chunk in path.as_os_str().as_bytes().utf8_chunks() {
                    f.write_str(&chunk.valid().replace('%', "%25").replace(',', "%2C"))?;
                    for byte in chunk.invalid() {
                        write!(f, "%{byte:02X}")?;
                    }
                }
                Ok(())
            }
            Self::Tcp(text) => f.write_str(text),
            Self::Any(addresses) => {
                let texts: Vec<_> = addresses.iter().map(Self::to_string).collect();
                f.write_str(&texts.join(","))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip_through_text() {
        for text in [
            "127.0.0.1:7000",
            "[::1]:7000",
            "node-3:80",
            "unix:/run/p.sock",
            "unix:@p",
            "one:7700,unix:/run/two,[::1]:9",
        ] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
        assert_eq!("/run/p".parse(), Ok(Address::Unix("/run/p".into())));
    }

    #[test]
    fn any_socket_path_survives_conversion_to_text() {
        for path in [
            &b"caf\xe9/s"[..],
            b"a,./b",
            b"a,b:1",
            b"5%2C%",
            "é".as_bytes(),
        ] {
            let one = Address::Unix(OsString::from_vec(path.to_vec()).into());
            for address in [Address::Any(vec![one.clone(), one.clone()]), one] {
                assert_eq!(address.to_string().parse(), Ok(address));
            }
        }
        assert_eq!("unix:a%20%".parse(), Ok(Address::Unix("a%20%".into())));
    }

    #[test]
    fn rejects_invalid_addresses() {
        for text in [
            "",
            "host",
            "host:",
            ":80",
            "host:99999",
            "a:b:1",
            "unix:",
            "a:1,b",
            ",a:1",
        ] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }
}
