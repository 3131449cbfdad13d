//! Loads the pages of the checkpoint that the team has resumed from, from the nearest source: the
//! station's own memory, the [read-ahead buffer](super::read_ahead), or a shard store.
//!
//! With *local recovery*, a station that survives a failure retains the pages that it has not
//! changed since the latest checkpoint. The workers of a failed team run on until the end of their
//! phase. If there are pages to retain, write protection therefore stays in place, and a page that
//! they write to is not retained.
//!
//! **Invariant**: a retained page is used only if the team resumes from exactly the checkpoint that
//! the page is known to be part of.

use std::time::{Duration, Instant};

use plurix_memory::View;
use plurix_wire::CommitNumber;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::Pages;
use plurix_wire::team_manifest::subtract;

use super::read_ahead::{Plan, ReadAhead};
use crate::team::TeamError;
use crate::team::engine::Core;

/// Time without a load after which the pages that await one are released. They probably belong to
/// other stations.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of pages to release while holding the driver lock, which takes about a millisecond.
const RELEASE_BATCH_PAGES: u32 = 1024;

/// The memory of a failed membership epoch, for reuse in the next one.
pub(crate) struct PreviousMemory {
    pub(crate) view: View,
    /// The checkpoint that the retained pages are part of.
    pub(crate) checkpoint: Option<CommitNumber>,
}

/// The state of a station's loads.
#[derive(Debug, Default)]
pub(crate) struct Loads {
    /// The checkpoint that the view's retained pages are part of.
    pub(crate) retained_from: Option<CommitNumber>,
    read_ahead: ReadAhead,
    /// Set from a load that needs a shard store until the next pages arrive.
    pub(crate) is_waiting_for_store: bool,
    /// When pages were last requested, or when the epoch began.
    active_at: Option<Instant>,
    /// Number of page ranges that have been loaded.
    pub(crate) completed: u64,
    /// Number of pages that were retained instead of being read.
    pub(crate) retained_pages: u64,
}

impl Core {
    /// Takes the memory from a failed team whose threads have all stopped.
    pub(crate) fn take_memory(&mut self) -> Option<PreviousMemory> {
        self.is_retired = true;
        let checkpoint = self.checkpoints.latest;
        let unchanged = checkpoint.map_or_else(Vec::new, |_| self.peer.unchanged_pages());
        let view = self.peer.view_mut().recycle(&unchanged)?;
        Some(PreviousMemory { view, checkpoint })
    }

    /// Installs the pages of `range` that are at hand, and requests the others.
    pub(crate) fn load(&mut self, range: PageRange) -> Result<(), TeamError> {
        let loads = &mut self.checkpoints.loads;
        loads.active_at = Some(Instant::now());
        if loads.retained_from != Some(self.checkpoints.chain.restored_from()) {
            self.peer.view_mut().forget_retained();
        }
        let view = self.peer.view();
        let not_retained = |range| subtract(&[range], &view.retained(range));

        let retained = view.copy_retained(range);
        let Plan { buffered, to_read } = loads.read_ahead.take(&not_retained(range));
        let region = self.peer.region_range(range.first).unwrap_or(range);
        let predicted = loads.read_ahead.predict(range, region);
        let ahead = predicted.map_or_else(Vec::new, |it| loads.read_ahead.start(&not_retained(it)));

        loads.retained_pages += count_pages(&retained);
        let at_hand = count_pages(&retained) + count_pages(&buffered);
        loads.is_waiting_for_store |= at_hand < u64::from(range.count);
        for range in to_read.into_iter().chain(ahead) {
            let request = self.checkpoints.chain.load(vec![range]);
            self.checkpoints.mailbox.post(request);
        }
        (retained.iter().chain(&buffered)).try_for_each(|pages| self.install(pages))
    }

    /// Handles `pages` from a shard store.
    pub(crate) fn on_pages_read(&mut self, pages: &Pages) -> Result<(), TeamError> {
        self.checkpoints.loads.is_waiting_for_store = false;
        self.checkpoints.loads.read_ahead.on_arrival(pages);
        self.install(pages)
    }

    /// Passes `pages` to the protocol, which ignores those that it has not requested.
    fn install(&mut self, pages: &Pages) -> Result<(), TeamError> {
        self.checkpoints.loads.completed += 1;
        Ok(self.peer.on_pages_loaded(pages)?)
    }

    /// Releases some of the pages that await a load, if loading has ended. Returns the time until
    /// the next call, or `None` if there are no such pages.
    pub(crate) fn release_unrequested_pages(&mut self) -> Option<Duration> {
        let (loads, view) = (&mut self.checkpoints.loads, self.peer.view_mut());
        if !view.has_leftovers() && !loads.read_ahead.has_buffered_pages() {
            return None;
        }
        let idle_time = loads.active_at.get_or_insert_with(Instant::now).elapsed();
        if idle_time >= IDLE_TIMEOUT {
            loads.read_ahead.release_buffer();
            view.forget_retained();
            view.release_stale(RELEASE_BATCH_PAGES);
        }
        Some(IDLE_TIMEOUT.saturating_sub(idle_time))
    }
}

fn count_pages(pages: &[Pages]) -> u64 {
    pages.iter().map(|it| u64::from(it.range.count)).sum()
}
