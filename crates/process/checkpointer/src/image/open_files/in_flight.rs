//! Connects the job's sockets to its other open files, which may be in flight: sent with
//! `SCM_RIGHTS` and not yet received. The program may have no descriptor for such a file, so the
//! *companion*, which is this process and traces the program, uses one of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::io::{DupFlags, dup3};

use super::socket::Sockets;
use super::{CAPTURE, Collector, Object, OpenFile, Opener, ProcessFd, RESTORE};
use crate::error::{Context as _, Result, unsupported};
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::Target;

/// Returns the companion's own descriptor of `file`, with its process id.
fn own_fd(file: &OwnedFd) -> ProcessFd {
    ProcessFd {
        pid: std::process::id() as Pid,
        number: file.as_raw_fd(),
    }
}

impl Collector {
    /// Captures the sockets, after the descriptors of all processes have been added.
    pub(crate) fn add_sockets(&mut self, process: &mut Target<'_>) -> Result<()> {
        self.files.sockets = Sockets::capture(self, process)?;
        Ok(())
    }

    /// Captures a file that is in flight: sent with `SCM_RIGHTS`, but not yet received. `peeked` is
    /// the descriptor that the companion got by peeking at the message. Returns the index of its
    /// open file description in the image.
    pub(super) fn add_in_flight(
        &mut self,
        peeked: OwnedFd,
        process: &mut Target<'_>,
    ) -> Result<usize> {
        // Describe our own descriptor like one of the program, so that `add` can capture it.
        let ProcessFd { pid, number } = own_fd(&peeked);
        let link = procfs::path_of(&peeked);
        let file = OpenFile {
            pid,
            number,
            path: fs::read_link(&link).context(CAPTURE)?,
            metadata: fs::metadata(&link).context(CAPTURE)?,
            info: procfs::read_text(pid, &format!("fdinfo/{number}"))?,
        };

        // `add` appends a description, unless an earlier descriptor or message shares it.
        let known_count = self.files.descriptions.len();
        let index = self.add(&file, process)?;
        let was_captured_before = index < known_count;
        if was_captured_before {
            return Ok(index);
        }

        // No process has the file open, so refuse state that a restore can set only through a
        // descriptor of the program.
        let description = &self.files.descriptions[index];
        let needs_program_descriptor = matches!(
            self.files.objects[description.object],
            Object::Epoll(_) | Object::Inotify(_) | Object::Proc(_)
        );
        let uses_io_signals = description.owner.is_some() || description.flags & libc::O_ASYNC != 0;
        let has_locks = file.info.contains("\nlock:");
        if needs_program_descriptor || uses_io_signals || has_locks {
            let path = file.path.display();
            return unsupported(format!("is passing {path} through a socket"));
        }

        // Keep the descriptor open, because later descriptors are compared with it.
        self.in_flight.push(peeked);
        Ok(index)
    }
}

impl Opener<'_> {
    /// Creates the sockets, before any descriptor is restored.
    pub(crate) fn create_sockets(&mut self, process: &mut Target<'_>) -> Result<()> {
        self.sockets.create(process)
    }

    /// Puts the saved messages back into the queues of the Unix sockets, including the files that
    /// they carry with `SCM_RIGHTS`. The descriptors of all processes must have been restored.
    pub(crate) fn fill_sockets(&mut self, process: &mut Target<'_>) -> Result<()> {
        // Restore each open file description that a message carries, by its index in the image.
        let mut files = BTreeMap::new();
        for index in BTreeSet::from_iter(self.files.sockets.in_flight()) {
            // `self.open` keeps no descriptor. If a later iteration needs the same object, as for
            // the other end of a pipe, it duplicates the descriptor named by the last argument. So
            // reserve a number with `/dev/null` first, and then move the file to that number.
            let mut reserved = File::open("/dev/null").context(RESTORE)?.into();
            let file = self.open(index, process, own_fd(&reserved))?;
            dup3(file, &mut reserved, DupFlags::CLOEXEC).context(RESTORE)?;
            files.insert(index, reserved);
        }
        self.sockets.fill(&files, process)
    }
}
