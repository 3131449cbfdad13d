//! Connects the job's sockets to its other open files, which may be in flight: sent with
//! `SCM_RIGHTS` and not yet received. The program may have no descriptor for such a file, so the
//! *companion*, which is this process and traces the program, uses one of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::io::{DupFlags, dup3};

use super::socket::Sockets;
use super::{CAPTURE, Collector, Description, Object, OpenFile, Opener, ProcessFd, RESTORE};
use crate::error::{Context as _, Result, unsupported};
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::Target;

/// Returns the companion's own descriptor of `file`, with its process id.
pub(super) fn own_fd(file: &OwnedFd) -> ProcessFd {
    ProcessFd {
        pid: std::process::id() as Pid,
        number: file.as_raw_fd(),
    }
}

/// Describes the companion's own descriptor `file` like a descriptor of the program.
fn describe_own(file: &OwnedFd) -> Result<OpenFile> {
    let ProcessFd { pid, number } = own_fd(file);
    let link = procfs::path_of(file);
    Ok(OpenFile {
        pid,
        number,
        path: fs::read_link(&link).context(CAPTURE)?,
        metadata: fs::metadata(&link).context(CAPTURE)?,
        info: procfs::read_text(pid, &format!("fdinfo/{number}"))?,
    })
}

/// Returns whether `file`, which is saved as `description` and `object`, has state that a restore
/// can set only through a descriptor of the program.
fn needs_program_descriptor(file: &OpenFile, description: &Description, object: &Object) -> bool {
    let is_completed_later = matches!(
        object,
        Object::Epoll(_) | Object::Inotify(_) | Object::Proc(_)
    );
    let uses_io_signals = description.owner.is_some() || description.flags & libc::O_ASYNC != 0;
    let has_locks = file.info.contains("\nlock:");
    is_completed_later || uses_io_signals || has_locks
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
        let file = describe_own(&peeked)?;

        // `add` appends a description, unless an earlier descriptor or message shares it.
        let known_count = self.files.descriptions.len();
        let index = self.add(&file, process)?;
        let was_captured_before = index < known_count;
        if was_captured_before {
            return Ok(index);
        }

        // No process has the file open.
        let description = &self.files.descriptions[index];
        if needs_program_descriptor(&file, description, &self.files.objects[description.object]) {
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
        let mut files = BTreeMap::new();
        for index in BTreeSet::from_iter(self.files.sockets.in_flight()) {
            files.insert(index, self.open_in_companion(index, process)?);
        }
        self.sockets.finish(&files, process)
    }

    /// Restores the saved open file description `index` as a descriptor of the companion. That must
    /// stay open while further descriptions are restored, because they may share its object.
    fn open_in_companion(&mut self, index: usize, process: &Target<'_>) -> Result<OwnedFd> {
        // `open` must know the file's final descriptor in advance, so reserve a number for it.
        let mut destination = OwnedFd::from(File::open("/dev/null").context(RESTORE)?);
        let file = self.open(index, process, own_fd(&destination))?;
        dup3(file, &mut destination, DupFlags::CLOEXEC).context(RESTORE)?;
        Ok(destination)
    }
}
