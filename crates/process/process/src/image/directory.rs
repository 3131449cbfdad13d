//! The working directory and the file mode creation mask of a process.

use serde::{Deserialize, Serialize};

use super::Resource;
use crate::error::{Context as _, Result};
use crate::files::{Location, is_unlinked};
use crate::procfs;
use crate::tracer::{Batch, Target};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Directory {
    /// `None` if the directory has been deleted.
    pub(super) location: Option<Location>,
    umask: u32,
}

impl Resource for Directory {
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let path = std::fs::read_link(format!("/proc/{}/cwd", process.pid));
        let path = path.context("read the program's working directory")?;
        Ok(Self {
            location: (!is_unlinked(&path)).then(|| process.files.root().locate(&path)),
            umask: procfs::status(process.pid)?.umask.unwrap_or(0o22),
        })
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        const ACTION: &str = "restore the program's working directory";
        let directory = process
            .files
            .root()
            .open_directory(self.location.as_ref())?;
        let mut batch = Batch::default();
        let path = batch.put(format!("{}\0", procfs::path_of(&directory).display()).as_bytes());
        batch.call(ACTION, libc::SYS_chdir, &[path]);
        batch.call(ACTION, libc::SYS_umask, &[self.umask.into()]);
        process.run(&mut batch)
    }
}
