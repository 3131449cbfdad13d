//! What a checkpoint contains besides the program's pages, and how a new companion loads that.
//!
//! The *companion* is the process that runs and checkpoints the program. A job has three
//! *journals*: the undo log, with which its files are rolled back, its input, and its output. Their
//! oldest entries are *trimmed* after a checkpoint. The *page map* translates addresses to the page
//! numbers under which a checkpoint stores them.

use plurix::checkpoint::CheckpointStore;
use plurix_checkpointer::{Error, Image, PageIndex, Result};
use plurix_jobs::unmodified::UnmodifiedState;
use serde::{Deserialize, Serialize};

use super::page_map::{MAP_ADDRESS, PageMap, STATE_ADDRESS};
use super::page_source::Source;
use super::restore_fallback::Fallback;
use crate::streams::output_queue::Output;

/// A stored checkpoint, without the program's pages.
pub(crate) struct Checkpoint {
    pub(crate) map: PageMap,
    pub(crate) state: State,
}

impl Checkpoint {
    /// Loads the checkpoint from which `job` continues. Returns `None` if it has none yet.
    ///
    /// # Errors
    /// [`Error::Unsuitable`] if this host's CPU cannot run the checkpoint, and
    /// [`Error::Incompatible`] if the job's files and input cannot return to that point.
    pub(crate) fn load_latest(
        store: &mut CheckpointStore,
        job: &UnmodifiedState,
    ) -> Result<Option<Self>> {
        if store.count() == 0 {
            // The program starts from its beginning, and so needs the journals from position zero.
            check_rollback_possible(job, Positions::default())?;
            return Ok(None);
        }
        let checkpoint = Self::load(store, job)?;
        checkpoint.state.image.check_cpu()?;
        check_rollback_possible(job, checkpoint.state.positions)?;
        Ok(Some(checkpoint))
    }

    /// Loads the page map and the state of the latest checkpoint.
    ///
    /// For a while after a restore, checkpoints also contain the one that was restored, their
    /// *fallback*. If the program has failed since, the restore may have damaged it, so this loads
    /// the fallback instead.
    fn load(store: &mut CheckpointStore, job: &UnmodifiedState) -> Result<Self> {
        // The stored page map is at fixed page numbers, so a default map suffices to read it.
        let mut map: PageMap = read_value(store, &mut PageMap::default(), MAP_ADDRESS)?;
        let mut state: State = read_value(store, &mut map, STATE_ADDRESS)?;

        if let Some(fallback) = state.fallback {
            if !fallback.positions.are_retained(job) {
                // The undo log, the input or the output no longer reaches back to the fallback,
                // which is therefore unusable. This happens after a full disk.
                state.fallback = None;
            } else if fallback.has_program_failed(job) {
                // `revert` makes all addresses lead to the fallback's pages, so the same address
                // now has the fallback's state.
                map.revert();
                state = read_value(store, &mut map, STATE_ADDRESS)?;
                // The map now retains no older checkpoint than this one.
                state.fallback = None;
            }
        }
        Ok(Self { map, state })
    }
}

/// Fails unless the undo log and the input of `job` still reach back to `positions`. They do not if
/// they were trimmed for a later checkpoint that is now lost.
fn check_rollback_possible(job: &UnmodifiedState, positions: Positions) -> Result<()> {
    if job.undo.start > positions.undo || job.input.start > positions.input {
        let text = "the job's latest checkpoints are lost, and its files and input cannot be \
                    rolled back to an earlier one; start over with a new --dir";
        return Err(Error::Incompatible(text.to_owned()));
    }
    Ok(())
}

/// Reads the value that the latest checkpoint in `store` has at `address`, as `map` locates it.
fn read_value<T: serde::de::DeserializeOwned>(
    store: &mut CheckpointStore,
    map: &mut PageMap,
    address: u64,
) -> Result<T> {
    Source { store, map }.decode(address)
}

/// What a checkpoint contains in addition to the program's pages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) image: Image,
    pub(crate) index: PageIndex,
    pub(crate) output: Output,
    pub(crate) positions: Positions,
    /// Counts the job's checkpoints from 1.
    pub(crate) number: u64,
    pub(crate) fallback: Option<Fallback>,
}

/// The positions in the job's journals before which a checkpoint needs no entries.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Positions {
    pub(crate) undo: u64,
    pub(crate) input: u64,
    pub(super) output: u64,
}

impl Positions {
    /// Returns whether the journals of `job` still have all entries from these positions on.
    pub(crate) fn are_retained(self, job: &UnmodifiedState) -> bool {
        job.undo.start <= self.undo
            && job.input.start <= self.input
            && job.output.start <= self.output
    }

    pub(crate) fn total(self) -> u64 {
        self.undo + self.input + self.output
    }
}
