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

/// Copies the messages in the queue of `socket`, and adds the files in them to `collector`.
pub(super) fn capture(
    socket: &OwnedFd,
    inode: Inode,
    class: Class,
    collector: &mut Collector,
    process: &mut Target<'_>,
) -> Result<Vec<Message>> {
    // Only the owner of a PID namespace can send a message in the name of another process.
    let loses_credentials = !is_isolated()
        && options::get(socket, (SOL_SOCKET, SO_PASSCRED)).is_ok_and(|it: c_int| it != 0);
    // Ask for the sender of each message, but not for a pidfd that each peek would create.
    let options = [
        (PEEK_OFFSET, -1),
        ((SOL_SOCKET, SO_PASSCRED), 1),
        ((SOL_SOCKET, SO_PASSPIDFD), 0),
    ];
    let _options = Override::new(socket, &options);
    let parts = peek_queue(socket, class)?;

    // The kernel shows an empty datagram only once, unless it is the first in the queue.
    let unreadable = &mut process.file_calls.sockets.unreadable;
    if parts.is_empty() {
        unreadable.remove(&inode);
    } else if unreadable.contains(&inode) {
        return unsupported("has an unread empty datagram in a socket");
    } else if parts[1..].iter().any(|part| part.data.is_empty()) {
        unreadable.insert(inode);
    }

    let mut messages = Vec::new();
    for Part { data, details } in parts {
        let sender_pid = details.sender_pid.unwrap_or(0);
        if sender_pid != 0 && loses_credentials {
            let text = format!("has a queued message with credentials{NAMESPACE_REMEDY}");
            return unsupported(text);
        }
        let add = |file| collector.add_in_flight(file, process);
        messages.push(Message {
            data: data.into(),
            sender: Address::parse(&details.sender),
            sender_pid,
            files: details.files.into_iter().map(add).collect::<Result<_>>()?,
        });
    }
    Ok(messages)
}

/// Copies the queue of a socket of any type, or refuses the checkpoint.
fn peek_queue(socket: &OwnedFd, class: Class) -> Result<Vec<Part>> {
    let parts = match class.kind {
        SOCK_STREAM => peek_stream(socket),
        // Peeking would consume a pending error.
        _ if !is_ready(socket, PollFlags::ERR) => peek_datagrams(socket, class),
        _ if unread(socket) == 0 => Ok(Vec::new()),
        _ => return unsupported("has a socket with both unread datagrams and an error"),
    };
    parts.or_else(|error| unsupported(format!("has a socket whose queue cannot be read: {error}")))
}

/// The result of one peek.
struct Part {
    data: Vec<u8>,
    details: Peeked,
}

/// Copies up to `length` bytes from `offset` in the queue on. The offset -1 is the queue's start.
fn peek_at(socket: &OwnedFd, offset: c_int, length: usize) -> io::Result<Part> {
    options::set(socket, PEEK_OFFSET, offset)?;
    let mut data = vec![0; length];
    let details = peek(socket, &mut data)?;
    data.truncate(details.length);
    Ok(Part { data, details })
}

/// Copies the queue of a stream socket. A new part starts wherever files are attached.
fn peek_stream(socket: &OwnedFd) -> io::Result<Vec<Part>> {
    // Reading beyond the end would consume a pending error.
    let end = unread(socket);
    let mut offset = 0;
    let mut parts = Vec::new();
    while offset < end {
        let mut part = peek_at(socket, offset as c_int, end - offset)?;
        // The kernel joins a message that has files to the preceding data.
        if !part.details.files.is_empty() {
            options::set(socket, PEEK_OFFSET, offset as c_int)?;
            if let start @ 1.. = last_message_start(socket, part.data.len())? {
                part.data.truncate(start);
                part.details.files.clear();
            }
        }
        offset += part.data.len().max(1);
        parts.push(part);
    }
    Ok(parts)
}

/// Copies each datagram in the queue.
fn peek_datagrams(socket: &OwnedFd, class: Class) -> io::Result<Vec<Part>> {
    let mut parts = Vec::new();
    let mut end = 0;
    loop {
        let offset = if parts.is_empty() { -1 } else { end };
        // A peek without a buffer reports the length of the datagram.
        let part = match peek_at(socket, offset, 0) {
            Err(error) if matches!(error.raw_os_error(), Some(EAGAIN | ENOTCONN)) => {
                return Ok(parts);
            }
            // Only the credentials distinguish an empty message from the end of the connection.
            Ok(probe) if class.kind == SOCK_SEQPACKET && probe.details.sender_pid.is_none() => {
                return Ok(parts);
            }
            Ok(probe) if probe.details.length > 0 => {
                let length = probe.details.length;
                // Close the descriptors from this peek, because the next one receives them again.
                drop(probe);
                peek_at(socket, offset, length)?
            }
            empty => empty?,
        };
        end += part.data.len() as c_int;
        parts.push(part);
    }
}
