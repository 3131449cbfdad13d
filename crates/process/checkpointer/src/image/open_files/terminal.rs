//! The two sides of a [pseudo-terminal](crate::image::terminals).

use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use libc::{major, minor};
use serde::{Deserialize, Serialize};

use super::{CAPTURE, Creation, Kind, OpenFile, ProcessFd, RESTORE};
use crate::error::{Context as _, Result};
use crate::image::terminals::{SLAVE_MAJOR, open_slave};
use crate::sys;
use crate::sys::descriptors::TIOCGDEV;
use crate::tracer::Target;

const DEV_TTY: u64 = libc::makedev(5, 0);
const DEV_PTMX: u64 = libc::makedev(5, 2);

/// A side of the terminal with some index in `/dev/pts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Terminal {
    /// The master. Its descriptor is known only during the capture.
    Master(u32, #[serde(skip)] ProcessFd),
    Slave(u32),
    /// A slave whose master has been closed.
    HungUp,
}

impl Kind for Terminal {
    /// Recognizes either side of a pseudo-terminal, and `/dev/tty`. Refuses an `O_PATH` descriptor.
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        let device = file.metadata.rdev();
        let is_terminal = file.metadata.file_type().is_char_device()
            && (matches!(device, DEV_TTY | DEV_PTMX) || major(device) == SLAVE_MAJOR);
        if is_terminal && file.is_path_only() {
            return file.refuse();
        }
        Ok(is_terminal)
    }

    /// Determines whether `file` is the master or the slave of a pseudo-terminal, and the
    /// terminal's index in `/dev/pts`. A slave whose master is closed is saved as `HungUp`. The
    /// terminal's modes and data are captured later.
    fn capture(file: &OpenFile, _: &mut Target<'_>) -> Result<Self> {
        let side = file.duplicate().context(CAPTURE)?;
        // For both sides, `TIOCGDEV` returns the slave's device, whose minor number is the index.
        match TIOCGDEV.get(side).map(u64::from) {
            Ok(device) if file.metadata.rdev() == DEV_PTMX => {
                Ok(Self::Master(minor(device), file.process_fd()))
            }
            Ok(device) if major(device) == SLAVE_MAJOR => Ok(Self::Slave(minor(device))),
            // This is a slave whose master has been closed.
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(Self::HungUp),
            _ => file.refuse(),
        }
    }

    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        match self {
            Self::Master(index, _) => context.masters[index].try_clone().map(Into::into),
            Self::Slave(index) => open_slave(*index, context.flags).map(Into::into),
            // Dropping the master of a new terminal hangs up its slave.
            Self::HungUp => sys::open_terminal().map(|(_, slave)| slave),
        }
        .context(RESTORE)
    }
}
