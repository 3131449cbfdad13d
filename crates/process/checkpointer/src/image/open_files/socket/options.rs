//! Socket options and filters. Only values that differ from those of a new socket are saved, so the
//! others follow the defaults of the host that restores the job.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

use libc::*;
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes as _;

use super::{CAPTURE, Class, word};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::socket::{OptionId, option, set_option};

pub(super) const SEND_BUFFER: OptionId = (SOL_SOCKET, SO_SNDBUF);
pub(super) const RECEIVE_BUFFER: OptionId = (SOL_SOCKET, SO_RCVBUF);
/// Since Linux 5.15. Its two bits turn off the autotuning of the send and receive buffers.
pub(super) const BUFFER_LOCK: OptionId = (SOL_SOCKET, SO_BUF_LOCK);
pub(super) const SEND_LOCK: c_int = 1;
const RECEIVE_LOCK: c_int = 2;
pub(super) const BOTH_LOCKS: c_int = SEND_LOCK | RECEIVE_LOCK;
pub(super) const PEEK_OFFSET: OptionId = (SOL_SOCKET, SO_PEEK_OFF);
/// The value of [`PEEK_OFFSET`] with which each peek starts at the front of the queue.
pub(super) const NO_PEEK_OFFSET: c_int = -1;
const VALUE_BYTES_MAX: u32 = 64;

/// The options in which an accepted TCP socket reports properties of the SYN, and not settings.
const TCP_SYN_PROPERTIES: [OptionId; 3] = [
    (SOL_IP, IP_MULTICAST_TTL),
    (SOL_IPV6, IPV6_MULTICAST_IF),
    (SOL_IPV6, IPV6_MULTICAST_HOPS),
];

/// The options that determine which addresses a socket can have.
const BEFORE_BIND: [OptionId; 2] = [(SOL_IPV6, IPV6_V6ONLY), (SOL_SOCKET, SO_BINDTODEVICE)];

/// The other options by level. An option precedes those that it changes as a side effect.
#[rustfmt::skip]
const AFTER_BIND: [(c_int, &[c_int]); 6] = [
    (SOL_IP, &[
        IP_TOS, IP_TTL, IP_OPTIONS, IP_RECVOPTS, IP_RETOPTS, IP_PKTINFO, IP_MTU_DISCOVER,
        IP_RECVERR, IP_RECVTTL, IP_RECVTOS, IP_FREEBIND, IP_TRANSPARENT, IP_RECVORIGDSTADDR,
        IP_MINTTL, IP_BIND_ADDRESS_NO_PORT, IP_MULTICAST_IF, IP_MULTICAST_TTL, IP_MULTICAST_LOOP,
        IP_MULTICAST_ALL, IP_UNICAST_IF,
    ]),
    (SOL_IPV6, &[
        IPV6_UNICAST_HOPS, IPV6_MULTICAST_LOOP, IPV6_MTU_DISCOVER, IPV6_RECVERR, IPV6_RECVPKTINFO,
        IPV6_RECVHOPLIMIT, IPV6_RECVTCLASS, IPV6_TCLASS, IPV6_DONTFRAG, IPV6_RECVORIGDSTADDR,
        IPV6_MULTICAST_IF, IPV6_MULTICAST_HOPS, IPV6_UNICAST_IF,
    ]),
    (SOL_TCP, &[
        TCP_NODELAY, TCP_CORK, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT, TCP_SYNCNT, TCP_LINGER2,
        TCP_DEFER_ACCEPT, TCP_CONGESTION, TCP_USER_TIMEOUT, TCP_FASTOPEN, TCP_NOTSENT_LOWAT,
        TCP_THIN_LINEAR_TIMEOUTS, TCP_INQ, TCP_ULP,
    ]),
    (SOL_UDP, &[UDP_CORK, UDP_SEGMENT, UDP_GRO]),
    (SOL_NETLINK, &[
        NETLINK_PKTINFO, NETLINK_BROADCAST_ERROR, NETLINK_NO_ENOBUFS, NETLINK_CAP_ACK,
        NETLINK_EXT_ACK, NETLINK_GET_STRICT_CHK,
    ]),
    (SOL_SOCKET, &[
        SO_REUSEADDR, SO_REUSEPORT, SO_DONTROUTE, SO_BROADCAST, SO_KEEPALIVE, SO_OOBINLINE,
        SO_NO_CHECK, SO_PRIORITY, SO_LINGER, SO_PASSCRED, SO_PASSSEC, SO_PASSPIDFD, SO_RCVLOWAT,
        SO_RCVTIMEO, SO_SNDTIMEO, SO_TIMESTAMP, SO_TIMESTAMPNS, SO_TIMESTAMPING, SO_MARK,
        SO_RXQ_OVFL, SO_PEEK_OFF, SO_LOCK_FILTER, SO_BUSY_POLL, SO_MAX_PACING_RATE, SO_ZEROCOPY,
        SO_SNDBUF, SO_RCVBUF, SO_BUF_LOCK,
    ]),
];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Options {
    pub(super) changed: BTreeMap<OptionId, Vec<u8>>,
    /// A classic BPF program.
    filter: Vec<u8>,
}

impl Options {
    /// Reads the classic BPF filter of `socket`, and the options that the program has changed.
    /// Those are found by comparison with a new socket of the same `class`. The other options are
    /// not saved, so that they follow the defaults of the host that restores the job.
    pub(super) fn capture(socket: &OwnedFd, class: Class) -> Result<Self> {
        // The kernel returns a classic filter, or an empty one, but fails for an eBPF filter.
        let Ok(filter) = option(socket, (SOL_SOCKET, SO_GET_FILTER), BPF_MAXINSNS as u32) else {
            return unsupported("has a socket with an eBPF filter");
        };

        let new_socket = class.open().context(CAPTURE)?;
        let buffer_locks = get(socket, BUFFER_LOCK).unwrap_or(0);
        let mut changed = BTreeMap::new();
        for id in after_bind().chain(BEFORE_BIND) {
            let Some(value) = read(socket, id) else {
                // This socket does not have the option.
                continue;
            };
            let is_set_by_program = match id {
                // TCP tunes the buffer sizes itself, so a difference proves nothing. The kernel
                // locks a size when the program sets it.
                SEND_BUFFER if is_tcp(class) => buffer_locks & SEND_LOCK != 0,
                RECEIVE_BUFFER if is_tcp(class) => buffer_locks & RECEIVE_LOCK != 0,
                _ if is_tcp(class) && TCP_SYN_PROPERTIES.contains(&id) => false,
                _ => read(&new_socket, id).as_ref() != Some(&value),
            };
            if is_set_by_program {
                changed.insert(id, value);
            }
        }
        Ok(Self { changed, filter })
    }

    /// Sets the options that determine which addresses the unbound `socket` can have.
    pub(super) fn restore_before_bind(&self, socket: &OwnedFd) -> io::Result<()> {
        for (id, value) in &self.changed {
            if BEFORE_BIND.contains(id) {
                write(socket, *id, value)?;
            }
        }
        Ok(())
    }

    /// Returns the size in bytes of the receive buffer, if the program has fixed it.
    pub(super) fn fixed_receive_buffer(&self) -> Option<c_int> {
        let value = self.changed.get(&RECEIVE_BUFFER)?;
        Some(word(value, 0) as c_int)
    }

    /// Attaches the saved classic BPF filter, if there is one, to `socket`.
    pub(super) fn attach_filter(&self, socket: &OwnedFd) -> io::Result<()> {
        if self.filter.is_empty() {
            return Ok(());
        }
        let length = self.filter.len() / size_of::<sock_filter>();
        // This is a `struct sock_fprog`: the number of instructions, and their address.
        let program = [length, self.filter.as_ptr() as usize];
        set_option(socket, (SOL_SOCKET, SO_ATTACH_FILTER), program.as_bytes())
    }

    /// Gives the bound `socket` its saved filter and options. Returns a warning for each value that
    /// this host rejects.
    pub(super) fn restore(&self, socket: &OwnedFd, class: Class) -> io::Result<Vec<String>> {
        self.attach_filter(socket)?;

        let mut warnings = Vec::new();
        for id @ (level, name) in after_bind() {
            // The restore may have enabled these two to bind the socket.
            let is_reuse_option = matches!(id, (SOL_SOCKET, SO_REUSEADDR | SO_REUSEPORT));
            let value = match self.changed.get(&id) {
                Some(set_by_program) => &set_by_program[..],
                // The program had it off, so turn it off again.
                None if is_reuse_option && class.family != AF_UNIX => &[0; 4],
                // The option keeps this host's default.
                None => continue,
            };
            if let Err(error) = write(socket, id, value) {
                let text = format!("cannot restore socket option {name} at level {level}: {error}");
                warnings.push(text);
            }
        }
        Ok(warnings)
    }
}

fn is_tcp(class: Class) -> bool {
    (class.kind, class.protocol) == (SOCK_STREAM, IPPROTO_TCP)
}

fn after_bind() -> impl Iterator<Item = OptionId> {
    let levels = AFTER_BIND.iter();
    levels.flat_map(|(level, names)| names.iter().map(|it| (*level, *it)))
}

fn read(socket: &OwnedFd, id: OptionId) -> Option<Vec<u8>> {
    option(socket, id, VALUE_BYTES_MAX).ok()
}

/// Sets an option so that [`read`] returns `value`.
fn write(socket: &OwnedFd, id: OptionId, value: &[u8]) -> io::Result<()> {
    match id {
        // The kernel doubles these values.
        SEND_BUFFER | RECEIVE_BUFFER => set_option(socket, id, (word(value, 0) / 2).as_bytes()),
        _ => set_option(socket, id, value),
    }
}

pub(super) fn get(socket: &OwnedFd, id: OptionId) -> io::Result<c_int> {
    option(socket, id, 4).map(|it| word(&it, 0) as c_int)
}

pub(super) fn set(socket: &OwnedFd, id: OptionId, value: c_int) -> io::Result<()> {
    write(socket, id, value.as_bytes())
}

/// Changes integer options until it is dropped. Options that the socket lacks are ignored.
pub(super) struct Override<'a> {
    socket: &'a OwnedFd,
    former: Vec<(OptionId, c_int)>,
}

impl<'a> Override<'a> {
    /// Temporarily gives `socket` the option `values`. Dropping the returned guard restores the
    /// former ones. An option that cannot be read or set is skipped, because not every kernel and
    /// every kind of socket has it.
    pub(super) fn new(socket: &'a OwnedFd, values: &[(OptionId, c_int)]) -> Self {
        let mut former = Vec::new();
        for &(id, value) in values {
            if let Ok(old) = get(socket, id)
                && set(socket, id, value).is_ok()
            {
                former.push((id, old));
            }
        }
        Self { socket, former }
    }

    /// Gives a buffer the largest size that a program can request.
    pub(super) fn enlarge(socket: &'a OwnedFd, buffer: OptionId) -> Self {
        Self::new(socket, &[(BUFFER_LOCK, BOTH_LOCKS), (buffer, c_int::MAX)])
    }
}

impl Drop for Override<'_> {
    fn drop(&mut self) {
        for (id, value) in self.former.iter().rev() {
            let _ = set(self.socket, *id, *value);
        }
    }
}
