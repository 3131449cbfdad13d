//! Captures this process's standard input for a job that runs on other stations.

use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};

/// A pipe that delivers no data within this time is assumed to be merely inherited, and is ignored.
const PIPE_TIMEOUT: Duration = Duration::from_millis(300);

/// Reads standard input to the end. Returns no bytes if it is a terminal or an idle pipe.
pub(crate) fn read_all() -> io::Result<Vec<u8>> {
    let input = io::stdin();
    if input.is_terminal() {
        return Ok(Vec::new());
    }
    // Treat a closed standard input as empty.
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
