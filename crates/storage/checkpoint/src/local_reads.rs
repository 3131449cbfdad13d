//! Bulk reads from a shard store on this host, directly from its files. Passing the pages through
//! the store's process would cost three more copies of each.
//!
//! The store still answers every read that fails here. It thereby learns of a corrupt shard, and
//! serves a process that cannot reach its directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError};
use std::sync::mpsc::{channel, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use plurix_net::{Connection, NetError};
use plurix_store::LocalShards;
use plurix_wire::message::shards::{StoreRequest, StoreResponse};

use crate::Mailbox;

/// Number of responses that may wait for the checkpoint thread, which bounds their memory.
const QUEUED_RESPONSES_MAX: usize = 2;
/// Time without a request after which the files are closed, so that they can be deleted.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which the thread stops waiting for the store. The client gives up much earlier.
const STORE_TIMEOUT: Duration = Duration::from_secs(600);

/// The open shards of each data directory, which all threads of the process share.
static OPEN: Mutex<BTreeMap<PathBuf, Weak<LocalShards>>> = Mutex::new(BTreeMap::new());

/// The checkpoint thread's end of a link whose requests another thread executes.
pub(crate) struct LocalLink {
    requests: Sender<StoreRequest>,
    responses: Receiver<Result<StoreResponse, NetError>>,
}

/// The other end of a [`LocalLink`].
pub(crate) struct LocalReader {
    requests: Receiver<StoreRequest>,
    responses: SyncSender<Result<StoreResponse, NetError>>,
}

impl LocalLink {
    pub(crate) fn new() -> (Self, LocalReader) {
        let (request_sender, request_receiver) = channel();
        let (response_sender, response_receiver) = sync_channel(QUEUED_RESPONSES_MAX);
        let link = Self {
            requests: request_sender,
            responses: response_receiver,
        };
        let reader = LocalReader {
            requests: request_receiver,
            responses: response_sender,
        };
        (link, reader)
    }

    pub(crate) fn send(&self, request: StoreRequest) {
        // If the reader has ended, `next` reports that.
        let _ = self.requests.send(request);
    }

    /// Returns the next response, if it is ready.
    pub(crate) fn next(&self) -> Result<Option<StoreResponse>, NetError> {
        match self.responses.try_recv() {
            Ok(response) => response.map(Some),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => Err(NetError::Closed),
        }
    }
}

impl LocalReader {
    /// Executes the link's requests until it is dropped, and wakes `mailbox` after each.
    pub(crate) fn run(self, mut store: Connection, mailbox: &Mailbox) {
        let directory = match exchange(&mut store, &StoreRequest::Directory) {
            Ok(StoreResponse::Directory(path)) => Some(PathBuf::from(path)),
            _ => None,
        };
        let mut shards = None;
        loop {
            let request = match self.requests.recv_timeout(IDLE_TIMEOUT) {
                Err(RecvTimeoutError::Timeout) => {
                    shards = None;
                    self.requests.recv().ok()
                }
                received => received.ok(),
            };
            let Some(request) = request else {
                return;
            };
            let pages = match (&request, &directory) {
                (StoreRequest::Read(shard, ranges), Some(directory)) => {
                    let shards = shards.get_or_insert_with(|| open(directory));
                    shards.read(*shard, ranges).ok()
                }
                _ => None,
            };
            let response = match pages {
                Some(pages) => Ok(StoreResponse::Pages(pages)),
                None => exchange(&mut store, &request),
            };
            if self.responses.send(response).is_err() {
                return;
            }
            mailbox.wake();
        }
    }
}

fn exchange(store: &mut Connection, request: &StoreRequest) -> Result<StoreResponse, NetError> {
    let response = store.exchange(request, Instant::now() + STORE_TIMEOUT)?;
    response.ok_or(NetError::Closed)
}

fn open(directory: &Path) -> Arc<LocalShards> {
    let mut open = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
    open.retain(|_, shards| shards.strong_count() > 0);
    open.get(directory)
        .and_then(Weak::upgrade)
        .unwrap_or_else(|| {
            let shards = Arc::new(LocalShards::new(directory));
            open.insert(directory.to_owned(), Arc::downgrade(&shards));
            shards
        })
}
