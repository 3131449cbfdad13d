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

fn holder(file: &OwnedFd) -> Holder {
    (std::process::id() as Pid, file.as_raw_fd())
}

impl Collector {
    /// Captures the sockets, after the descriptors of all processes have been added.
    pub(crate) fn add_sockets(&mut self, job: &mut Target<'_>) -> Result<()> {
        self.files.sockets = Sockets::capture(self, job)?;
        Ok(())
    }

    /// Returns the index of the open file description of a file that was `peeked` from a queue.
    pub(super) fn add_in_flight(&mut self, peeked: OwnedFd, job: &mut Target<'_>) -> Result<usize> {
        let ((pid, number), link) = (holder(&peeked), procfs::path_of(&peeked));
        let file = OpenFile {
            pid,
            number,
            path: fs::read_link(&link).context(CAPTURE)?,
            metadata: fs::metadata(&link).context(CAPTURE)?,
            info: procfs::read_text(pid, &format!("fdinfo/{number}"))?,
        };
        let (known, index) = (self.files.descriptions.len(), self.add(&file, job)?);
        if index < known {
            return Ok(index);
        }
        // This state is restored through a descriptor of the program.
        let it = &self.files.descriptions[index];
        let is_late = matches!(
            self.files.objects[it.object],
            Object::Epoll(_) | Object::Inotify(_) | Object::Proc(_)
        );
        if is_late
            || it.owner.is_some()
            || it.flags & libc::O_ASYNC != 0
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
    pub(crate) fn create_sockets(&mut self, job: &mut Target<'_>) -> Result<()> {
        self.sockets.create(job)
    }

    /// Fills the queues of the sockets, after the descriptors of all processes have been restored.
    pub(crate) fn fill_sockets(&mut self, job: &mut Target<'_>) -> Result<()> {
        let mut files = BTreeMap::new();
        for index in BTreeSet::from_iter(self.files.sockets.in_flight()) {
            // The holder's number must be known before the file is opened.
            let mut slot = File::open("/dev/null").context(RESTORE)?.into();
            let file = self.open(index, job, holder(&slot))?;
            dup3(file, &mut slot, DupFlags::CLOEXEC).context(RESTORE)?;
            files.insert(index, slot);
        }
        self.sockets.fill(&files, job)
    }
}
