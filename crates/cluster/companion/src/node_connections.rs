//! The connections between the home, which is the companion that has the program's process, and the
//! nodes, which are the companions that run its threads on other stations.
//!
//! Each companion publishes its address in the heap, and the home connects to the nodes whenever
//! they appear. Both sides close the connection once the cluster has declared the other side
//! failed, because a host that crashes sends no TCP reset.
//!
//! A *companion* is a worker process of a job, and occupies a numbered *slot*. The *heap* is the
//! cluster's shared storage, and a *station* is a member of the cluster. An *incarnation*
//! identifies one period of a station's membership. A *link* is the home's connection to a node.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Display;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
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
use crate::failure::spawn;
use crate::host_error;
use crate::shared_state::Shared;
use crate::tracer_thread::TracerThread;

/// Interval between two checks of the other companions. Each check interrupts a thread of the
/// program.
const POLL_PERIOD: Duration = Duration::from_millis(200);
/// Time allowed for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts to connect. An attempt can fail immediately.
const ATTEMPT_DELAY: Duration = Duration::from_millis(20);
/// Time after which a node that could not be reached is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// A new program waits this long for all nodes, so that even a short run uses all stations.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for a connection between two nodes.
const NODE_TO_NODE_TIMEOUT: Duration = START_TIMEOUT;

/// Returns the name that messages use for the companion in worker slot `slot` on this host.
pub(crate) fn slot_name(slot: usize) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("worker {slot} on {}", host.trim())
}

/// Opens the network endpoint of the worker in `slot` of job `job_number`, and publishes its
/// address in the heap for the job's other workers.
///
/// The worker in slot 0, the *home*, connects to all others, and passes `None` for `home`. The
/// others pass the home's contact, so that they choose an address that the home can reach.
fn open_endpoint(
    station: &mut Station,
    job_number: u64,
    slot: usize,
    home: Option<&Contact>,
) -> plurix::Result<WorkerEndpoint> {
    let job = station.transaction(|tx| UnmodifiedState::get(tx, job_number))?;
    // `team` is the job's random id. The endpoint is only for workers that pass the same id.
    let job_id = job.team;
    let endpoint = WorkerEndpoint::open(station, job_id, home.map(|home| &home.address))?;
    let contact = Contact {
        incarnation: station.incarnation(),
        address: endpoint.address().clone(),
        name: slot_name(slot),
    };
    station.transaction(|tx| contact.publish(tx, job_number, slot))?;
    Ok(endpoint)
}

fn duplicate(connection: &impl AsFd) -> Result<OwnedFd> {
    connection.as_fd().try_clone_to_owned().map_err(host_error)
}

/// Waits until `is_alive` returns `false`, and then shuts `socket` down.
fn shut_down_on_failure(socket: &OwnedFd, mut is_alive: impl FnMut() -> bool) {
    while is_alive() {
        std::thread::sleep(until_tick(POLL_PERIOD));
    }
    // This fails if the connection has already ended.
    let _ = shutdown(socket, Shutdown::Both);
}

/// Waits until the home of job `job_number` has published its address.
fn await_home(station: &mut Station, job_number: u64) -> plurix::Result<Contact> {
    loop {
        if let Some(home) = station.transaction(|tx| Contact::find(tx, job_number, 0))? {
            return Ok(home);
        }
        station.wait_for_update(POLL_PERIOD)?;
    }
}

/// Starts the thread that uploads a node's part of each checkpoint of job `job_number`.
fn start_uploader(station: &mut Station, job_number: u64) -> Result<ShardUploader> {
    let job = station.transaction(|tx| UnmodifiedState::get(tx, job_number));
    let team = job.map_err(host_error)?.team;
    let store = CheckpointStore::for_shards(station, team).map_err(host_error)?;
    ShardUploader::start(store)
}

/// Serves as a *node* of job `job_number`: the worker in `slot` that runs some of the program's
/// threads for the *home*, which is the worker that has the program's process. Waits for the home
/// to connect, and returns only with an error, at the latest when that connection ends.
pub(crate) fn run_node(
    mut station: Station,
    namespaces: &Namespaces,
    job_number: u64,
    slot: usize,
) -> Result<Infallible> {
    // Learn the home's identity from the heap, and publish this node's address there.
    let home = await_home(&mut station, job_number).map_err(host_error)?;
    let endpoint =
        open_endpoint(&mut station, job_number, slot, Some(&home)).map_err(host_error)?;
    // A node uploads its own part of each checkpoint, on a separate thread.
    let uploader = start_uploader(&mut station, job_number)?;

    // Wait for the home for as long as it lives. Without an address, `connect` accepts a connection
    // instead of making one.
    let failure_timeout = station.failure_timeout();
    let station = Arc::new(Mutex::new(Some(station)));
    let mut is_home_alive = {
        let station = Arc::clone(&station);
        move || {
            let mut station = station.lock().unwrap_or_else(PoisonError::into_inner);
            let check = |it: &mut Station| it.transaction(|tx| Ok(tx.is_alive(home.incarnation)));
            matches!(station.as_mut().map(check), Some(Ok(true)))
        }
    };
    let never = Instant::now() + plurix::net::MAX_TIMEOUT;
    let home_connection = endpoint
        .connect(None, never, &mut is_home_alive)
        .map_err(host_error)?
        .ok_or_else(|| Error::NodeLost(home.name.clone()))?;

    // A host that crashes sends no TCP reset, so shut the socket down once the cluster has declared
    // the home failed.
    let socket = duplicate(&home_connection)?;
    spawn("plurix-peer", move || {
        shut_down_on_failure(&socket, is_home_alive);
        Ok(())
    })?;

    // `serve` runs the program's threads. It calls this closure to connect to another node at
    // `address`, or, without an address, to accept that node's connection.
    let connect_to_node = |address: Option<&str>| {
        let lost = |cause: &dyn Display| Error::NodeLost(cause.to_string());
        let parsed = address.map(str::parse).transpose();
        let peer = parsed.map_err(|error| lost(&error))?;
        let deadline = Instant::now() + NODE_TO_NODE_TIMEOUT;
        let keep_trying = || true;
        let connection = endpoint
            .connect(peer.as_ref(), deadline, keep_trying)
            .map_err(|error| lost(&error))?
            .ok_or_else(|| lost(&"it does not answer"))?;
        connection
            .detect_host_failure(failure_timeout)
            .map_err(host_error)?;
        Ok(connection)
    };
    let ended = serve(namespaces, home_connection, &connect_to_node, &uploader);

    // Leave the cluster, or the job would end only after the failure timeout. A check of the home
    // that is in progress may be waiting for a failed page server, which must not delay the exit.
    if let Ok(mut station) = station.try_lock() {
        drop(station.take());
    }
    ended
}

/// Connects the home to the nodes.
struct Connector {
    shared: Arc<Shared>,
    endpoint: WorkerEndpoint,
    offer: Offer,
    /// Gets the outcome of each attempt, which is `None` for a failure.
    outcomes: Sender<Option<Link>>,
    tracer: TracerThread,
}

/// Starts a thread that connects this worker to the job's other workers, which run threads of the
/// program. The job has `slots` workers in total. Each of the others gets the `offer`, which
/// invites it to run threads. A worker that appears or is replaced later is connected too.
///
/// Returns a channel of outcomes: a new link, or `None` for each refusal or timeout. Each outcome
/// also wakes the `tracer` thread.
pub(crate) fn start_connecting(
    shared: &Arc<Shared>,
    tracer: &TracerThread,
    offer: &Offer,
    slots: usize,
) -> Result<Receiver<Option<Link>>> {
    let heap = &shared.heap;
    // This worker has slot 0.
    let endpoint = open_endpoint(&mut heap.station(), heap.number, 0, None).map_err(host_error)?;
    let (sender, outcomes) = channel();
    let connector = Arc::new(Connector {
        endpoint,
        shared: Arc::clone(shared),
        offer: offer.clone(),
        outcomes: sender,
        tracer: tracer.clone(),
    });
    spawn("plurix-peers", move || connector.discover_nodes(slots))?;
    Ok(outcomes)
}

/// Waits for up to `START_TIMEOUT` until the attempts to connect to the job's other workers have
/// `outcomes`, and returns the connections. `slots` counts all workers, including this one. Missing
/// workers only cause a warning, because they can join later.
pub(crate) fn wait_for_all(
    shared: &Shared,
    outcomes: &Receiver<Option<Link>>,
    slots: usize,
) -> Result<Vec<Link>> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut links = Vec::new();
    for _ in 1..slots {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if let Ok(Some(link)) = outcomes.recv_timeout(remaining) {
            links.push(link);
        }
    }

    let stations = links.len() + 1;
    if stations < slots {
        let text = format!(
            "warning: the program starts on {stations} of {slots} stations; it uses the others \
             once they are available"
        );
        shared.heap.notify(tag::WARNING, &text)?;
    }
    Ok(links)
}

impl Connector {
    /// Polls the heap for the addresses of the *nodes*, which are the job's workers in all `slots`
    /// but the first, and starts a thread that connects to each new one. A restarted node has a new
    /// incarnation, and so counts as new. Returns only with an error.
    fn discover_nodes(self: Arc<Self>, slots: usize) -> Result<()> {
        let heap = &self.shared.heap;
        let start = Instant::now();
        let mut known = BTreeSet::new();
        loop {
            let contacts: Vec<_> = heap.transaction(|tx, _| {
                let find = |slot| Contact::find(tx, heap.number, slot);
                (1..slots).map(find).collect()
            })?;
            for node in contacts.into_iter().flatten() {
                if known.insert(node.incarnation) {
                    let connector = Arc::clone(&self);
                    spawn("plurix-peer", move || connector.connect_and_watch(&node))?;
                }
            }
            // Poll often at first, while the program waits for its nodes, and then back off.
            std::thread::sleep((start.elapsed() / 16).min(until_tick(POLL_PERIOD)));
        }
    }

    /// Connects to `node`, another worker of the job, and passes the connection to the tracer
    /// thread. Then waits until the cluster declares the node failed, and shuts the socket down,
    /// because a crashed host sends no TCP reset.
    ///
    /// Retries for as long as the node lives, with a warning and a pause after each
    /// `CONNECT_TIMEOUT`.
    fn connect_and_watch(&self, node: &Contact) -> Result<()> {
        let heap = &self.shared.heap;
        let Contact { name, address, .. } = node;
        let is_alive = || self.is_alive(node);
        let mut deadline = Instant::now() + CONNECT_TIMEOUT;
        let connection = loop {
            if !is_alive() {
                return Ok(());
            }
            let reason = match self.endpoint.connect(Some(address), deadline, is_alive) {
                Ok(Some(connection)) => break connection,
                Ok(None) => "it does not answer".to_owned(),
                Err(error) => error.to_string(),
            };
            let has_timed_out = Instant::now() >= deadline;
            if has_timed_out && is_alive() {
                self.report_unreachable(node, &reason)?;
                std::thread::sleep(RETRY_DELAY);
                deadline = Instant::now() + CONNECT_TIMEOUT;
            }
            std::thread::sleep(ATTEMPT_DELAY);
        };

        // The cluster would not notice a break between just these two hosts, so let the connection
        // detect that itself.
        connection
            .detect_host_failure(heap.failure_timeout)
            .map_err(host_error)?;
        // The link takes the connection, so keep a descriptor for the shutdown.
        let socket = duplicate(&connection)?;
        // Invite the node to run threads. A refusal becomes `None`, because the node itself reports
        // its reason.
        let link = Link::open(connection, &self.offer, name.clone(), address.to_string());
        self.send_outcome(link.ok());
        shut_down_on_failure(&socket, is_alive);
        Ok(())
    }

    /// Returns whether `node` is still a member of the cluster, or `false` if that is unknown.
    fn is_alive(&self, node: &Contact) -> bool {
        let heap = &self.shared.heap;
        let is_alive = heap.transaction(|tx, _| Ok(tx.is_alive(node.incarnation)));
        is_alive.unwrap_or(false)
    }

    /// Warns the user that `node` cannot be reached for this `reason`. Also passes the failure on,
    /// so that a starting program does not wait for the node.
    fn report_unreachable(&self, node: &Contact, reason: &str) -> Result<()> {
        let Contact { name, address, .. } = node;
        let text = format!("warning: cannot use {name} at {address}: {reason}");
        self.shared.heap.notify(tag::WARNING, &text)?;
        self.send_outcome(None);
        Ok(())
    }

    /// Passes the outcome of an attempt to connect, which is `None` for a failure, to the tracer
    /// thread.
    fn send_outcome(&self, link: Option<Link>) {
        // The send fails only while the companion exits.
        let _ = self.outcomes.send(link);
        self.tracer.wake();
    }
}
