//! The log describes every change to the heap: a shadow page server that starts from the same
//! checkpoint and only replays the log must have the same heap as the leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use plurix_protocol::leader::{Leader, ReplayError, Settings};
use plurix_server::core::Core;
use plurix_store::Store;
use plurix_store::simulated::SimulatedDisk;
use plurix_wire::wal_record::Record;
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};

use super::{Result, fail, require};

const ORACLE: &str = "replica";

/// The shadow page server.
#[derive(Debug)]
pub(crate) struct Replica {
    leader: Leader,
    /// The pages of the initial checkpoint. Later checkpoints do not affect them.
    checkpoint_pages: BTreeMap<PageNumber, Arc<PageBytes>>,
    /// The first error that occurred while replaying the log.
    replay_error: Option<ReplayError>,
}

impl Replica {
    /// Starts from the checkpoint that a page server would recover from `store`. Returns `None` if
    /// any of its pages is unreadable.
    pub(crate) fn new(settings: Settings, store: &mut Store<SimulatedDisk>) -> Option<Self> {
        let base = store.base().clone();
        let stored = store.stored_pages();
        let pages = stored.pages().into_iter();
        let pages = pages.map(|page| Some((page, stored.read(page).ok()??)));
        let checkpoint_pages = pages.collect::<Option<BTreeMap<_, _>>>()?;
        let mut leader = Leader::new(settings);
        let started = base.checkpoint.as_ref();
        let numbers = checkpoint_pages.keys().copied();
        let started = started.map(|it| leader.start_from(it.stamp, &base.state, numbers));
        let replay_error = started.and_then(Result::err);
        Some(Self {
            leader,
            checkpoint_pages,
            replay_error,
        })
    }

    /// Replays a record that the leader appended.
    pub(crate) fn on_append(&mut self, record: &Record) {
        if self.replay_error.is_none() {
            let read = |page| Ok::<_, ReplayError>(Arc::clone(&self.checkpoint_pages[&page]));
            self.replay_error = self.leader.replay_with(record, read).err();
        }
    }

    /// Compares `pages` with those of `primary`, all of whose records must have been replayed.
    pub(crate) fn check(
        &self,
        primary: &Core<SimulatedDisk>,
        pages: impl IntoIterator<Item = PageNumber>,
    ) -> Result<()> {
        if let Some(error) = &self.replay_error {
            fail!("a replica cannot replay the log: {error}");
        }
        let (number, latest) = (self.leader.last_commit(), primary.leader().last_commit());
        require!(
            number == latest,
            "replaying the log reaches commit {number}, but the leader is at {latest}"
        );
        let read = |page| Arc::clone(&self.checkpoint_pages[&page]);
        let all = |bytes: Option<Arc<PageBytes>>| bytes.map_or([0; PAGE_BYTES], |it| *it);
        let mut pages = pages.into_iter();
        let differs =
            pages.find(|page| all(self.leader.page_with(*page, read)) != all(primary.page(*page)));
        require!(
            differs.is_none(),
            "replaying the log yields different bytes in {differs:?} at commit {number}"
        );
        Ok(())
    }
}
