//! Copies the receive queue of a Unix or UDP socket with `SO_PEEK_OFF`, which leaves it unchanged.

use std::io;
use std::os::fd::OwnedFd;

use bytes::Bytes;
use libc::*;
use rustix::event::PollFlags;
use serde::{Deserialize, Serialize};

use super::options::{self, Override, PEEK_OFFSET};
use super::{Address, Class, Collector, Inode, is_ready, unread};
use crate::error::{NAMESPACE_REMEDY, Result, unsupported};
use crate::sys::namespaces::is_isolated;
use crate::sys::socket::{Peeked, last_message_start, peek};
use crate::tracer::Target;

/// A datagram, or a part of a stream.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Message {
    pub(super) data: Bytes,
    pub(super) sender: Address,
    /// The process in `SCM_CREDENTIALS`, or 0.
    pub(super) sender_pid: i32,
    /// The indexes of the open file descriptions in `SCM_RIGHTS`.
    pub(super) files: Vec<usize>,
}

pub(super) fn capture(
    socket: &OwnedFd,
    inode: Inode,
    class: Class,
    collector: &mut Collector,
    job: &mut Target<'_>,
) -> Result<Vec<Message>> {
    // Only the owner of a PID namespace can send a message in the name of another process.
    let loses_credentials = !is_isolated()
        && options::get(socket, (SOL_SOCKET, SO_PASSCRED)).is_ok_and(|it: c_int| it != 0);
    let options = [
        (PEEK_OFFSET, -1),
        ((SOL_SOCKET, SO_PASSCRED), 1),
        ((SOL_SOCKET, SO_PASSPIDFD), 0),
    ];
    let _options = Override::new(socket, &options);
    let parts = match class.kind {
        SOCK_STREAM => peek_stream(socket),
        // Peeking would consume a pending error.
        _ if !is_ready(socket, PollFlags::ERR) => peek_datagrams(socket, class),
        _ if unread(socket) == 0 => Ok(Vec::new()),
        _ => return unsupported("has a socket with both unread datagrams and an error"),
    };
    let parts = parts.or_else(|error| {
        unsupported(format!("has a socket whose queue cannot be read: {error}"))
    })?;

    // The kernel shows an empty datagram only once, unless it is the first in the queue.
    let unreadable = &mut job.file_calls.sockets.unreadable;
    if parts.is_empty() {
        unreadable.remove(&inode);
    } else if unreadable.contains(&inode) {
        return unsupported("has an unread empty datagram in a socket");
    } else if parts[1..].iter().any(|it| it.0.is_empty()) {
        unreadable.insert(inode);
    }

    let describe = |(data, it): (Vec<u8>, Peeked)| {
        if it.sender_pid.is_some_and(|it| it != 0) && loses_credentials {
            let text = format!("has a queued message with credentials{NAMESPACE_REMEDY}");
            return unsupported(text);
        }
        let add = |file| collector.add_in_flight(file, job);
        Ok(Message {
            data: data.into(),
            sender: Address::parse(&it.sender),
            sender_pid: it.sender_pid.unwrap_or(0),
            files: it.files.into_iter().map(add).collect::<Result<_>>()?,
        })
    };
    parts.into_iter().map(describe).collect()
}

fn peek_at(socket: &OwnedFd, offset: c_int, length: usize) -> io::Result<(Vec<u8>, Peeked)> {
    options::set(socket, PEEK_OFFSET, offset)?;
    let mut data = vec![0; length];
    let peeked = peek(socket, &mut data)?;
    data.truncate(peeked.length);
    Ok((data, peeked))
}

fn peek_stream(socket: &OwnedFd) -> io::Result<Vec<(Vec<u8>, Peeked)>> {
    // Reading beyond the end would consume a pending error.
    let (mut parts, mut offset, end) = (Vec::new(), 0, unread(socket));
    while offset < end {
        let mut part = peek_at(socket, offset as c_int, end - offset)?;
        // The kernel joins a message that has files to the preceding data.
        if !part.1.files.is_empty() {
            options::set(socket, PEEK_OFFSET, offset as c_int)?;
            if let start @ 1.. = last_message_start(socket, part.0.len())? {
                part.0.truncate(start);
                part.1.files.clear();
            }
        }
        offset += part.0.len().max(1);
        parts.push(part);
    }
    Ok(parts)
}

fn peek_datagrams(socket: &OwnedFd, class: Class) -> io::Result<Vec<(Vec<u8>, Peeked)>> {
    let (mut parts, mut end) = (Vec::new(), 0);
    loop {
        let offset = if parts.is_empty() { -1 } else { end };
        let part = match peek_at(socket, offset, 0) {
            Err(error) if matches!(error.raw_os_error(), Some(EAGAIN | ENOTCONN)) => {
                return Ok(parts);
            }
            // Only the credentials distinguish an empty message from the end of the connection.
            Ok((_, it)) if class.kind == SOCK_SEQPACKET && it.sender_pid.is_none() => {
                return Ok(parts);
            }
            Ok((_, it)) if it.length > 0 => peek_at(socket, offset, it.length)?,
            empty => empty?,
        };
        end += part.0.len() as c_int;
        parts.push(part);
    }
}
