//! Snoops on the page datagrams that the stations of a team exchange, so that team checkpoints need
//! not upload those pages.
//!
//! A background thread receives the datagrams and adds their pages to the shard store's cache.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use plurix_net::datagrams::{PacketCapture, PageDatagram, PageReceiver, digest};
use plurix_wire::{ClusterId, PAGE_BYTES, Snooping};

use super::shards::{SnoopCache, SnoopedPage};
use super::{ServerError, ServerOptions, lock, spawn, system_error};

/// How often the thread checks whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to the snooping thread, which stops when the handle is dropped.
#[derive(Debug)]
pub(super) struct Snooper {
    shared: Arc<Mutex<Shared>>,
    pub(super) cache: Arc<Mutex<SnoopCache>>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    /// Used to filter datagrams, because other clusters may use the same multicast group.
    cluster: ClusterId,
    is_stopped: bool,
}

/// Receives one packet, and returns the page datagram that it completes, if any.
type Source = Box<dyn FnMut() -> io::Result<Option<PageDatagram>> + Send>;

impl Snooper {
    /// Starts the snooping thread, or returns `None` if `options` disables snooping.
    pub(super) fn start(
        options: &ServerOptions,
        cluster: ClusterId,
    ) -> Result<Option<Self>, ServerError> {
        let source: Source = match options.snooping {
            Snooping::Off => return Ok(None),
            Snooping::Multicast(group) => {
                let context = format!("cannot join multicast group {group}");
                let failed = system_error(&context);
                let mut receiver = PageReceiver::join_group(group).map_err(&failed)?;
                (receiver.set_read_timeout(Some(POLL_INTERVAL))).map_err(failed)?;
                Box::new(move || receiver.receive())
            }
            Snooping::Capture => {
                let interface = options.snooped_interface.as_deref();
                let name = interface.unwrap_or("all interfaces");
                let context = format!("cannot capture on {name} (needs root or CAP_NET_RAW)");
                let opened = PacketCapture::open(interface, POLL_INTERVAL);
                let mut capture = opened.map_err(system_error(&context))?;
                Box::new(move || capture.receive())
            }
        };
        let shared = Arc::new(Mutex::new(Shared {
            cluster,
            is_stopped: false,
        }));
        let cache = Arc::default();
        let for_thread = (Arc::clone(&shared), Arc::clone(&cache));
        let capacity = options.snooped_bytes / PAGE_BYTES;
        let run = move || listen(source, &for_thread.0, &for_thread.1, capacity);
        let thread = spawn("plurix-snoop", run).map_err(system_error("cannot start a thread"))?;
        Ok(Some(Self {
            shared,
            cache,
            thread: Some(thread),
        }))
    }

    /// Sets the cluster whose datagrams are accepted.
    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        lock(&self.shared).cluster = cluster;
    }
}

impl Drop for Snooper {
    fn drop(&mut self) {
        lock(&self.shared).is_stopped = true;
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already been printed.
            let _ = thread.join();
        }
    }
}

/// The main loop of the snooping thread. `cache` holds at most `capacity` pages.
fn listen(mut source: Source, shared: &Mutex<Shared>, cache: &Mutex<SnoopCache>, capacity: usize) {
    loop {
        let datagram = match source() {
            Ok(datagram) => datagram,
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            // Retry, because the interface may be down only temporarily.
            Err(_) => {
                std::thread::sleep(POLL_INTERVAL);
                None
            }
        };
        let cluster = match &*lock(shared) {
            state if state.is_stopped => return,
            state => state.cluster,
        };
        if let Some(datagram) = datagram.filter(|datagram| datagram.to.cluster == cluster)
            && let Ok(bytes) = datagram.bytes[..].try_into()
        {
            let page = SnoopedPage {
                page: datagram.page,
                digest: digest(&bytes),
                bytes: Arc::new(bytes),
            };
            lock(cache).insert(page, capacity);
        }
    }
}
