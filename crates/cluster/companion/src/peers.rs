//! The connections between worker 0, which has the program's process, and the workers that run its
//! threads on other stations.
//!
//! Each worker publishes its address in the heap, and worker 0 connects to the others whenever they
//! appear. Both sides close the connection once the cluster has declared the other side failed,
//! because a host that crashes sends no TCP reset.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Display;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use plurix::Station;
use plurix::checkpoint::CheckpointStore;
use plurix::platform::until_tick;
use plurix::team::job::WorkerEndpoint;
use plurix_checkpointer::distributed::{Link, Offer, serve};
use plurix_checkpointer::{Error, Namespaces, Result};
use plurix_jobs::unmodified::{Contact, UnmodifiedState, tag};
use rustix::net::{Shutdown, shutdown};

use crate::checkpoint::ShardUploader;
use crate::host_error;
use crate::worker::{MainThread, Shared, spawn};

/// Interval between two checks of the other workers. Each check interrupts a thread of the program.
const POLL_PERIOD: Duration = Duration::from_millis(200);
/// Time allowed for connecting to a worker.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a worker that could not be reached is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// A new program waits this long for all workers, so that even a short run uses all stations.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the name of worker `slot` on this host.
pub(crate) fn name(slot: usize) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("worker {slot} on {}", host.trim())
}

/// Opens and publishes the endpoint of worker `slot`.
fn open(
    station: &mut Station,
    number: u64,
    slot: usize,
    peer: Option<&Contact>,
) -> Result<WorkerEndpoint> {
    let mut open = || {
        let id = station
            .transaction(|tx| UnmodifiedState::get(tx, number))?
            .team;
        let endpoint = WorkerEndpoint::open(station, id, peer.map(|it| &it.address))?;
        let contact = Contact {
            incarnation: station.incarnation(),
            address: endpoint.address().clone(),
            name: name(slot),
        };
        station.transaction(|tx| contact.publish(tx, number, slot))?;
        Ok::<_, plurix::Error>(endpoint)
    };
    open().map_err(host_error)
}

fn duplicate(connection: &impl AsFd) -> Result<OwnedFd> {
    connection.as_fd().try_clone_to_owned().map_err(host_error)
}

/// Shuts `socket` down as soon as `is_alive` fails or returns `false`.
fn watch(socket: &OwnedFd, mut is_alive: impl FnMut() -> bool) {
    while is_alive() {
        std::thread::sleep(until_tick(POLL_PERIOD));
    }
    // This fails if the connection has already ended.
    let _ = shutdown(socket, Shutdown::Both);
}

/// Runs threads of job `number` as worker `slot`, until the connection to worker 0 ends.
pub(crate) fn run_threads(
    mut station: Station,
    namespaces: &Namespaces,
    (number, slot): (u64, usize),
) -> Result<Infallible> {
    let home = loop {
        match station.transaction(|tx| Contact::find(tx, number, 0)) {
            Ok(None) => drop(station.wait_for_update(POLL_PERIOD).map_err(host_error)?),
            Ok(Some(home)) => break home,
            Err(error) => return Err(host_error(error)),
        }
    };
    let endpoint = open(&mut station, number, slot, Some(&home))?;
    let state = station.transaction(|tx| UnmodifiedState::get(tx, number));
    let store = state.and_then(|it| CheckpointStore::for_shards(&station, it.team));
    let uploader = ShardUploader::start(store.map_err(host_error)?)?;
    let failure_timeout = station.failure_timeout();
    let mut is_alive = move || {
        let is_alive = station.transaction(|tx| Ok(tx.is_alive(home.incarnation)));
        is_alive.unwrap_or(false)
    };
    let never = Instant::now() + plurix::net::MAX_TIMEOUT;
    let connection = endpoint.connect(None, never, &mut is_alive);
    let lost = || Error::NodeLost(home.name.clone());
    let connection = connection.map_err(host_error)?.ok_or_else(lost)?;
    let socket = duplicate(&connection)?;
    spawn("plurix-peer", move || {
        watch(&socket, is_alive);
        Ok(())
    })?;
    let connect = |address: Option<&str>| {
        let lost = |error: &dyn Display| Error::NodeLost(error.to_string());
        let address = address.map(str::parse).transpose();
        let address = address.map_err(|it| lost(&it))?;
        let deadline = Instant::now() + START_TIMEOUT;
        let connection = endpoint.connect(address.as_ref(), deadline, || true);
        let connection = connection.map_err(|it| lost(&it))?;
        let connection = connection.ok_or_else(|| lost(&"it does not answer"))?;
        (connection.detect_host_failure(failure_timeout)).map_err(host_error)?;
        Ok(connection)
    };
    serve(namespaces, connection, &connect, &uploader)
}

/// Connects worker 0 to the other workers.
struct Connector {
    shared: Arc<Shared>,
    endpoint: WorkerEndpoint,
    offer: Offer,
    /// Gets the outcome of each attempt.
    links: Sender<Option<Link>>,
    main: MainThread,
}

/// Starts to connect to the other `workers`, now and whenever one is replaced. Returns the
/// outcomes, each of which wakes the `main` thread.
pub(crate) fn connect(
    shared: &Arc<Shared>,
    main: &MainThread,
    offer: &Offer,
    workers: usize,
) -> Result<Receiver<Option<Link>>> {
    let ((links, outcomes), number) = (channel(), shared.heap.number);
    let connector = Arc::new(Connector {
        endpoint: open(&mut shared.heap.station(), number, 0, None)?,
        shared: Arc::clone(shared),
        offer: offer.clone(),
        links,
        main: main.clone(),
    });
    let mut known = BTreeSet::new();
    spawn("plurix-peers", move || {
        let (start, heap) = (Instant::now(), &connector.shared.heap);
        loop {
            let contacts: Vec<_> = heap.transaction(|tx, _| {
                let find = |slot| Contact::find(tx, number, slot);
                (1..workers).map(find).collect()
            })?;
            let contacts = contacts.into_iter().flatten();
            for contact in contacts.filter(|it| known.insert(it.incarnation)) {
                let connector = Arc::clone(&connector);
                spawn("plurix-peer", move || connector.follow(&contact))?;
            }
            std::thread::sleep((start.elapsed() / 16).min(until_tick(POLL_PERIOD)));
        }
    })?;
    Ok(outcomes)
}

/// Waits until all other `workers` have connected or failed to, and returns the connections.
pub(crate) fn wait_for_all(
    shared: &Shared,
    outcomes: &Receiver<Option<Link>>,
    workers: usize,
) -> Result<Vec<Link>> {
    let deadline = Instant::now() + START_TIMEOUT;
    let remaining = || deadline.saturating_duration_since(Instant::now());
    let next = |_| outcomes.recv_timeout(remaining()).ok()?;
    let links = Vec::from_iter((1..workers).filter_map(next));
    if links.len() + 1 < workers {
        let text = format!(
            "warning: the program starts on {} of {workers} stations; it uses the others once they \
             are available",
            links.len() + 1
        );
        shared.heap.notify(tag::WARNING, &text)?;
    }
    Ok(links)
}

impl Connector {
    /// Connects to one worker, and watches it until it has failed.
    fn follow(&self, contact: &Contact) -> Result<()> {
        let (heap, name, address) = (&self.shared.heap, &contact.name, &contact.address);
        let is_alive = || {
            let is_alive = heap.transaction(|tx, _| Ok(tx.is_alive(contact.incarnation)));
            is_alive.unwrap_or(false)
        };
        let mut deadline = Instant::now() + CONNECT_TIMEOUT;
        while is_alive() {
            let reason = match self.endpoint.connect(Some(address), deadline, is_alive) {
                Ok(Some(connection)) => {
                    // The connection can also break while both hosts still reach the page servers.
                    (connection.detect_host_failure(heap.failure_timeout)).map_err(host_error)?;
                    let socket = duplicate(&connection)?;
                    // A worker that refuses reports the reason itself.
                    let link =
                        Link::open(connection, &self.offer, name.clone(), address.to_string());
                    self.report(link.ok());
                    watch(&socket, is_alive);
                    return Ok(());
                }
                Ok(None) => "it does not answer".to_owned(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline && is_alive() {
                let text = format!("warning: cannot use {name} at {address}: {reason}");
                heap.notify(tag::WARNING, &text)?;
                self.report(None);
                std::thread::sleep(RETRY_DELAY);
                deadline = Instant::now() + CONNECT_TIMEOUT;
            }
            std::thread::sleep(POLL_PERIOD / 10);
        }
        Ok(())
    }

    fn report(&self, link: Option<Link>) {
        // The send fails only while the worker exits.
        let _ = self.links.send(link);
        self.main.wake();
    }
}
