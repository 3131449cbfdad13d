//! The standard input of this process, for a program that runs elsewhere: all of it, if somebody has given some.

use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};

/// A pipe from which nothing comes for so long was only inherited.
const PIPE_TIMEOUT: Duration = Duration::from_millis(300);

/// Reads it, unless it is a terminal, or a pipe from which nothing comes.
pub(crate) fn read_all() -> io::Result<Vec<u8>> {
    let input = io::stdin();
    if input.is_terminal() {
        return Ok(Vec::new());
    }
    // A process without a standard input has none to give.
    let Ok(kind) = fstat(input.as_fd()).map(|stat| FileType::from_raw_mode(stat.st_mode)) else {
        return Ok(Vec::new());
    };
    if kind != FileType::RegularFile {
        let timeout = Timespec::try_from(PIPE_TIMEOUT).map_err(io::Error::other)?;
        let mut input = [PollFd::new(&input, PollFlags::IN)];
        if poll(&mut input, Some(&timeout))? == 0 {
            return Ok(Vec::new());
        }
    }
    let mut bytes = Vec::new();
    input.lock().read_to_end(&mut bytes)?;
    Ok(bytes)
}
