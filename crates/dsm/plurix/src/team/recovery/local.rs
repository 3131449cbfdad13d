//! Local recovery. A station that survives a failure keeps the pages that it has not changed since
//! the latest checkpoint, and reads only the others from the shard stores.
//!
//! The workers of a failed team run on until the end of their phase. If there are pages to keep,
//! write protection therefore stays in place, and a page that they write to is not kept.
//!
//! **Invariant**: a retained page is used only if the team resumes from exactly the checkpoint that
//! the page is known to be part of.

use std::time::{Duration, Instant};

use plurix_memory::RetainedPages;
use plurix_wire::CommitNumber;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::Pages;
use plurix_wire::team_manifest::subtract;

use crate::team::engine::Core;

/// Time without a load of a retained page after which the remaining ones are released. They
/// probably belong to other stations now.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pages of a checkpoint that this station still has from the previous membership epoch.
#[derive(Debug)]
pub(crate) struct LocalPages {
    checkpoint: CommitNumber,
    pages: RetainedPages,
    /// When a page was last taken, or when the new epoch began.
    used: Option<Instant>,
}

impl LocalPages {
    /// Takes the unchanged pages from a failed team whose threads have all stopped.
    pub(crate) fn retain(core: &mut Core) -> Option<Self> {
        let checkpoint = core.checkpoints.latest?;
        let unchanged = core.peer.unchanged_pages();
        (!unchanged.is_empty()).then(|| Self {
            checkpoint,
            pages: core.peer.view_mut().retain(&unchanged),
            used: None,
        })
    }

    pub(crate) fn is_expired(&mut self) -> bool {
        self.used.get_or_insert_with(Instant::now).elapsed() > IDLE_TIMEOUT
    }

    /// Splits a load of `range` from `checkpoint` into the pages that are available in `local`, and
    /// the ranges that must be read from the stores.
    pub(crate) fn split_load(
        local: &mut Option<Self>,
        checkpoint: CommitNumber,
        range: PageRange,
    ) -> (Vec<Pages>, Vec<PageRange>) {
        local.take_if(|local| local.checkpoint != checkpoint);
        let found = local.as_mut().map(|local| local.pages.take(range));
        let found = found.unwrap_or_default();
        if let Some(local) = local.as_mut().filter(|_| !found.is_empty()) {
            local.used = Some(Instant::now());
        }
        let ranges: Vec<_> = found.iter().map(|pages| pages.range).collect();
        (found, subtract(&[range], &ranges))
    }
}
