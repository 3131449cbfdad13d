//! Snoops on the page datagrams that the stations of a team exchange, so that team checkpoints need
//! not upload those pages.
//!
//! A background thread receives the datagrams and adds their pages to the shard store's cache.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use plurix_net::datagrams::{PacketCapture, PageDatagram, PageReceiver, digest};
use plurix_wire::{ClusterId, PAGE_BYTES, Snooping, UdpAddress};

use super::shards::{SnoopCache, SnoopedPage};
use super::{ServerError, ServerOptions, lock, spawn};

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

/// The socket from which page datagrams are received.
enum Source {
    Multicast(PageReceiver),
    Capture(PacketCapture),
}

impl Snooper {
    /// Starts the snooping thread, or returns `None` if `options` disables snooping.
    ///
    /// # Errors
    /// Returns [`ServerError::Snooping`] if the socket or the thread cannot be created.
    pub(super) fn start(
        options: &ServerOptions,
        cluster: ClusterId,
    ) -> Result<Option<Self>, ServerError> {
        let failed = |context: String| move |source| ServerError::Snooping { context, source };
        let source = match options.snooping {
            Snooping::Off => return Ok(None),
            Snooping::Multicast(group) => Source::group(group)
                .map_err(failed(format!("cannot join multicast group {group}")))?,
            Snooping::Capture => {
                let interface = options.snooped_interface.as_deref();
                let interface_name = interface.unwrap_or("all interfaces");
                let context =
                    format!("cannot capture on {interface_name} (needs root or CAP_NET_RAW)");
                Source::capture(interface).map_err(failed(context))?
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
        let thread = spawn("plurix-snoop", run)
            .map_err(failed("cannot start the snooping thread".to_owned()))?;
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

impl Source {
    fn group(group: UdpAddress) -> io::Result<Self> {
        let receiver = PageReceiver::join_group(group)?;
        receiver.set_read_timeout(Some(POLL_INTERVAL))?;
        Ok(Self::Multicast(receiver))
    }

    fn capture(interface: Option<&str>) -> io::Result<Self> {
        let capture = PacketCapture::open(interface)?;
        capture.set_read_timeout(POLL_INTERVAL)?;
        Ok(Self::Capture(capture))
    }

    fn receive(&mut self) -> io::Result<Option<PageDatagram>> {
        match self {
            Self::Multicast(receiver) => receiver.receive(),
            Self::Capture(capture) => capture.receive(),
        }
    }
}

/// The main loop of the snooping thread. `cache` holds at most `capacity` pages.
fn listen(mut source: Source, shared: &Mutex<Shared>, cache: &Mutex<SnoopCache>, capacity: usize) {
    loop {
        let datagram = match source.receive() {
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
