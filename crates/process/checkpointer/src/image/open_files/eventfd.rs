//! The counter of an `eventfd(2)`.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;

use rustix::event::{EventfdFlags, eventfd};
use serde::{Deserialize, Serialize};

use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::tracer::Target;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Eventfd {
    count: u64,
    is_semaphore: bool,
}

impl Kind for Eventfd {
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.path == *"anon_inode:[eventfd]")
    }

    /// Reads the count of an eventfd, and whether it is in semaphore mode.
    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let count = procfs::field(&file.info, "eventfd-count", 16).unwrap_or(0);
        let is_semaphore = match procfs::field(&file.info, "eventfd-semaphore", 10) {
            Some(shown) => shown == 1,
            // Older kernels do not show the mode. Probing changes the count briefly, so it is done
            // only if the tracer has seen the program request semaphore mode.
            None if process.state.observed.has_semaphores => {
                probe_semaphore_mode(&file.duplicate().context(CAPTURE)?, count).context(CAPTURE)?
            }
            None => false,
        };
        Ok(Self {
            count,
            is_semaphore,
        })
    }

    fn create(&self, _: &Creation<'_>) -> Result<OwnedFd> {
        self.open().context(RESTORE)
    }
}

impl Eventfd {
    /// Creates an eventfd with this count and mode.
    fn open(&self) -> io::Result<OwnedFd> {
        let mut flags = EventfdFlags::CLOEXEC;
        flags.set(EventfdFlags::SEMAPHORE, self.is_semaphore);
        let event = eventfd(0, flags)?;
        // The argument of `eventfd` has only 32 bits.
        rustix::io::write(&event, &self.count.to_ne_bytes())?;
        Ok(event)
    }
}

/// Returns whether `event` is in semaphore mode, which `/proc` shows only since Linux 6.5. The
/// probe reads from the eventfd, and then restores its original `count`.
fn probe_semaphore_mode(event: &File, count: u64) -> io::Result<bool> {
    // A read takes 1 in semaphore mode, and otherwise the whole count. That differs only for a
    // count of at least 2, so raise it first.
    let raised = count.max(2);
    add(event, raised - count)?;
    let left = raised.saturating_sub(take(event)?);
    let is_semaphore = left > 0;

    // Restore the original count.
    if left <= count {
        add(event, count - left)?;
    } else {
        // The semaphore was at 0, and is at 1 now.
        take(event)?;
    }
    Ok(is_semaphore)
}

/// Adds `amount` to the count of `event`.
fn add(mut event: &File, amount: u64) -> io::Result<()> {
    event.write_all(&amount.to_ne_bytes())
}

/// Reads from `event`, and returns the amount by which that has lowered its count.
fn take(mut event: &File) -> io::Result<u64> {
    let mut bytes = [0; 8];
    event.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn probe_finds_the_mode_and_preserves_the_count() {
        for (count, mode) in (0..4).flat_map(|it| [(it, false), (it, true)]) {
            let event = File::from(
                Eventfd {
                    count,
                    is_semaphore: mode,
                }
                .open()
                .unwrap(),
            );
            assert_eq!(probe_semaphore_mode(&event, count).unwrap(), mode);
            let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", event.as_raw_fd()));
            let shown = procfs::field(&info.unwrap(), "eventfd-count", 16);
            assert_eq!(shown, Some(count));
        }
    }
}
