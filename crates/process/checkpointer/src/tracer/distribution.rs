//! The methods through which a [`ProcessTree`] uses its [`Home`], which coordinates the *nodes*
//! that run the program's threads on several hosts. A job on one host has no home.

use plurix_wire::message::introspection::DistributionStats;

use super::{Host, ProcessTree};
use crate::RangeSet;
use crate::distributed::{
    Contents, DelegatingSource, Home, Link, Profile, RemotePages, UploadProgress,
};
use crate::error::{Error, Result};
use crate::sys::Pid;

impl ProcessTree {
    /// Lets the program's threads run on other hosts as soon as one is [attached](Self::attach).
    pub fn set_home(&mut self, home: Home) {
        self.home = Some(Box::new(home));
    }

    /// Adds a node. The threads are redistributed if they already are distributed.
    pub fn attach(&mut self, link: Link) {
        if let Some(home) = &mut self.home {
            home.attach(link);
        }
    }

    /// Returns whether the threads are on their nodes, or are paused there.
    #[must_use]
    pub fn is_distributed(&self) -> bool {
        self.home.as_deref().is_some_and(Home::is_distributed)
    }

    /// Returns what the job has gained from its other stations. Returns `None` if it has only one,
    /// or has just started.
    pub fn distribution_stats(&mut self) -> Option<DistributionStats> {
        self.home.as_deref_mut().and_then(Home::stats)
    }

    /// Returns the measurements of a program that has ended.
    pub fn take_profile(&mut self) -> Profile {
        let allocations = std::mem::take(&mut self.allocations);
        let profile = self.home.as_mut().map(|it| it.take_profile(allocations));
        profile.unwrap_or_default()
    }

    /// Calls `method` on the `Home`, which coordinates the threads that run on other hosts. Returns
    /// `T::default()` if the job has none.
    ///
    /// An error while the threads are distributed kills their process, which cannot continue
    /// without the nodes. Usually the whole job is killed too, and every later call then fails with
    /// `Error::Gone`.
    pub(crate) fn with_home<T: Default>(
        &mut self,
        method: impl FnOnce(&mut Home, &mut Self) -> Result<T>,
    ) -> Result<T> {
        // The home is taken out for the call, so that `method` can borrow the rest of `self`.
        let Some(mut home) = self.home.take() else {
            return Ok(T::default());
        };
        let result = home.call_or_kill(self, method);
        self.home = Some(home);
        result
    }

    /// Returns whether the restore has left pages out for lack of [room](Home::room). The job then
    /// needs its nodes, and a call to [`load_on_nodes`](Self::load_on_nodes).
    #[must_use]
    pub fn has_unloaded_pages(&self) -> bool {
        self.unloaded.is_some()
    }

    /// Completes a restore that has left pages out because the process does not fit on this host:
    /// loads those pages from `source` into the memory of the nodes, and resumes the job. Does
    /// nothing if no pages were left out.
    ///
    /// # Errors
    /// [`Error::Incompatible`] if the nodes are too small.
    pub fn load_on_nodes(
        &mut self,
        host: &mut dyn Host,
        source: &mut dyn DelegatingSource,
    ) -> Result<()> {
        let Some(unloaded) = self.unloaded.take() else {
            return Ok(());
        };
        match self.with_home(|home, tree| home.load_on_nodes(tree, host, source, unloaded)) {
            // A program that cannot be distributed normally keeps running on this host. This one
            // does not fit here, so the error becomes fatal.
            Err(Error::Unsupported(reason)) => Err(Error::Incompatible(format!(
                "the program {reason}, so it needs all of its memory on one host; resume the job \
                 on a larger host"
            ))),
            result => result,
        }
    }

    /// Returns the addresses of the pages of process `pid` that the nodes own, so that a checkpoint
    /// must get them from there instead of from the process. The job must be paused.
    ///
    /// The result is empty unless `pid` is the process whose threads are distributed.
    pub(crate) fn remote_pages(&self, pid: Pid) -> RemotePages {
        let home = self.home.as_deref();
        home.map_or_else(RemotePages::default, |it| it.remote_pages(pid))
    }

    /// Returns the number of nodes that the threads are distributed over, or else 1.
    #[must_use]
    pub fn node_count(&self) -> usize {
        self.home.as_deref().map_or(1, Home::node_count)
    }

    /// Returns for each node the addresses of the pages that it owns while the job is paused for a
    /// checkpoint. The index is the node's id. The list is empty if the threads are not
    /// distributed.
    #[must_use]
    pub fn pages_by_node(&self) -> Vec<RangeSet> {
        self.home
            .as_deref()
            .map_or_else(Vec::new, Home::pages_by_node)
    }

    /// Makes the nodes take a copy-on-write snapshot of some of their
    /// [pages](crate::Tracker::remote), which a checkpoint stores while the job continues. Call
    /// this in the pause, after every [scan](crate::Tracker::scan) that follows a capture.
    ///
    /// `shares` has an entry for each [node](Self::pages_by_node): the pages to save, and at least
    /// one *order*, an opaque message for the node's [`Uploader`](crate::distributed::Uploader).
    /// Node 0 runs in this process and has no uploader, so the caller must
    /// [read](Self::read_remote_snapshot) its pages.
    pub fn begin_remote_snapshot(&mut self, shares: Vec<(RangeSet, Vec<Vec<u8>>)>) -> Result<()> {
        self.with_home(|home, _| home.begin_snapshot(shares))
    }

    /// Returns the next pages of the checkpoint's snapshot on node 0, which runs in this process
    /// and does not upload its pages itself. Runs the event loop until some are available. An empty
    /// list means that all have been returned.
    pub fn read_remote_snapshot(&mut self, host: &mut dyn Host) -> Result<Vec<Contents>> {
        self.with_home(|home, tree| home.read_snapshot(tree, host))
    }

    /// Returns the reports that have arrived since the last call from the remote nodes, which
    /// upload their pages for a checkpoint, and whether any node is still saving pages.
    pub fn read_upload_reports(&mut self, host: &mut dyn Host) -> Result<UploadProgress> {
        self.with_home(|home, tree| home.read_upload_reports(tree, host))
    }

    /// Discards the rest of the remote snapshot.
    pub fn end_remote_snapshot(&mut self) -> Result<()> {
        self.with_home(|home, _| home.end_snapshot())
    }
}
