//! The threads of a shard store.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_net::handshake::Client;
use plurix_net::{Address, Connection, NetError, host_id};
use plurix_store::{ShardStore, shard_directory};
use plurix_wire::message::shards::{CopyOrder, ShardId, StoreAddress, StoreOrders, StoreReport};
use plurix_wire::message::{ToLeader, ToStation};
use rustix::net::{Shutdown, shutdown};
use tracing::{debug, info, warn};

use super::{RemoteShards, Session, ShardCopy, SnoopCache};
use crate::{ServerError, ServerOptions, lock, spawn, system_error};

/// Number of reports per failure timeout.
const REPORTS_PER_TIMEOUT: u32 = 8;
/// Minimum time between two reports, or between two attempts to reach the leader.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// A copy fails if its source sends nothing for this many failure timeouts.
const COPY_TIMEOUTS: u32 = 5;
/// Maximum time for which a thread waits for input before it checks whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A shard is verified only after this time, because most shards are superseded sooner.
const SCRUB_AGE: Duration = Duration::from_secs(30);
/// The scrubber pauses this many times as long as it reads, to use about 1 % of the disk's time.
const SCRUB_PAUSE_FACTOR: u32 = 100;

/// A running shard store. Dropping it waits until its threads have stopped using the directory.
pub(crate) struct ShardService {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// The thread and the socket of each connection.
    sessions: Vec<(JoinHandle<()>, SharedSocket)>,
}

/// A duplicate of a session's socket, through which the session is interrupted. The session closes
/// it when it ends.
type SharedSocket = Arc<Mutex<Option<OwnedFd>>>;

struct Shared {
    store: Arc<ShardStore>,
    snooped: Arc<Mutex<SnoopCache>>,
    address: StoreAddress,
    remote: RemoteShards,
    work: Mutex<Work>,
    changed: Condvar,
}

/// The leader's orders that have not been executed yet.
#[derive(Default)]
struct Work {
    deletions: Vec<ShardId>,
    copies: VecDeque<CopyOrder>,
    /// The leader's failure timeout.
    timeout: Duration,
    is_stopped: bool,
}

impl ShardService {
    /// Opens the shards in `options.dir`, which the caller must have locked, and starts to report
    /// to the leader. Other processes reach this store at `address`.
    pub(crate) fn start(
        options: &ServerOptions,
        remote: &RemoteShards,
        address: StoreAddress,
        snooped: Arc<Mutex<SnoopCache>>,
    ) -> Result<Self, ServerError> {
        let directory = shard_directory(&options.dir, options.is_temporary);
        let store = ShardStore::open(directory, options.compression, remote.reserved_bytes)?;
        // The workers of a job may have another working directory than this process.
        let parsed = address.parse::<Address>();
        let address = parsed.map_or(address, |it| it.absolute().to_string());
        let mut service = Self {
            shared: Arc::new(Shared {
                store: Arc::new(store),
                snooped,
                address,
                remote: remote.clone(),
                work: Mutex::new(Work {
                    timeout: options.failure_timeout,
                    ..Work::default()
                }),
                changed: Condvar::new(),
            }),
            threads: Vec::new(),
            sessions: Vec::new(),
        };
        let failed = &system_error("cannot start a thread");
        // The reporter is not joined, because it may be connecting to a host that does not answer.
        // It changes no files.
        let reporter = service.spawn("plurix-report", Shared::report);
        reporter.map_err(failed)?;
        for (name, run) in [
            ("plurix-delete", Shared::delete as fn(&Shared)),
            ("plurix-copy", Shared::copy),
            ("plurix-scrub", Shared::scrub),
        ] {
            let thread = service.spawn(name, run).map_err(failed)?;
            service.threads.push(thread);
        }
        Ok(service)
    }

    /// Serves an authenticated connection on a new thread.
    pub(crate) fn serve(&mut self, mut connection: Connection) {
        self.sessions.retain(|(thread, _)| !thread.is_finished());
        let started = connection.as_fd().try_clone_to_owned().and_then(|socket| {
            let socket = Arc::new(Mutex::new(Some(socket)));
            let own_socket = Arc::clone(&socket);
            let thread = self.spawn("plurix-shards", move |shared| {
                let Err(error) = shared.serve(&mut connection);
                debug!(target: "plurix::server", %error, "shard connection closed");
                lock(&own_socket).take();
            })?;
            Ok((thread, socket))
        });
        match started {
            Ok(session) => self.sessions.push(session),
            Err(error) => warn!(target: "plurix::server", %error, "cannot serve a shard client"),
        }
    }

    /// Returns the next message for the operator about a corrupt shard or a failed write.
    pub(crate) fn take_warning(&self) -> Option<String> {
        self.shared.store.take_warning()
    }

    fn spawn(
        &self,
        name: &str,
        run: impl FnOnce(&Shared) + Send + 'static,
    ) -> std::io::Result<JoinHandle<()>> {
        let shared = Arc::clone(&self.shared);
        spawn(name, move || run(&shared))
    }
}

impl Drop for ShardService {
    fn drop(&mut self) {
        lock(&self.shared.work).is_stopped = true;
        self.shared.changed.notify_all();
        for (thread, socket) in self.sessions.drain(..) {
            if let Some(socket) = &*lock(&socket) {
                // The only possible error is that the connection is already closed.
                let _ = shutdown(socket, Shutdown::Both);
            }
            self.threads.push(thread);
        }
        for thread in self.threads.drain(..) {
            // A panic in the thread has already been printed.
            let _ = thread.join();
        }
    }
}

impl Shared {
    /// Executes the requests on `connection` until it is closed.
    fn serve(&self, connection: &mut Connection) -> Result<std::convert::Infallible, NetError> {
        let mut session = Session::new(Arc::clone(&self.store), Arc::clone(&self.snooped));
        loop {
            // Read no request while a response is unsent, which bounds the memory of a session.
            if !connection.flush()? {
                connection.wait_writable(Duration::MAX)?;
            } else if let Some(request) = connection.next()? {
                if let Some(response) = session.handle(request) {
                    connection.send(&response)?;
                }
            } else if !connection.poll_input()? {
                connection.wait(Duration::MAX)?;
            }
        }
    }

    /// Reports to the leader periodically, and passes its orders to the other threads.
    fn report(&self) {
        let (mut connection, mut last_report) = (None, Instant::now());
        loop {
            let pause = match self.exchange_report(&mut connection) {
                Ok(orders) => {
                    last_report = Instant::now();
                    self.accept(orders) / REPORTS_PER_TIMEOUT
                }
                Err(error) => {
                    debug!(target: "plurix::server", error, "cannot report shards to the leader");
                    connection = None;
                    let pause_max = POLL_INTERVAL.max(lock(&self.work).timeout / 20);
                    (last_report.elapsed() / 8).min(pause_max)
                }
            };
            // Watch the connection during the pause, to look for a new leader as soon as it closes.
            let is_running = match &mut connection {
                Some(connection) => {
                    let _ = connection.wait(pause.max(PAUSE_MIN));
                    self.is_running()
                }
                None => self.sleep(pause.max(PAUSE_MIN)),
            };
            if !is_running {
                return;
            }
        }
    }

    fn exchange_report(&self, connection: &mut Option<Connection>) -> Result<StoreOrders, String> {
        let timeout = lock(&self.work).timeout / 2;
        let connection = match connection {
            Some(connection) => connection,
            None => {
                let connected = self.remote.leader.connect(&self.client(timeout));
                connection.insert(connected.map_err(|error| error.to_string())?.0)
            }
        };
        let report = ToLeader::StoreReport(Box::new(StoreReport {
            address: self.address.clone(),
            host: host_id(),
            ..self.store.report()
        }));
        connection.send(&report).map_err(|it| it.to_string())?;
        match receive(connection, timeout, &|| self.is_running(), Connection::next)? {
            ToStation::StoreOrders(orders) => Ok(orders),
            other => Err(format!("unexpected response {other:?}")),
        }
    }

    /// Queues the leader's orders. Returns the leader's failure timeout.
    fn accept(&self, orders: StoreOrders) -> Duration {
        orders.delete.iter().for_each(|id| self.store.forget(*id));
        let mut work = lock(&self.work);
        work.timeout = Duration::from_millis(orders.failure_timeout_ms.into());
        work.deletions.extend(orders.delete);
        work.copies = orders.copy.into();
        if !work.deletions.is_empty() || !work.copies.is_empty() {
            self.changed.notify_all();
        }
        work.timeout
    }

    /// Deletes the files of unneeded shards. Freeing a large file takes too long for the reporter.
    fn delete(&self) {
        while let Some(id) = self.next_work(|work| work.deletions.pop()) {
            self.store.delete_file(id);
        }
    }

    /// Copies shards from other stores, one at a time.
    fn copy(&self) {
        // The connection to the last source, which usually has the next shard too.
        let mut links = BTreeMap::new();
        while let Some(order) = self.next_work(|work| work.copies.pop_front()) {
            if self.store.contains(order.shard) {
                continue;
            }
            let shard = order.shard.id;
            let mut sources = order.sources.iter();
            let is_copied = sources.any(|source| {
                links.retain(|address, _| address == source);
                let copied = self.copy_from(source, &order, &mut links);
                match &copied {
                    Ok(()) => info!(target: "plurix::server", %shard, source, "shard copied"),
                    Err(error) => {
                        info!(target: "plurix::server", %shard, source, error, "shard copy failed");
                        links.clear();
                    }
                }
                copied.is_ok()
            });
            if !is_copied {
                let timeout = lock(&self.work).timeout;
                self.sleep(timeout);
            }
        }
    }

    fn copy_from(
        &self,
        source: &StoreAddress,
        order: &CopyOrder,
        links: &mut BTreeMap<StoreAddress, Connection>,
    ) -> Result<(), String> {
        let timeout = lock(&self.work).timeout;
        let mut connection = match links.remove(source) {
            Some(connection) => connection,
            None => (self
                .remote
                .leader
                .connect_to_store(source, &self.client(timeout)))
            .map_err(|error| error.to_string())?,
        };
        let copy = ShardCopy::start(&self.store, order.shard)?;
        let timeout = timeout.saturating_mul(COPY_TIMEOUTS);
        copy.run(&mut connection, timeout, &|| self.is_running())?;
        links.insert(source.clone(), connection);
        Ok(())
    }

    /// Verifies long-lived shards in the background, so that corruption is repaired while another
    /// copy is still intact. Also frees unused indexes.
    fn scrub(&self) {
        let mut old = Vec::new();
        while self.sleep(SCRUB_AGE) {
            for shard in old {
                let mut resumed = Instant::now();
                let mut proceed = || {
                    let is_running = self.sleep(resumed.elapsed() * SCRUB_PAUSE_FACTOR);
                    resumed = Instant::now();
                    is_running && self.store.contains(shard)
                };
                // The store reports a corrupt shard to the operator and to the leader.
                if proceed() {
                    let _ = self.store.verify(shard, &mut proceed);
                }
            }
            self.store.release_indexes();
            old = self.store.report().shards;
        }
    }

    fn client(&self, timeout: Duration) -> Client<'_> {
        Client {
            shm_transport: true,
            ..self.remote.client(timeout)
        }
    }

    fn is_running(&self) -> bool {
        !lock(&self.work).is_stopped
    }

    /// Waits until `take` returns a value. Returns `None` if the service is stopped.
    fn next_work<T>(&self, take: impl Fn(&mut Work) -> Option<T>) -> Option<T> {
        let mut work = lock(&self.work);
        while !work.is_stopped {
            if let Some(taken) = take(&mut work) {
                return Some(taken);
            }
            work = (self.changed.wait(work)).unwrap_or_else(PoisonError::into_inner);
        }
        None
    }

    /// Sleeps for `duration`, or until the service is stopped. Returns whether it is still running.
    fn sleep(&self, duration: Duration) -> bool {
        let is_running = |work: &mut Work| !work.is_stopped;
        let woken = (self.changed).wait_timeout_while(lock(&self.work), duration, is_running);
        is_running(&mut woken.unwrap_or_else(PoisonError::into_inner).0)
    }
}

/// Flushes `connection`, and waits until `decode` returns a message. Gives up after `timeout`, or
/// when `is_running` returns `false`.
pub(super) fn receive<M>(
    connection: &mut Connection,
    timeout: Duration,
    is_running: &dyn Fn() -> bool,
    decode: impl Fn(&mut Connection) -> Result<Option<M>, NetError>,
) -> Result<M, String> {
    let started = Instant::now();
    while started.elapsed() < timeout && is_running() {
        let mut step = || {
            connection.flush()?;
            if !connection.has_frame() && !connection.poll_input()? {
                connection.wait(POLL_INTERVAL.min(timeout))?;
                connection.poll_input()?;
            }
            decode(connection)
        };
        if let Some(message) = step().map_err(|error| error.to_string())? {
            return Ok(message);
        }
    }
    Err("timed out".to_owned())
}
