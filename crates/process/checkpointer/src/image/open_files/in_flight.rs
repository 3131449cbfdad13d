//! Connects the job's sockets to its other open files, which may be in flight: sent with
//! `SCM_RIGHTS` and not yet received. The companion acts as the holder of such a file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::io::{DupFlags, dup3};

use super::socket::Sockets;
use super::{CAPTURE, Collector, Holder, Object, OpenFile, Opener, RESTORE};
use crate::error::{Context as _, Result, unsupported};
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::Target;

/// Returns the companion's own descriptor of `file` as a holder.
fn holder(file: &OwnedFd) -> Holder {
    Holder {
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

    /// Returns the index of the open file description of a file that was `peeked` from a queue.
    pub(super) fn add_in_flight(
        &mut self,
        peeked: OwnedFd,
        process: &mut Target<'_>,
    ) -> Result<usize> {
        let Holder { pid, number } = holder(&peeked);
        let link = procfs::path_of(&peeked);
        let file = OpenFile {
            pid,
            number,
            path: fs::read_link(&link).context(CAPTURE)?,
            metadata: fs::metadata(&link).context(CAPTURE)?,
            info: procfs::read_text(pid, &format!("fdinfo/{number}"))?,
        };
        let known = self.files.descriptions.len();
        let index = self.add(&file, process)?;
        if index < known {
            return Ok(index);
        }

        // No process has the file open, but the following state is restored through a descriptor.
        let description = &self.files.descriptions[index];
        let needs_descriptor = matches!(
            self.files.objects[description.object],
            Object::Epoll(_) | Object::Inotify(_) | Object::Proc(_)
        );
        if needs_descriptor
            || description.owner.is_some()
            || description.flags & libc::O_ASYNC != 0
            || file.info.contains("\nlock:")
        {
            let path = file.path.display();
            return unsupported(format!("is passing {path} through a socket"));
        }
        self.in_flight.push(peeked);
        Ok(index)
    }
}

impl Opener<'_> {
    /// Creates the sockets, before any descriptor is restored.
    pub(crate) fn create_sockets(&mut self, process: &mut Target<'_>) -> Result<()> {
        self.sockets.create(process)
    }

    /// Fills the queues of the sockets, after the descriptors of all processes have been restored.
    pub(crate) fn fill_sockets(&mut self, process: &mut Target<'_>) -> Result<()> {
        let mut files = BTreeMap::new();
        for index in BTreeSet::from_iter(self.files.sockets.in_flight()) {
            // The holder's number must be known before the file is opened.
            let mut slot = File::open("/dev/null").context(RESTORE)?.into();
            let file = self.open(index, process, holder(&slot))?;
            dup3(file, &mut slot, DupFlags::CLOEXEC).context(RESTORE)?;
            files.insert(index, slot);
        }
        self.sockets.fill(&files, process)
    }
}
