//! Hears pages that stations of teams send each other as datagrams, so that recovery lines need not bring them: a thread that
//! listens, and what it has heard since the loop looked last.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use plurix_net::datagrams::{PacketCapture, PageDatagram, PageReceiver, digest};
use plurix_protocol::leader::SnoopedPage;
use plurix_wire::{ClusterId, Snooping, UdpAddress};

use super::{ServerError, ServerOptions};

/// Pages that wait for the loop, which comes by at least as often as stations say that they live: 64 MiB.
const QUEUED_PAGES_MAX: usize = 1 << 14;
/// The thread looks this often whether it is to end.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// See the module's text.
#[derive(Debug)]
pub(super) struct Snooper {
    shared: Arc<Mutex<Shared>>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    /// Others may use the same group.
    cluster: ClusterId,
    pages: VecDeque<SnoopedPage>,
    is_stopped: bool,
}

/// Where pages are heard.
enum Source {
    Multicast(PageReceiver),
    Capture(PacketCapture),
}

impl Snooper {
    /// Listens as the options have it; `None` if they do not want that.
    ///
    /// # Errors
    /// [`ServerError::Snooping`] if the system does not allow it.
    pub(super) fn start(
        options: &ServerOptions,
        cluster: ClusterId,
    ) -> Result<Option<Self>, ServerError> {
        let failed = |context: String| move |source| ServerError::Snooping { context, source };
        let source = match options.snooping {
            Snooping::Off => return Ok(None),
            Snooping::Multicast(group) => {
                Source::group(group).map_err(failed(format!("cannot hear the group {group}")))?
            }
            Snooping::Capture => {
                let interface = options.snooped_interface.as_deref();
                let interface_name = interface.unwrap_or("all interfaces");
                let context = format!(
                    "cannot hear what passes {interface_name}, which takes root or CAP_NET_RAW"
                );
                Source::capture(interface).map_err(failed(context))?
            }
        };
        let shared = Arc::new(Mutex::new(Shared {
            cluster,
            pages: VecDeque::new(),
            is_stopped: false,
        }));
        let for_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("plurix-snoop".to_owned());
        let thread = thread
            .spawn(move || listen(source, &for_thread))
            .map_err(failed("cannot start a thread that listens".to_owned()))?;
        Ok(Some(Self {
            shared,
            thread: Some(thread),
        }))
    }

    /// The heap is this cluster's from now on.
    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        lock(&self.shared).cluster = cluster;
    }

    /// What was heard since this was last asked.
    pub(super) fn take(&self) -> Vec<SnoopedPage> {
        let pages = std::mem::take(&mut lock(&self.shared).pages);
        pages.into()
    }
}

impl Drop for Snooper {
    fn drop(&mut self) {
        lock(&self.shared).is_stopped = true;
        if let Some(thread) = self.thread.take() {
            // A panic there has been printed; there is nothing to add.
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

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The thread's work.
fn listen(mut source: Source, shared: &Mutex<Shared>) {
    loop {
        let datagram = match source.receive() {
            Ok(datagram) => datagram,
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            // An interface may go down, and come back.
            Err(_) => {
                std::thread::sleep(POLL_INTERVAL);
                None
            }
        };
        let Shared {
            cluster,
            is_stopped,
            ..
        } = *lock(shared);
        if is_stopped {
            return;
        }
        if let Some(datagram) = datagram.filter(|datagram| datagram.to.cluster == cluster)
            && let Ok(bytes) = datagram.bytes[..].try_into()
        {
            let page = SnoopedPage {
                page: datagram.page,
                digest: digest(&bytes),
                bytes: Arc::new(bytes),
            };
            let queue = &mut lock(shared).pages;
            queue.push_back(page);
            if queue.len() > QUEUED_PAGES_MAX {
                queue.pop_front();
            }
        }
    }
}
