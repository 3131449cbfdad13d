//! Recovers a leader from its store: loads the latest checkpoint, replays the WAL after it, and
//! reads pages on demand.
//!
//! Applications do not need this module. The page server runs it on a real directory. The
//! deterministic simulator and the fuzz targets run it on an in-memory disk, so that they test the
//! production code.

use std::error::Error;
use std::sync::Arc;

use plurix_protocol::leader::{self, Leader, Settings};
use plurix_store::{Disk, Recovered, Store, StoredPages, UnreadablePage};
use plurix_wire::wal_record::Record;
use plurix_wire::{PageBytes, PageNumber};

use crate::ServerError;

/// Creates a leader at the position of the store's [`base`](Store::base) checkpoint, ready for
/// [`replay`]. Also returns the index of the checkpoint's pages.
pub fn start_leader(
    store: &mut Store<impl Disk>,
    settings: Settings,
) -> Result<(Leader, StoredPages), leader::ReplayError> {
    // Call `base` before `stored_pages`, because it loads the checkpoint's page index.
    let base = store.base().clone();
    let stored = store.stored_pages();
    let mut leader = Leader::new(settings);
    if let Some(checkpoint) = &base.checkpoint {
        leader.start_from(checkpoint.stamp, &base.state, stored.pages())?;
    }
    Ok((leader, stored))
}

/// Replays the WAL into `leader`, passing each record to `observe`. If `max_records` is set, the
/// WAL is truncated after that many records.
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

/// Reads a page that the leader has requested from the latest checkpoint.
///
/// After an error, the process must exit. The checkpoint file is marked as corrupt, so the next
/// process recovers from a checkpoint that does not depend on it.
pub fn load(
    store: &mut Store<impl Disk>,
    stored: &StoredPages,
    page: PageNumber,
) -> Result<Arc<PageBytes>, UnreadablePage> {
    read(stored, page).map_err(|unreadable| mark_damaged(store, unreadable))
}

fn read(stored: &StoredPages, page: PageNumber) -> Result<Arc<PageBytes>, UnreadablePage> {
    let bytes = stored.read(page)?;
    Ok(bytes.expect("the leader only requests pages that are in a checkpoint"))
}

fn mark_damaged(store: &mut Store<impl Disk>, unreadable: UnreadablePage) -> UnreadablePage {
    // Ignore a failure to mark the file: the next process then fails on the same page and tries
    // again.
    let _ = store.mark_damaged(unreadable.file_id);
    unreadable
}
