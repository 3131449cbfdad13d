//! Copies the receive queue of a Unix or UDP socket with `SO_PEEK_OFF`, which leaves it unchanged.
//!
//! The *job* is the tree of processes that is checkpointed. It is *isolated* if it has its own PID
//! namespace. A *part* is the result of one peek: a datagram, or a piece of a stream.

use std::io;
use std::os::fd::OwnedFd;

use bytes::Bytes;
use libc::*;
use rustix::event::PollFlags;
use serde::{Deserialize, Serialize};

use super::options::{self, NO_PEEK_OFFSET, Override, PEEK_OFFSET};
use super::{Address, Class, Collector, Inode, is_ready, unread};
use crate::error::{NAMESPACE_REMEDY, Result, unsupported};
use crate::sys::namespaces::are_permitted;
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

/// Copies the unread messages of a Unix or UDP `socket`, without consuming them. Files that they
/// carry with `SCM_RIGHTS` are added to `collector`. Refuses the checkpoint if a message may have
/// been missed, or has credentials that a restore could not reproduce.
pub(super) fn capture(
    socket: &OwnedFd,
    inode: Inode,
    class: Class,
    collector: &mut Collector,
    process: &mut Target<'_>,
) -> Result<Vec<Message>> {
    // A restore sends each message again. It can do so in the name of the original sender only in
    // the job's own PID namespace, which matters if the program asks for credentials.
    let loses_credentials = !are_permitted()
        && options::get(socket, (SOL_SOCKET, SO_PASSCRED)).is_ok_and(|it: c_int| it != 0);
    // While peeking, turn off the program's peek offset, and ask for the sender of each message,
    // but not for a pidfd that each peek would create. The guard restores the options.
    let while_peeking = [
        (PEEK_OFFSET, NO_PEEK_OFFSET),
        ((SOL_SOCKET, SO_PASSCRED), 1),
        ((SOL_SOCKET, SO_PASSPIDFD), 0),
    ];
    let _guard = Override::new(socket, &while_peeking);
    let parts = peek_queue(socket, class)?;
    check_and_note_empty_datagrams(&parts, inode, process)?;

    let mut messages = Vec::new();
    for Part { data, details } in parts {
        let sender_pid = details.sender_pid.unwrap_or(0);
        if sender_pid != 0 && loses_credentials {
            let text = format!("has a queued message with credentials{NAMESPACE_REMEDY}");
            return unsupported(text);
        }
        // The collector captures each passed file, and returns the index of its description.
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

/// Refuses the checkpoint if the peeked `parts` of socket `inode` may lack an empty datagram.
///
/// Once an empty datagram has been peeked at, the kernel skips it in all later peeks with an
/// offset. Only the first datagram in the queue can be peeked at without an offset. So a capture
/// that sees an empty datagram after the first succeeds, but marks the socket. Later captures are
/// refused, until one finds the queue empty and removes the mark.
fn check_and_note_empty_datagrams(
    parts: &[Part],
    inode: Inode,
    process: &mut Target<'_>,
) -> Result<()> {
    // This set persists from one capture to the next.
    let marked = &mut process.file_calls.sockets.may_hide_datagrams;
    let [_first, others @ ..] = parts else {
        marked.remove(&inode);
        return Ok(());
    };
    if marked.contains(&inode) {
        return unsupported("has an unread empty datagram in a socket");
    }
    if others.iter().any(|part| part.data.is_empty()) {
        marked.insert(inode);
    }
    Ok(())
}

/// Copies the receive queue of a stream or datagram socket, without consuming it. Refuses the
/// checkpoint if that is impossible.
fn peek_queue(socket: &OwnedFd, class: Class) -> Result<Vec<Part>> {
    let parts = if class.kind == SOCK_STREAM {
        peek_stream(socket)
    } else if is_ready(socket, PollFlags::ERR) {
        // Peeking at datagrams would consume the pending error.
        if has_datagrams(socket) {
            return unsupported("has a socket with both unread datagrams and an error");
        }
        Ok(Vec::new())
    } else {
        peek_datagrams(socket, class)
    };
    parts.or_else(|error| unsupported(format!("has a socket whose queue cannot be read: {error}")))
}

fn has_datagrams(socket: &OwnedFd) -> bool {
    // The first datagram may be empty. After a shutdown, even an empty queue is readable.
    unread(socket) > 0 || (is_ready(socket, PollFlags::IN) && !is_ready(socket, PollFlags::RDHUP))
}

/// The result of one peek.
struct Part {
    data: Vec<u8>,
    details: Peeked,
}

/// Copies up to `length` bytes from `offset` in the queue on, which may be [`NO_PEEK_OFFSET`].
fn peek_at(socket: &OwnedFd, offset: c_int, length: usize) -> io::Result<Part> {
    options::set(socket, PEEK_OFFSET, offset)?;
    let mut data = vec![0; length];
    let details = peek(socket, &mut data)?;
    data.truncate(details.length);
    Ok(Part { data, details })
}

/// Copies the receive queue of a Unix stream socket, without consuming it. The data is split into
/// parts so that each message that carries files starts a part, and a restore can attach the files
/// at the same position.
fn peek_stream(socket: &OwnedFd) -> io::Result<Vec<Part>> {
    // Stop at the end of the data, because peeking beyond it would consume a pending error.
    let end = unread(socket);
    let mut offset = 0;
    let mut parts = Vec::new();
    while offset < end {
        let part = peek_stream_part(socket, offset as c_int, end - offset)?;
        // Advance even after an empty result, so that the loop ends.
        offset += part.data.len().max(1);
        parts.push(part);
    }
    Ok(parts)
}

/// Copies up to `length` bytes of a Unix stream from `offset` on. The result is either one message
/// with its files, or data without files.
fn peek_stream_part(socket: &OwnedFd, offset: c_int, length: usize) -> io::Result<Part> {
    let mut part = peek_at(socket, offset, length)?;
    if part.details.files.is_empty() {
        return Ok(part);
    }

    // A peek ends after a message with files, but includes the data before it. Rewind the offset,
    // because `last_message_start` peeks at the same bytes again to find where that message starts.
    options::set(socket, PEEK_OFFSET, offset)?;
    let bytes_before_message = last_message_start(socket, part.data.len())?;
    if bytes_before_message > 0 {
        // Leave the message and its files to the next part.
        part.data.truncate(bytes_before_message);
        part.details.files.clear();
    }
    Ok(part)
}

/// Copies each datagram in the receive queue of `socket`, without consuming it. `SO_PEEK_OFF`
/// selects a datagram by the total length of those before it.
fn peek_datagrams(socket: &OwnedFd, class: Class) -> io::Result<Vec<Part>> {
    let mut parts = Vec::new();
    let mut bytes_peeked = 0;
    // A peek with an offset skips empty datagrams that were peeked at before. So the first peek has
    // no offset, and finds even one that an earlier capture has seen. For the same reason, the loop
    // progresses although an empty datagram does not advance the offset.
    let mut offset = NO_PEEK_OFFSET;
    while let Some(part) = peek_datagram(socket, class, offset)? {
        bytes_peeked += part.data.len() as c_int;
        offset = bytes_peeked;
        parts.push(part);
    }
    Ok(parts)
}

/// Copies the datagram at `offset` in the receive queue. Returns `None` at the end of the queue.
fn peek_datagram(socket: &OwnedFd, class: Class, offset: c_int) -> io::Result<Option<Part>> {
    // A probe without a buffer reports the length of the datagram.
    let probe = match peek_at(socket, offset, 0) {
        Ok(probe) => probe,
        // There are no more datagrams, or a `SOCK_SEQPACKET` socket is not connected.
        Err(error) if matches!(error.raw_os_error(), Some(EAGAIN | ENOTCONN)) => return Ok(None),
        Err(error) => return Err(error),
    };
    // The end of a connection looks like an empty message, but has no sender's credentials. Every
    // real message has them, because `capture` has enabled `SO_PASSCRED`.
    if class.kind == SOCK_SEQPACKET && probe.details.sender_pid.is_none() {
        return Ok(None);
    }

    let length = probe.details.length;
    if length == 0 {
        return Ok(Some(probe));
    }
    // Each peek duplicates the files that the datagram carries, so close these copies.
    drop(probe);
    peek_at(socket, offset, length).map(Some)
}
