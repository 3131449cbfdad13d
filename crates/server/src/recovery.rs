//! Where a leader and its store meet: the leader starts from the store's newest checkpoint and the log
//! behind it, and loads pages from there.
//!
//! Programs need nothing of this. The page server does it on a directory, the deterministic simulator
//! and the fuzz targets on a disk in memory, so that they judge the very code that runs in production.

use std::error::Error;
use std::sync::Arc;

use plurix_protocol::leader::{self, Leader, Settings};
use plurix_store::{Disk, Recovered, Store, StoredPages, UnreadablePage};
use plurix_wire::wal_record::Record;
use plurix_wire::{PageBytes, PageNumber};

use crate::ServerError;

/// A leader that stands at the cut of the [`base`](Store::base) of `store`, to [`replay`] the log behind it,
/// and where its pages are.
pub fn start_leader(
    store: &mut Store<impl Disk>,
    settings: Settings,
) -> Result<(Leader, StoredPages), leader::ReplayError> {
    // The base is loaded first: before, there are no pages.
    let base = store.base().clone();
    let stored = store.stored_pages();
    let mut leader = Leader::new(settings);
    if let Some(checkpoint) = &base.checkpoint {
        leader.start_from(checkpoint.stamp, &base.state, stored.pages())?;
    }
    Ok((leader, stored))
}

/// Replays the log, or its first `max_records` records alone, behind which it ends from now on; each record is shown to
/// `observe`.
pub fn replay(
    store: &mut Store<impl Disk>,
    stored: &StoredPages,
    leader: &mut Leader,
    max_records: Option<u64>,
    mut observe: impl FnMut(&Record),
) -> Result<Recovered, ServerError> {
    let mut unreadable = None;
    let recovered = store.replay_until(max_records, |record| {
        observe(record);
        leader.replay_with(record, |page| -> Result<_, Box<dyn Error + Send + Sync>> {
            read(stored, page).map_err(|error| {
                let message = error.to_string();
                unreadable = Some(error);
                message.into()
            })
        })
    });
    if let Some(unreadable) = unreadable {
        return Err(mark_damaged(store, unreadable).into());
    }
    Ok(recovered?)
}

/// Reads what the newest checkpoint holds of a page, for the leader that has asked for it. After a failure
/// this process must end: the next one starts from a checkpoint that is not made of the damaged image.
pub fn load(
    store: &mut Store<impl Disk>,
    stored: &StoredPages,
    page: PageNumber,
) -> Result<Arc<PageBytes>, UnreadablePage> {
    read(stored, page).map_err(|unreadable| mark_damaged(store, unreadable))
}

fn read(stored: &StoredPages, page: PageNumber) -> Result<Arc<PageBytes>, UnreadablePage> {
    let bytes = stored.read(page)?;
    Ok(bytes.expect("the leader asks for what a checkpoint holds"))
}

fn mark_damaged(store: &mut Store<impl Disk>, unreadable: UnreadablePage) -> UnreadablePage {
    // If that fails, too, the next process meets the same page.
    let _ = store.mark_damaged(unreadable.file_id);
    unreadable
}
