//! The descriptor table of a process. Its entries refer to the job's
//! [open files](super::open_files).
//!
//! The *companion* is this process, which traces the program. A `Batch` collects system calls,
//! which `process.run` injects into the stopped process.

use std::os::fd::AsFd;

use libc::*;
use serde::{Deserialize, Serialize};

use super::descriptor_channel::{Channel, renumber};
use super::file_locks::{self, Lock};
use super::open_files::{Collector, OpenFile, OpenFiles, Opener, ProcessFd};
use crate::error::Result;
use crate::procfs;
use crate::tracer::{Batch, Target};

const ACTION: &str = "restore the program's file descriptors";

/// All descriptors of a process, in ascending order.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Descriptors(Vec<Descriptor>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Descriptor {
    number: i32,
    /// The index of the open file description.
    description: usize,
    closes_on_exec: bool,
    locks: Vec<Lock>,
}

impl Descriptor {
    /// Opens this descriptor's file in the companion, and gives it to `process` under its former
    /// number.
    fn install(
        &self,
        process: &mut Target<'_>,
        channel: &Channel,
        opener: &mut Opener<'_>,
    ) -> Result<()> {
        let destination = ProcessFd {
            pid: process.pid,
            number: self.number,
        };
        let file = opener.open(self.description, process, destination)?;
        let mut batch = Batch::default();
        let received = channel.pass(process, &mut batch, file.as_fd())?;
        // This cannot wait for a later batch: the opener keeps no copy of the file, and duplicates
        // `destination` if another descriptor shares it.
        renumber(&mut batch, received, self.number as u64);
        process.run(&mut batch)
    }
}

impl Descriptors {
    /// Describes the descriptor table of a paused process. `collector` captures the open file
    /// descriptions, which processes may share, so each entry stores only an index into its list.
    pub(super) fn capture(process: &mut Target<'_>, collector: &mut Collector) -> Result<Self> {
        let files = OpenFile::list(process.pid)?.into_iter();
        let descriptors = files.map(|mut file| {
            file.convert_container_path(&process.containers.views)?;
            file.info = procfs::read_text(file.pid, &format!("fdinfo/{}", file.number))?;
            Ok(Descriptor {
                number: file.number,
                description: collector.add(&file, process)?,
                closes_on_exec: file.flags() & O_CLOEXEC != 0,
                locks: file_locks::capture(&file)?,
            })
        });
        descriptors.collect::<Result<_>>().map(Self)
    }

    /// Rebuilds the descriptor table of a new, stopped `process`, with its epoll interests,
    /// `O_ASYNC`, close-on-exec flags and file locks. The files arrive through `channel`, whose end
    /// in the process is then closed.
    pub(super) fn restore(
        &self,
        process: &mut Target<'_>,
        channel: Channel,
        opener: &mut Opener<'_>,
    ) -> Result<()> {
        for descriptor in &self.0 {
            descriptor.install(process, &channel, opener)?;
        }

        let mut batch = Batch::default();
        batch.call(ACTION, SYS_close, &[channel.number]);
        // Epoll interests and `O_ASYNC` depend on descriptor numbers, which are final now.
        opener.restore_epoll_and_async(process.pid, self, &mut batch);

        // Close-on-exec flags and locks come last, because the steps above duplicate and close
        // descriptors, which would clear the flags and release POSIX locks.
        for descriptor in self.0.iter().filter(|it| it.closes_on_exec) {
            let arguments = [descriptor.number, F_SETFD, FD_CLOEXEC].map(|it| it as u64);
            batch.call(ACTION, SYS_fcntl, &arguments);
        }
        process.run(&mut batch)?;
        file_locks::restore(process, self.0.iter().map(|it| (it.number, &it.locks[..])))
    }

    /// Asserts that the descriptors are in ascending order, and that each refers to an open file
    /// description in `files`. This is invariant 4 of the [image](super).
    pub(super) fn assert_consistent(&self, files: &OpenFiles) {
        assert!(
            self.0
                .is_sorted_by(|first, second| first.number < second.number),
            "image invariant 4: the descriptors are out of order"
        );
        for descriptor in &self.0 {
            files.assert_has_description(descriptor.description);
        }
    }

    pub(super) fn is_open(&self, number: u64) -> bool {
        let found = self.0.binary_search_by_key(&number, |it| it.number as u64);
        found.is_ok()
    }

    /// Returns the lowest number that is not in use.
    pub(super) fn spare(&self) -> u64 {
        let numbered = (0..).zip(&self.0);
        numbered
            .take_while(|(index, it)| it.number == *index)
            .count() as u64
    }

    /// Returns the lowest `RLIMIT_NOFILE` that permits a restore.
    pub(super) fn required_limit(&self) -> u64 {
        let highest = self.0.last().map_or(0, |it| it.number as u64);
        self.spare().max(highest) + 1
    }

    pub(super) fn has_locks(&self) -> bool {
        self.0.iter().any(|it| !it.locks.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_needs_one_unused_number() {
        for (numbers, expected) in [([0, 1, 2], (3, 4)), ([0, 2, 9], (1, 10))] {
            let descriptors = numbers.map(|number| Descriptor {
                number,
                ..Descriptor::default()
            });
            let table = Descriptors(descriptors.into());
            assert_eq!((table.spare(), table.required_limit()), expected);
        }
    }
}
