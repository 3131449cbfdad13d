//! Streams one shard to the stores on which the leader has placed it.
//!
//! ```text
//!   Begin, Pages …, Ping, Pages …, Finish ──► each store ──► Stored(checksum) ──► EndShard
//! ```
//!
//! The pings bound the data in flight and reveal a store that has stopped. With snooping, digests
//! are sent instead of pages and pings, and a store gets only the pages that it reports as missing.
//!
//! **Invariant**: the leader learns of the shard's completion only after every store has synced the
//! shard to disk and reported the same checksum.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{PageDigests, StoreAddress, StoreRequest, StoreResponse};
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, ShardHeader, ShardSummary, TeamCheckpointRequest,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_manifest::page_count;

use super::links::{Expected, Lane, LinkId, Links, UploadRequest};
use crate::page_set::PageSet;

/// Number of pages between two pings.
const PAGES_PER_PING: u64 = 256;
/// Maximum number of unanswered pings and digest batches per store.
const WINDOW: usize = 8;

/// The upload of this station's shard.
#[derive(Debug, Clone)]
pub(super) struct Upload {
    pub(super) barrier: CheckpointBarrier,
    pub(super) header: ShardHeader,
    /// The encoded team state. It is `Some` until the shard is reported as complete or withdrawn.
    state: Option<Vec<u8>>,
    /// Empty until the leader has placed the shard.
    targets: Vec<Target>,
    /// The pages collected so far.
    pages: PageSet,
    /// Those of `pages` whose latest version has no contents.
    zeros: PageSet,
    /// Number of pages sent since the last ping.
    unpinged_pages: u64,
    /// Whether any result of `collect` has been consumed, so that the upload cannot start over.
    pub(super) is_started: bool,
    is_collected: bool,
    /// Whether the station has discarded the pages, because the upload had stalled.
    pub(super) is_withdrawn: bool,
    /// Whether the leader has rejected the withdrawn shard.
    pub(super) is_rejected: bool,
}

/// A store that gets a copy of the shard.
#[derive(Debug, Clone, Default)]
struct Target {
    address: StoreAddress,
    /// The connection that carries the whole shard. It is opened for the first page.
    link: Option<LinkId>,
    /// Number of unanswered requests.
    outstanding: usize,
    /// Number of unanswered digest batches.
    announced: usize,
    snooped_pages: u64,
    is_finishing: bool,
    checksum: Option<u64>,
}

impl Upload {
    pub(super) fn new(barrier: CheckpointBarrier, header: ShardHeader, state: Vec<u8>) -> Self {
        Self {
            barrier,
            header,
            state: Some(state),
            targets: Vec::new(),
            pages: PageSet::default(),
            zeros: PageSet::default(),
            unpinged_pages: 0,
            is_started: false,
            is_collected: false,
            is_withdrawn: false,
            is_rejected: false,
        }
    }

    /// Sets the stores to upload to, unless the upload has started.
    pub(super) fn place(&mut self, stores: Vec<StoreAddress>) {
        let target = |address| Target {
            address,
            ..Target::default()
        };
        if !self.is_started {
            self.targets = stores.into_iter().map(target).collect();
        }
    }

    pub(super) fn wants_pages(&self) -> bool {
        let has_room = self.targets.iter().all(|it| it.outstanding < WINDOW);
        !self.is_collected && !self.targets.is_empty() && has_room
    }

    /// Returns whether `link` carries a copy of the shard that is not on disk yet.
    pub(super) fn uses(&self, link: LinkId) -> bool {
        let mut targets = self.targets.iter();
        targets.any(|it| it.link == Some(link) && it.checksum.is_none())
    }

    /// Iterates over the stores that have not answered all requests.
    pub(super) fn lagging_stores(&self) -> impl Iterator<Item = &StoreAddress> {
        let lagging = self.targets.iter().filter(|it| it.outstanding > 0);
        lagging.map(|it| &it.address)
    }

    /// Returns the highest number of pages that any store did not need, because it had snooped
    /// them.
    pub(super) fn snooped_pages(&self) -> u64 {
        let counts = self.targets.iter().map(|it| it.snooped_pages);
        counts.max().unwrap_or(0)
    }

    /// Stops the upload, because the station has discarded its pages.
    pub(super) fn withdraw(&mut self, links: &mut Links) {
        (self.is_started, self.is_collected, self.is_withdrawn) = (true, true, true);
        self.state = None;
        links.send_to_leader(TeamCheckpointRequest::AbortShard(self.header));
    }

    /// Makes the stores remove their unfinished files.
    pub(super) fn cancel(&self, links: &mut Links) {
        for target in self.targets.iter().filter(|it| !it.is_finishing) {
            if let Some(link) = target.link {
                links.send(link, StoreRequest::Cancel, None);
            }
        }
    }

    /// Sends the next pages of the shard.
    pub(super) fn send(&mut self, batch: Vec<Pages>, is_last: bool, links: &mut Links) {
        self.is_started = true;
        self.is_collected = is_last;
        let mut direct = Vec::new();
        let mut announced = Vec::new();
        let mut digests = Vec::new();
        for pages in batch {
            self.note_collected(&pages);
            let published = links.settings.published.iter();
            for range in Vec::from_iter(published.filter_map(|it| it.intersection(pages.range))) {
                links.send_to_leader(TeamCheckpointRequest::Pages(pages.slice(range)));
            }
            // Pages that were never written have no payload, and therefore need no digest.
            if let Some(digest) = links.settings.digest.filter(|_| !pages.bytes.is_empty()) {
                digests.push(PageDigests {
                    range: pages.range,
                    digests: pages.iter().filter_map(|(_, it)| it.map(digest)).collect(),
                });
                announced.push(pages);
            } else {
                self.unpinged_pages += u64::from(pages.range.count);
                direct.push(pages);
            }
        }
        let needs_ping = self.unpinged_pages >= PAGES_PER_PING;
        self.unpinged_pages %= PAGES_PER_PING;
        let ordinal = self.barrier.ordinal;
        for target in self.targets.iter_mut().filter(|_| !self.pages.is_empty()) {
            let link = *target.link.get_or_insert_with(|| {
                let link = links.open(&target.address, Lane::Main);
                links.send(link, StoreRequest::Begin(self.header.id()), None);
                link
            });
            for pages in &direct {
                links.send(link, StoreRequest::Pages(pages.clone()), None);
            }
            if !announced.is_empty() {
                let expected = Expected::Upload(ordinal, UploadRequest::Digests(announced.clone()));
                target.request(StoreRequest::Digests(digests.clone()), expected, links);
                target.announced += 1;
            }
            if needs_ping {
                let expected = Expected::Upload(ordinal, UploadRequest::Ping);
                target.request(StoreRequest::Ping, expected, links);
            }
        }
        self.advance(links);
    }

    /// Adds `pages` to the shard's summary. They replace earlier versions in the same shard.
    fn note_collected(&mut self, pages: &Pages) {
        self.pages.insert_all(pages.range.pages());
        if pages.bytes.is_empty() {
            self.zeros.insert_all(pages.range.pages());
        } else if !self.zeros.is_empty() {
            for page in pages.range.pages() {
                self.zeros.remove(page);
            }
        }
    }

    /// Handles a store's `response` to `request`. Returns the reason if the upload has failed.
    pub(super) fn on_response(
        &mut self,
        link: LinkId,
        (request, response): (UploadRequest, StoreResponse),
        links: &mut Links,
    ) -> Result<(), String> {
        let stored = self.targets.iter().find_map(|it| it.checksum);
        let Some(target) = self.targets.iter_mut().find(|it| it.link == Some(link)) else {
            return Ok(());
        };
        target.outstanding -= 1;
        match (request, response) {
            (UploadRequest::Ping, StoreResponse::Done) => {}
            (UploadRequest::Digests(batch), StoreResponse::Missing(missing)) => {
                let ranges: Vec<_> = batch.iter().map(|pages| pages.range).collect();
                target.snooped_pages += page_count(&ranges).saturating_sub(page_count(&missing));
                target.announced -= 1;
                for pages in &batch {
                    for range in missing.iter().filter_map(|it| it.intersection(pages.range)) {
                        links.send(link, StoreRequest::Pages(pages.slice(range)), None);
                    }
                }
            }
            (UploadRequest::Finish, StoreResponse::Stored(checksum)) => {
                if stored.is_some_and(|other| other != checksum) {
                    return Err("the copies of the shard have different checksums".to_owned());
                }
                target.checksum = Some(checksum);
            }
            (_, StoreResponse::Failed(reason)) => return Err(reason),
            _ => return Err("unexpected response".to_owned()),
        }
        self.advance(links);
        Ok(())
    }

    /// Finishes the copies that have all their pages, and reports the shard once all are stored.
    fn advance(&mut self, links: &mut Links) {
        if !self.is_collected || self.is_withdrawn {
            return;
        }
        let pages = self.pages.len();
        for target in &mut self.targets {
            if pages > 0 && target.announced == 0 && !target.is_finishing {
                target.is_finishing = true;
                let expected = Expected::Upload(self.barrier.ordinal, UploadRequest::Finish);
                target.request(StoreRequest::Finish { pages }, expected, links);
            }
        }
        let copies = self.targets.iter().filter_map(|it| it.checksum).count();
        let is_stored = pages == 0
            || copies == self.targets.len()
            || copies > 0 && mutant::triggers(Mutant::AckFirstCopy);
        if let Some(state) = self.state.take_if(|_| is_stored) {
            links.send_to_leader(TeamCheckpointRequest::EndShard(ShardSummary {
                state,
                ranges: PageRange::coalesce(self.pages.iter()),
                zeros: PageRange::coalesce(self.zeros.iter()),
                checksum: self.targets.iter().find_map(|it| it.checksum).unwrap_or(0),
                snooped_pages: links.settings.digest.map(|_| self.snooped_pages()),
            }));
        }
    }
}

impl Target {
    fn request(&mut self, request: StoreRequest, expected: Expected, links: &mut Links) {
        if let Some(link) = self.link {
            self.outstanding += 1;
            links.send(link, request, Some(expected));
        }
    }
}
