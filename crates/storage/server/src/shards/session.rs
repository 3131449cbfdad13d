//! Executes the requests of one connection on a shard store. The simulator drives the same code.

use std::sync::{Arc, Mutex};

use plurix_store::{ShardStore, ShardWriter, StoreError};
use plurix_wire::message::PageRange;
use plurix_wire::message::shards::{PageDigests, StoreRequest, StoreResponse};

use super::SnoopCache;

/// The error for a request that needs an upload in progress.
const NO_UPLOAD: &str = "no upload is in progress on this connection";

/// The state of one connection to a shard store.
pub struct Session {
    store: Arc<ShardStore>,
    snooped: Arc<Mutex<SnoopCache>>,
    /// The upload in progress, or the error that ended it. The error is reported in response to
    /// the next request that has one.
    upload: Option<Result<ShardWriter, String>>,
}

impl Session {
    /// Creates the session for a new connection. Uploads take pages from `snooped` if they can.
    #[must_use]
    pub fn new(store: Arc<ShardStore>, snooped: Arc<Mutex<SnoopCache>>) -> Self {
        Self {
            store,
            snooped,
            upload: None,
        }
    }

    /// Executes `request`, and returns its response if it has one. Blocks on the disk.
    pub fn handle(&mut self, request: StoreRequest) -> Option<StoreResponse> {
        let describe = |error: StoreError| error.to_string();
        let result = match request {
            StoreRequest::Begin(id) => {
                self.upload = None;
                self.upload = Some(self.store.create(id).map_err(describe));
                return None;
            }
            StoreRequest::Pages(pages) => {
                // A failure is reported with the next response.
                let _ = self.write(|it| pages.iter().try_for_each(|(at, page)| it.write(at, page)));
                return None;
            }
            StoreRequest::Cancel => {
                self.upload = None;
                return None;
            }
            StoreRequest::Digests(digests) => self.write_snooped(&digests),
            StoreRequest::Ping => self.write(|_| Ok(StoreResponse::Done)),
            StoreRequest::Finish { pages } => {
                let writer = self.upload.take().unwrap_or_else(|| Err(NO_UPLOAD.into()));
                let is_complete = |written, _| written == pages;
                let stored = writer.and_then(|it| it.finish(is_complete).map_err(describe));
                stored.map(|shard| StoreResponse::Stored(shard.checksum))
            }
            StoreRequest::Read(shard, ranges) => {
                let pages = self.store.read(shard, &ranges);
                pages.map(StoreResponse::Pages).map_err(describe)
            }
            StoreRequest::Describe(shard) => {
                let ranges = self.store.ranges(shard);
                ranges.map(StoreResponse::Ranges).map_err(describe)
            }
            StoreRequest::Directory => {
                let path = std::path::absolute(self.store.path()).map_err(|it| it.to_string());
                path.map(|it| StoreResponse::Directory(it.to_string_lossy().into_owned()))
            }
            StoreRequest::Drain => {
                self.store.drain();
                Ok(StoreResponse::Done)
            }
        };
        Some(result.unwrap_or_else(StoreResponse::Failed))
    }

    /// Runs `write` on the upload, and ends the upload if that fails.
    fn write<T>(
        &mut self,
        write: impl FnOnce(&mut ShardWriter) -> Result<T, StoreError>,
    ) -> Result<T, String> {
        let upload = self.upload.as_mut().ok_or(NO_UPLOAD)?;
        let written = write(upload.as_mut().map_err(|error| error.clone())?);
        let written = written.map_err(|error| error.to_string());
        written.inspect_err(|error| *upload = Err(error.clone()))
    }

    /// Adds the snooped pages among `digests` to the upload, and reports the others as missing.
    fn write_snooped(&mut self, digests: &[PageDigests]) -> Result<StoreResponse, String> {
        let snooped = crate::lock(&self.snooped);
        let pages = digests.iter().flat_map(PageDigests::iter);
        let found = pages.map(|(page, digest)| (page, snooped.find(page, digest).cloned()));
        let found: Vec<_> = found.collect();
        drop(snooped);
        self.write(|writer| {
            let mut missing = Vec::new();
            for (page, bytes) in found {
                match bytes {
                    Some(bytes) => writer.write(page, Some(&bytes))?,
                    None => missing.push(page),
                }
            }
            Ok(StoreResponse::Missing(PageRange::coalesce(missing)))
        })
    }
}
