//! Large reads from a shard store. Each bulk lane has a *reader* thread, so that several cores
//! receive, decrypt and verify the pages of a restore.
//!
//! If the store is on this host, the reader takes the pages directly from its files. Passing them
//! through the store's process would cost three more copies of each. The store still answers every
//! read that fails here. It thereby learns of a corrupt shard, and serves a process that cannot
//! reach its directory.
//!
//! **Invariant**: a reader sends one response for each request, in the order of the requests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError};
use std::sync::mpsc::{channel, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use plurix_net::{Connection, NetError};
use plurix_store::LocalShards;
use plurix_wire::message::shards::{StoreRequest, StoreResponse};

use crate::{CHECK_PERIOD, Mailbox};

/// Number of responses that may wait for the checkpoint thread, which bounds their memory.
const QUEUED_RESPONSES_MAX: usize = 2;
/// Time without a request after which the files are closed, so that they can be deleted.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time to wait for the path of a store's directory. The client gives up much earlier.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(600);

/// The open shards of each data directory, which all threads of the process share.
static OPEN: Mutex<BTreeMap<PathBuf, Weak<LocalShards>>> = Mutex::new(BTreeMap::new());

/// The checkpoint thread's end of a bulk lane. Dropping it ends the reader.
pub(crate) struct BulkLink {
    requests: Sender<StoreRequest>,
    responses: Receiver<Result<StoreResponse, NetError>>,
}

/// The other end of a [`BulkLink`], which executes its requests.
pub(crate) struct BulkReader {
    requests: Receiver<StoreRequest>,
    responses: SyncSender<Result<StoreResponse, NetError>>,
    /// Woken after each response.
    mailbox: Mailbox,
}

impl BulkLink {
    pub(crate) fn new(mailbox: Mailbox) -> (Self, BulkReader) {
        let (request_sender, request_receiver) = channel();
        let (response_sender, response_receiver) = sync_channel(QUEUED_RESPONSES_MAX);
        let link = Self {
            requests: request_sender,
            responses: response_receiver,
        };
        let reader = BulkReader {
            requests: request_receiver,
            responses: response_sender,
            mailbox,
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

impl BulkReader {
    /// Executes the link's requests until the link is dropped, or the connection to the `store`
    /// fails.
    pub(crate) fn run(self, mut store: Connection) {
        if let Err(error) = self.serve(&mut store) {
            // This fails if the link has been dropped.
            let _ = self.respond(Err(error));
        }
    }

    fn serve(&self, store: &mut Connection) -> Result<(), NetError> {
        let directory = local_directory(store)?;
        let mut shards = None;
        loop {
            let request = match self.requests.recv_timeout(IDLE_TIMEOUT) {
                Ok(request) => request,
                Err(RecvTimeoutError::Timeout) => {
                    shards = None;
                    // Notice a restart of the store now. In a read, it would count as a failure.
                    store.receive()?;
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let pages = match (&request, &directory) {
                (StoreRequest::Read(shard, ranges), Some(directory)) => {
                    let shards = shards.get_or_insert_with(|| open(directory));
                    shards.read(*shard, ranges).ok()
                }
                _ => None,
            };
            match pages {
                Some(pages) => self.respond(Ok(StoreResponse::Pages(pages)))?,
                None => self.forward(store, &request)?,
            }
        }
    }

    /// Has the `store` execute the request `first`, and all that arrive before its last response.
    /// They are pipelined, which hides the network's latency.
    ///
    /// The wait has no deadline of its own, because the client drops the link to a silent store.
    fn forward(&self, store: &mut Connection, first: &StoreRequest) -> Result<(), NetError> {
        store.queue(first)?;
        let mut outstanding = 1;
        while outstanding > 0 {
            while let Some(request) = self.try_next_request()? {
                store.queue(&request)?;
                outstanding += 1;
            }
            store.flush()?;
            let deadline = Instant::now() + CHECK_PERIOD;
            if let Some(response) = store.wait_until(deadline, Connection::next)? {
                self.respond(Ok(response))?;
                outstanding -= 1;
            }
        }
        Ok(())
    }

    /// Returns the next request, if there is one. Fails if the link has been dropped.
    fn try_next_request(&self) -> Result<Option<StoreRequest>, NetError> {
        match self.requests.try_recv() {
            Ok(request) => Ok(Some(request)),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => Err(NetError::Closed),
        }
    }

    /// Passes `response` to the checkpoint thread. Fails if the link has been dropped.
    fn respond(&self, response: Result<StoreResponse, NetError>) -> Result<(), NetError> {
        let sent = self.responses.send(response);
        self.mailbox.wake();
        sent.map_err(|_| NetError::Closed)
    }
}

/// Returns the data directory of `store`, if it is on this host.
fn local_directory(store: &mut Connection) -> Result<Option<PathBuf>, NetError> {
    if !store.is_local() {
        return Ok(None);
    }
    match store.exchange(&StoreRequest::Directory, Instant::now() + DIRECTORY_TIMEOUT)? {
        Some(StoreResponse::Directory(path)) => Ok(Some(path.into())),
        Some(_) => Ok(None),
        None => Err(NetError::Closed),
    }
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
