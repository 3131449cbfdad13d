//! The part of a job that changes while it runs: its hosts, page servers and station homes.
//!
//! `plurix drain` and `plurix add-host` store each new layout in the heap, which orders concurrent
//! changes, and so does an agent that replaces a lost voter. Agents watch the heap, apply the
//! layout, and forward it to their launchers.
//!
//! The *heap* is the job's replicated, transactional memory, and a *root* is a named object in it.
//! A station's *home* is its preferred host. An *agent* runs the job's processes on one host.

use plurix::envelope::Format;
use plurix::{Station, Transaction};
use serde::{Deserialize, Serialize};

use super::{Job, Server};
use crate::error::Result;

/// The heap root of the latest layout, as JSON.
const ROOT: &str = "run/layout";
const FORMAT: Format = Format::new("host layout", 1);

/// The part that a host has in a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HostState {
    Active,
    /// The host hands its stations over to the active hosts.
    Draining,
    /// The host runs nothing. It stays in the list so that the other hosts keep their indices.
    Drained,
}

/// One revision of the fields of a [`Job`] that have the same names.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Layout {
    id: u64,
    revision: u64,
    hosts: Vec<String>,
    states: Vec<HostState>,
    servers: Vec<Server>,
    stores: Vec<Server>,
    homes: Vec<usize>,
}

impl Layout {
    /// Decodes the result of [`read`]. Another version is ignored, as it is from an earlier launch.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(FORMAT.payload(bytes).ok()?).ok()
    }
}

impl Job {
    /// Returns the part of the job that can change while it runs.
    pub(crate) fn layout(&self) -> Layout {
        Layout {
            id: self.id,
            revision: self.revision,
            hosts: self.hosts.clone(),
            states: self.states.clone(),
            servers: self.servers.clone(),
            stores: self.stores.clone(),
            homes: self.homes.clone(),
        }
    }

    /// Replaces the job's hosts, page servers and station placement with those in `layout`, and
    /// returns `true`. Ignores a layout that is not newer, or that an earlier launch has left in
    /// the heap under another job id.
    pub(crate) fn adopt(&mut self, layout: Layout) -> bool {
        let is_newer = layout.id == self.id && layout.revision > self.revision;
        if is_newer {
            self.revision = layout.revision;
            self.hosts = layout.hosts;
            self.states = layout.states;
            self.homes = layout.homes;
            self.servers = layout.servers;
            self.stores = layout.stores;
        }
        is_newer
    }

    /// Applies the layout in the heap, and returns whether it is newer.
    pub(crate) fn refresh(&mut self, tx: &Transaction<'_>) -> plurix::Result<bool> {
        Ok(Layout::decode(read(tx)?).is_some_and(|it| self.adopt(it)))
    }

    /// Changes the job's layout (its hosts, page servers and station placement) in a transaction:
    /// applies `change` to the latest layout in the heap, and stores the result as the next
    /// revision, which the agents then follow. `change` runs again after a concurrent change. If it
    /// fails, neither the heap nor `self` changes.
    pub(crate) fn update<T>(
        &mut self,
        station: &mut Station,
        mut change: impl FnMut(&mut Job) -> Result<T>,
    ) -> Result<T> {
        // `station` is this process's connection to the heap. Catch up with all earlier commits, so
        // that `change` does not reject a stale layout.
        station.latest()?;
        let (job, result) = station.transaction(|tx| {
            // Work on a copy, because the transaction may be repeated.
            let mut job = self.clone();
            // Adopt the layout in the heap, if it is newer.
            job.refresh(tx)?;
            let result = change(&mut job);
            if result.is_ok() {
                job.revision += 1;
                write(tx, &job.layout())?;
            }
            Ok((job, result))
        })?;
        if result.is_ok() {
            *self = job;
        }
        result
    }
}

/// Returns the encoded layout in the heap, which is empty if no layout has been stored.
pub(crate) fn read<'a>(tx: &'a Transaction<'_>) -> plurix::Result<&'a [u8]> {
    let stored = tx.find_root::<[u8]>(ROOT)?;
    stored.map_or(Ok(&[]), |stored| tx.get(stored))
}

/// Stores `layout`, the job's hosts and page servers, in the heap, and frees the previous one.
fn write(tx: &mut Transaction<'_>, layout: &Layout) -> plurix::Result<()> {
    // Wait for the disk, so that a power failure cannot bring back the previous layout.
    tx.durable();
    if let Some(previous) = tx.find_root::<[u8]>(ROOT)? {
        tx.free(previous)?;
    }
    let bytes = serde_json::to_vec(layout).expect("a layout contains no maps");
    let stored = tx.alloc_slice_from(&FORMAT.wrap(&bytes))?;
    tx.set_root(ROOT, stored)
}
