//! The simulated shard stores. Each runs the real [`ShardStore`] and [`Session`] on its own disk,
//! and reports to the leader as the page server's reporter thread does.
//!
//! ```text
//!   station or store ── requests ──► Session ──► ShardStore ◄── ShardCopy ◄── another store
//!                                                    │
//!   leader ◄── report ───────────────────────────────┘ ◄── delete and copy orders
//! ```

mod checks;
mod copy;
mod faults;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use plurix_protocol::{ConnectionId, Span, Time};
use plurix_server::shards::{Session, SnoopCache};
use plurix_store::simulated::Machine;
use plurix_store::{SHARDS_DIRECTORY, ShardStore};
use plurix_wire::message::shards::{
    CopyOrder, ShardId, ShardRef, StoreAddress, StoreReport, StoreRequest, StoreResponse,
};
use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::{HostId, frame};

use super::oracle::rejections::expect_accepted;
use super::oracle::shards::{ORACLE, ShardModel};
use crate::event_queue::{Event, Timer};
use crate::nemesis::Cpu;
use crate::network::{Endpoints, Side};
use crate::oracle::{Result, Violation, fail};
use crate::plan::StorePlan;
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;
use copy::RunningCopy;

/// Minimum number of reports per failure timeout.
const REPORTS_PER_TIMEOUT: u64 = 8;
/// Minimum and maximum pause between two attempts to reach the leader.
const RETRY_PAUSES: [Span; 2] = [Span::from_micros(500), Span::from_millis(100)];

/// All shard stores of a run.
pub(crate) struct Stores {
    pub(crate) hosts: Vec<Store>,
    pub(super) model: ShardModel,
    random: Random,
    /// When a store last had work. Reports become less frequent after that, which saves events.
    last_active: Time,
    /// When the stores are next checked for convergence, after the team has finished.
    next_check: Time,
    /// Number of faults that may still be injected after the team has finished.
    late_faults: usize,
}

/// The machine of one shard store.
#[derive(Default)]
pub(crate) struct Store {
    host: HostId,
    machine: Machine,
    process: Option<Process>,
    pub(crate) cpu: Cpu,
    /// Until this time, the disk blocks all requests but the store still reports.
    stalled_until: Time,
    /// Whether the host is down, so that it does not even refuse connections.
    is_silent: bool,
    /// The remote ends of the connections that the host lost without closing them.
    half_open: Vec<(ConnectionId, Side)>,
    /// The shards whose files have a flipped bit.
    damaged: BTreeSet<ShardId>,
}

/// A running shard store.
struct Process {
    shards: Arc<ShardStore>,
    snooped: Arc<Mutex<SnoopCache>>,
    /// The session of each connection, and the shard that was last begun on it.
    sessions: BTreeMap<ConnectionId, (Session, Option<ShardId>)>,
    leader: Option<ConnectionId>,
    /// Whether the last report is still unanswered.
    awaits_orders: bool,
    /// Whether the store has received orders since it started or was last paused.
    is_registered: bool,
    tick_at: Time,
    /// The forgotten shards whose files still exist.
    deletions: Vec<ShardId>,
    copies: VecDeque<CopyOrder>,
    copy: Option<RunningCopy>,
}

impl Stores {
    pub(super) fn new(seed: u64, plan: &StorePlan) -> Self {
        let store = |&host| Store {
            host,
            ..Store::default()
        };
        Self {
            hosts: plan.hosts.iter().map(store).collect(),
            model: ShardModel::default(),
            random: Random::nth(seed, RandomStream::Team, 17),
            last_active: Time(0),
            next_check: Time(0),
            late_faults: 2,
        }
    }
}

impl Store {
    /// Returns the shards that have a file on the disk.
    fn files(&self) -> Vec<ShardId> {
        let id = |name: &String| {
            let entry = name.strip_prefix(SHARDS_DIRECTORY)?.strip_prefix('/')?;
            ShardId::parse(entry.strip_suffix(".shard")?)
        };
        self.machine.names().iter().filter_map(id).collect()
    }

    /// Returns whether the disk has an undamaged file of shard `id`.
    fn has_copy(&self, id: ShardId) -> bool {
        !self.damaged.contains(&id) && self.machine.names().contains(&file_name(id))
    }

    /// Returns the store's snoop cache, unless the store is down.
    pub(super) fn snoop_cache(&self) -> Option<&Mutex<SnoopCache>> {
        self.process.as_ref().map(|process| &*process.snooped)
    }
}

fn file_name(id: ShardId) -> String {
    format!("{SHARDS_DIRECTORY}/{id}.shard")
}

fn address_of(store: usize) -> StoreAddress {
    format!("store-{store}")
}

fn store_at(address: &str) -> usize {
    let index = address.strip_prefix("store-");
    let index = index.and_then(|index| index.parse().ok());
    index.expect("the leader knows only addresses that stores have reported")
}

impl World {
    fn store_process(&mut self, store: usize) -> Option<&mut Process> {
        self.team.stores.hosts[store].process.as_mut()
    }

    /// Starts a store's process from the contents of its disk.
    pub(crate) fn start_store(&mut self, index: usize) -> Result<()> {
        let store = &mut self.team.stores.hosts[index];
        let compression = self.plan.team.stores.compression;
        let shards = ShardStore::open(store.machine.shard_disk(), compression, 0);
        store.process = Some(Process {
            shards: Arc::new(shards.map_err(|error| Violation::new(ORACLE, error))?),
            snooped: Arc::default(),
            sessions: BTreeMap::new(),
            leader: None,
            awaits_orders: false,
            is_registered: false,
            tick_at: self.now,
            deletions: Vec::new(),
            copies: VecDeque::new(),
            copy: None,
        });
        store.is_silent = false;
        // The host resets the connections that it no longer knows.
        for (connection, side) in std::mem::take(&mut store.half_open) {
            self.queue.push(self.now, Event::Closed(connection, side));
        }
        // The new process does not know which shards were corrupt, until its scrubber reads them.
        if !store.damaged.is_empty() {
            self.schedule_after(self.plan.restart_delay, Event::ScrubStore(index));
        }
        self.note_at(Lane::Store(index), "starts");
        self.tick_store(index)
    }

    /// Opens a connection from `client` to the store at `address`.
    pub(super) fn connect_to_store(&mut self, client: Lane, address: &str) -> ConnectionId {
        let index = store_at(address);
        let connection = self.network.connect(Endpoints::Shards(client, index));
        match self.store_process(index) {
            Some(process) => {
                let session = Session::new(process.shards.clone(), process.snooped.clone());
                process.sessions.insert(connection, (session, None));
            }
            None => self.drop_store_connection(index, connection, Side::Server),
        }
        connection
    }

    /// Executes a request that arrives at a store.
    pub(crate) fn on_store_request(
        &mut self,
        connection: ConnectionId,
        store: usize,
        bytes: &[u8],
    ) -> Result<()> {
        self.team.stores.last_active = self.now;
        let context = format_args!("store {store} cannot decode a request");
        let request: StoreRequest = expect_accepted(frame::decode(bytes), context)?;
        let plan = &self.plan.team.stores;
        match request {
            StoreRequest::Digests(_) => self.deliver_snooped_pages(),
            StoreRequest::Begin(_) | StoreRequest::Finish { .. } => {
                self.trigger_store_fault(plan.upload_fault_percent);
            }
            StoreRequest::Read(..) => self.trigger_store_fault(plan.recovery_fault_percent),
            _ => {}
        }
        let process = self.store_process(store);
        let Some((session, upload)) = process.and_then(|it| it.sessions.get_mut(&connection))
        else {
            return Ok(());
        };
        if let StoreRequest::Begin(id) = request {
            *upload = Some(id);
        }
        let Some(response) = session.handle(request) else {
            return Ok(());
        };
        match (&response, *upload) {
            (&StoreResponse::Stored(checksum), Some(id)) => {
                self.check_stored_shard(store, ShardRef { id, checksum })?;
                let sync = (self.team.stores.random).micros(self.plan.disk.sync_us.clone());
                (self.network).stall(connection, Side::Client, self.now + sync);
            }
            (StoreResponse::Missing(missing), _) if missing.is_empty() => {
                self.stats.cover(CoveragePoint::PagesSnooped);
            }
            _ => {}
        }
        self.send(connection, Side::Client, &response);
        Ok(())
    }

    /// Returns the time until which a stalled disk postpones `event`.
    pub(crate) fn store_stalled_until(&self, event: &Event) -> Time {
        if let Event::Deliver(id, side) | Event::Closed(id, side) = *event
            && let Some(endpoints @ Endpoints::Shards(..)) = self.network.endpoints(id)
            && let Lane::Store(store) = endpoints.at(side)
        {
            return self.team.stores.hosts[store].stalled_until;
        }
        Time(0)
    }

    pub(crate) fn on_store_connection_closed(&mut self, connection: ConnectionId, store: usize) {
        let Some(process) = self.store_process(store) else {
            return;
        };
        process.sessions.remove(&connection);
        if process.leader.take_if(|it| *it == connection).is_some() {
            process.awaits_orders = false;
            self.team.stores.last_active = self.now;
            self.schedule_store_tick(store, RETRY_PAUSES[0]);
        } else if (process.copy.as_ref()).is_some_and(|copy| copy.connection == connection) {
            self.fail_copy(store, "the connection was closed");
        }
    }

    fn schedule_store_tick(&mut self, store: usize, delay: Span) {
        let due = self.now + delay;
        if let Some(process) = self.store_process(store) {
            process.tick_at = due;
            self.schedule_timer(due, Lane::Store(store), Timer::Tick);
        }
    }

    /// Deletes the forgotten shards and sends the next report, on a new connection if the previous
    /// report is unanswered.
    pub(crate) fn tick_store(&mut self, index: usize) -> Result<()> {
        let (now, store) = (self.now, &mut self.team.stores.hosts[index]);
        let Some(process) = store.process.as_mut().filter(|it| it.tick_at <= now) else {
            return Ok(());
        };
        for id in process.deletions.drain(..) {
            process.shards.delete_file(id);
            store.damaged.remove(&id);
        }
        let timed_out = process.leader.take_if(|_| process.awaits_orders);
        let is_reachable = process.leader.is_some() || self.server.process.is_some();
        process.awaits_orders = is_reachable;
        if is_reachable {
            let connect = || self.network.connect(Endpoints::StoreReports(index));
            let connection = *process.leader.get_or_insert_with(connect);
            let report = ToLeader::StoreReport(Box::new(StoreReport {
                address: address_of(index),
                host: store.host,
                ..process.shards.report()
            }));
            self.send(connection, Side::Server, &report);
            self.schedule_store_tick(index, Span(self.plan.leader.failure_timeout.0 / 2));
        } else {
            let [min, max] = RETRY_PAUSES;
            let pause = Span(now.since(self.team.stores.last_active).0 / 8);
            self.schedule_store_tick(index, pause.clamp(min, max));
        }
        if let Some(connection) = timed_out {
            self.close(connection, Side::Client, false);
        }
        self.expire_copy(index);
        Ok(())
    }

    /// Handles the leader's response to a report.
    pub(crate) fn on_store_orders(&mut self, store: usize, bytes: &[u8]) -> Result<()> {
        let Ok(ToStation::StoreOrders(orders)) = frame::decode(bytes) else {
            fail!("store {store} received no orders in response to its report");
        };
        let deletes = !orders.delete.is_empty();
        self.stats.cover_if(deletes, CoveragePoint::ShardDeleted);
        let (now, stores) = (self.now, &mut self.team.stores);
        let Some(process) = &mut stores.hosts[store].process else {
            return Ok(());
        };
        (process.awaits_orders, process.is_registered) = (false, true);
        for id in orders.delete {
            process.shards.forget(id);
            process.deletions.push(id);
        }
        process.copies = orders.copy.into();
        let busy = (stores.random).micros(self.plan.team.stores.report_us.clone());
        let longest = Span(self.plan.leader.failure_timeout.0 / REPORTS_PER_TIMEOUT);
        let pause = busy.max(now.since(stores.last_active)).min(longest);
        self.schedule_store_tick(store, pause);
        self.start_next_copy(store);
        Ok(())
    }
}
