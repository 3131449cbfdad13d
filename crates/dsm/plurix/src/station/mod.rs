//! The station: a cluster member with its page cache and its transactions.

mod discard;
mod durable;
mod fairness;
mod heap;
mod pipeline;
pub(crate) mod recovery;
mod tasks;
mod transaction_loop;
mod waiting;

use std::fmt;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_memory::HeapMemory;
use plurix_net::{Address, LeaderLocator};
use plurix_wire::{ClusterId, CommitNumber, Generation, Incarnation, Snooping, WriteSet};
use tracing::warn;

use crate::error::{ErrorKind, Result};
use crate::platform::{Platform, SERVICE_PERIOD, Service, ServiceTarget};
use crate::session::{Driver, Interrupt, LeaveHandle, Options, OsPlatform, SessionWatch, Shared};
pub use pipeline::Commit;
use pipeline::Pipeline;
pub(crate) use tasks::{Claim, RegisteredTask, TaskRegistry};

/// Bounds of the exponential back-off between two attempts to join.
const JOIN_BACKOFF_MIN: Duration = Duration::from_millis(1);
const JOIN_BACKOFF_MAX: Duration = Duration::from_millis(50);

/// A cluster member that runs one transaction at a time. For parallelism, use several stations, in
/// threads or in separate processes.
///
/// Dropping a station leaves the cluster. Killing its process is also safe: its committed
/// transactions remain in the heap, and uncommitted ones have no effect.
pub struct Station {
    pages: HeapMemory,
    pub(crate) shared: Arc<Shared>,
    service: Option<JoinHandle<()>>,
    pub(crate) tasks: TaskRegistry,
    pipeline: Pipeline,
    statistics: Statistics,
    /// State of the random number generator for back-off.
    random_state: u64,
    /// The route to the page server. `None` on a simulated platform.
    pub(crate) route: Option<LeaderLocator>,
    /// Called with each transaction's write set before it commits.
    pub(crate) write_hook: Option<WriteHook>,
    /// See [`on_recovery`](Self::on_recovery).
    pub(crate) recovery_observer: Option<recovery::Observer>,
}

/// A callback that observes write sets; see [`Station::write_hook`].
type WriteHook = Box<dyn FnMut(&WriteSet) + Send>;

impl fmt::Debug for Station {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Station").field(&self.shared).finish()
    }
}

/// Cumulative counters of one station.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Statistics {
    /// Number of transactions that committed changes.
    pub commits: u64,
    /// Commit number of the station's latest commit.
    pub last_commit: CommitNumber,
    /// Total size of the committed write sets, in bytes.
    pub bytes: u64,
    /// Number of read-only transactions.
    pub reads: u64,
    /// Number of attempts that were restarted.
    pub restarts: u64,
    /// Number of attempts that waited for a change to the data that they had read.
    pub waits: u64,
    /// Number of page misses.
    pub misses: u64,
}

impl Station {
    /// Joins the cluster whose page server is at `address`. Waits for up to
    /// [`Options::join_timeout`] if the page server is not listening yet.
    ///
    /// # Errors
    /// [`ErrorKind::Connect`] if no page server is reachable, [`ErrorKind::Refused`] if it rejects
    /// this station, and [`ErrorKind::Reservation`] if this process cannot map the heap.
    pub fn join(address: &Address, options: Options) -> Result<Self> {
        let timeout = options.join_timeout.min(options.connect_timeout);
        let (start, mut backoff) = (Instant::now(), JOIN_BACKOFF_MIN);
        loop {
            let error = match Self::join_once(address, options.clone()) {
                Ok(station) => return Ok(station),
                Err(error) => error,
            };
            let is_temporary = matches!(error.kind(), ErrorKind::Connect(it) if it.is_transient());
            if !is_temporary || start.elapsed() >= timeout {
                return Err(error);
            }
            if backoff == JOIN_BACKOFF_MIN {
                warn!(target: "plurix::session", %error, "waiting for the page server");
            }
            std::thread::sleep(backoff);
            backoff = (backoff * 2).min(JOIN_BACKOFF_MAX);
        }
    }

    fn join_once(address: &Address, options: Options) -> Result<Self> {
        let route = LeaderLocator::new(address);
        let platform = OsPlatform {
            route: route.clone(),
            options: options.clone(),
        };
        let mut station = Self::join_on(Box::new(platform), options)?;
        station.route = Some(route);
        Ok(station)
    }

    /// Joins a cluster through a custom `platform`. This is meant for simulators; applications use
    /// [`join`](Self::join).
    pub fn join_on(platform: Box<dyn Platform>, options: Options) -> Result<Self> {
        let (emulated, period) = (options.emulated_memory, options.service_period);
        let mut driver = Driver::open(platform, options)?;
        driver.wait(None, |machine| machine.heap_bytes().is_some())?;
        let needed = driver.machine.heap_bytes().expect("waited for above");
        let memory = if emulated {
            HeapMemory::emulated(needed)
        } else {
            HeapMemory::reserve(needed)
        };
        let available = memory.as_ref().map_or(0, HeapMemory::len);
        let memory = memory.ok().filter(|memory| memory.len() >= needed);
        let memory = memory.ok_or(ErrorKind::Reservation { available, needed })?;
        let random_state = driver.machine.incarnation().unwrap_or_default().0 | 1;
        let period = period.min(SERVICE_PERIOD.max(driver.failure_timeout() / 16));
        let is_retaining = driver.machine.retains_writes().into();
        let shared = Arc::new(Shared::new(driver));
        let session: Weak<dyn ServiceTarget> = Arc::<Shared>::downgrade(&shared);
        let service = Service {
            session,
            period,
            is_retaining,
        };
        let service = shared.driver().platform.start_service(service);
        let mut station = Self {
            pages: memory,
            service: service.map_err(ErrorKind::system)?,
            shared,
            tasks: TaskRegistry::default(),
            pipeline: Pipeline::default(),
            statistics: Statistics::default(),
            random_state,
            route: None,
            write_hook: None,
            recovery_observer: None,
        };
        station.transaction(crate::heap::open)?;
        Ok(station)
    }

    /// The station's number: a small, stable integer that a replacement can reuse after a crash. If
    /// [`Options::station`] is `None`, the number can change when the station is declared failed
    /// and its number is reassigned before it rejoins.
    #[must_use]
    pub fn number(&self) -> u32 {
        let station = self.shared.driver().machine.station();
        station.map_or(0, |station| station.0)
    }

    /// The station's current incarnation, which changes whenever it rejoins the cluster.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        let incarnation = self.shared.driver().machine.incarnation();
        incarnation.unwrap_or_default()
    }

    /// A lower bound on the snapshot of the next transaction.
    #[must_use]
    pub fn snapshot(&self) -> CommitNumber {
        self.shared.driver().machine.snapshot()
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.shared.driver().cluster
    }

    /// Returns the number and size of the messages exchanged with the page server, in both
    /// directions. The size restarts at zero with each connection.
    pub(crate) fn traffic(&self) -> (u64, u64) {
        self.shared.driver().traffic()
    }

    /// How the page server snoops on page transfers between the stations of a team.
    pub(crate) fn snooping(&self) -> Snooping {
        self.shared.driver().machine.snooping()
    }

    pub(crate) fn watch_session(&self) -> SessionWatch {
        self.shared.driver().watch()
    }

    /// Size of the heap, in bytes.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.pages.len()
    }

    /// The heap generation to which commit numbers refer. It increases when a failure of the page
    /// server's machine loses acknowledged commits.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.shared.driver().generation()
    }

    /// Returns the station's cumulative counters.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.statistics
    }

    /// Returns a handle through which another thread can interrupt the station.
    #[must_use]
    pub fn interrupt_handle(&self) -> Interrupt {
        self.shared.driver().interrupt_handle()
    }

    /// Returns a handle through which another thread can make the station leave its cluster.
    #[must_use]
    pub fn leave_handle(&self) -> LeaveHandle {
        LeaveHandle(Arc::downgrade(&self.shared))
    }

    /// Number of live stations as of the snapshot, excluding observers.
    #[must_use]
    pub fn members(&self) -> usize {
        let driver = self.shared.driver();
        let members = driver.machine.members().values();
        members.filter(|member| !member.observer).count()
    }

    /// Returns the time without a message after which the cluster declares a station failed.
    #[must_use]
    pub fn failure_timeout(&self) -> Duration {
        Duration::from_nanos(self.watch_session().failure_timeout().0)
    }

    /// Catches up with the cluster in one round trip, so that the next transaction sees every
    /// commit that preceded this call. Otherwise a read-only transaction may see a slightly stale
    /// snapshot, though never one older than this station's own commits.
    pub fn latest(&mut self) -> Result<()> {
        self.shared.driver().catch_up()
    }

    /// Waits until data that this station caches may have changed, or `timeout` expires. Returns
    /// false on timeout.
    pub fn wait_for_update(&mut self, timeout: Duration) -> Result<bool> {
        let mut driver = self.shared.driver();
        driver.wait(Some(timeout), |machine| machine.has_pending_updates())
    }
}

impl Drop for Station {
    fn drop(&mut self) {
        let service = self.service.take();
        self.shared.shut_down(Driver::leave, || {
            if let Some(service) = &service {
                service.thread().unpark();
            }
        });
        if let Some(service) = service {
            // A panic in the service thread has already been printed.
            let _ = service.join();
        }
    }
}
