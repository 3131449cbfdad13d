//! Sockets. A socket with a peer prevents a checkpoint, because the peer cannot be rolled back.

use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;

use rustix::event::{PollFd, PollFlags, poll};
use serde::{Deserialize, Serialize};

use super::{Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result, unsupported};
use crate::tracer::Target;

/// An empty end of a socket pair whose other end is closed. The Java runtime keeps one.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Socket;

impl Kind for Socket {
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        let is_socket = file.metadata.file_type().is_socket();
        if is_socket && !file.duplicate().is_ok_and(|it| is_orphaned(it.into())) {
            return unsupported("has a socket open");
        }
        Ok(is_socket)
    }

    fn capture(_: &OpenFile, _: &mut Target<'_>) -> Result<Self> {
        Ok(Self)
    }

    fn create(&self, _: &Creation<'_>) -> Result<OwnedFd> {
        Ok(UnixStream::pair().context(RESTORE)?.0.into())
    }
}

fn is_orphaned(socket: OwnedFd) -> bool {
    let stream = UnixStream::from(socket);
    let mut fds = [PollFd::new(&stream, PollFlags::empty())];
    stream.peer_addr().is_ok_and(|it| it.is_unnamed())
        && poll(&mut fds, Some(&Default::default()))
            .is_ok_and(|_| fds[0].revents() == PollFlags::HUP)
        && rustix::io::ioctl_fionread(&stream) == Ok(0)
}
