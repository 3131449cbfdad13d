//! A station: one member of the cluster, its memory, and the transactions it runs.

mod durable;
mod fairness;
mod heap;
mod pipeline;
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
use crate::platform::{Platform, Service, ServiceTarget};
use crate::session::{Driver, Interrupt, LeaveHandle, Options, OsPlatform, SessionWatch, Shared};
pub use pipeline::Commit;
use pipeline::Pipeline;
pub(crate) use tasks::{Claim, RegisteredTask, TaskRegistry};

/// Bounds of the exponential back-off between two attempts to join.
const JOIN_BACKOFF_MIN: Duration = Duration::from_millis(1);
const JOIN_BACKOFF_MAX: Duration = Duration::from_millis(50);

/// A member of a cluster that runs one transaction at a time. More parallelism is more stations,
/// as threads or as processes.
///
/// Dropping it leaves the cluster. Killing its process does no harm: what it committed is in the
/// heap, and what it had not never happened.
#[derive(Debug)]
pub struct Station {
    pages: HeapMemory,
    pub(crate) shared: Arc<Shared>,
    service: Option<JoinHandle<()>>,
    pub(crate) tasks: TaskRegistry,
    pipeline: Pipeline,
    statistics: Statistics,
    /// State of the back-off's random numbers.
    random_state: u64,
    /// Where it found the page server; not known on a simulated host.
    pub(crate) route: Option<LeaderLocator>,
    /// Is shown what each transaction is about to commit.
    pub(crate) write_hook: Option<WriteHook>,
}

/// See [`Station::write_hook`].
pub(crate) struct WriteHook(pub(crate) Box<dyn FnMut(&WriteSet) + Send>);

impl fmt::Debug for WriteHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SeesWrites")
    }
}

/// What a station has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Statistics {
    /// Transactions that changed the heap.
    pub commits: u64,
    /// The number of the last of them.
    pub last_commit: CommitNumber,
    /// What they changed, in bytes.
    pub bytes: u64,
    /// Transactions that only read.
    pub reads: u64,
    /// Attempts that had to run again.
    pub restarts: u64,
    /// Attempts that waited for a change of what they had read.
    pub waits: u64,
    /// Pages fetched.
    pub misses: u64,
}

impl Station {
    /// Joins the cluster whose page server is at `address`. Waits for up to
    /// [`Options::join_timeout`] if the page server is not listening yet.
    ///
    /// # Errors
    /// [`ErrorKind::Connect`] if there is none, [`ErrorKind::Refused`] if it does not want this
    /// station, [`ErrorKind::Reservation`] if this process cannot map the heap.
    pub fn join(address: &Address, options: Options) -> Result<Self> {
        let timeout = options.join_timeout.min(options.connect_timeout);
        let (start, mut backoff) = (Instant::now(), JOIN_BACKOFF_MIN);
        loop {
            let error = match Self::join_once(address, options.clone()) {
                Ok(station) => return Ok(station),
                Err(error) => error,
            };
            let is_temporary =
                matches!(error.kind(), ErrorKind::Connect(reason) if reason.is_transient());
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
        let platform = OsPlatform::new(route.clone(), options.clone());
        let mut station = Self::join_on(Box::new(platform), options)?;
        station.route = Some(route);
        Ok(station)
    }

    /// Joins the cluster whose page server `platform` connects to. For simulators; programs
    /// [`join`](Self::join).
    pub fn join_on(platform: Box<dyn Platform>, options: Options) -> Result<Self> {
        let emulated = options.emulated_memory;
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
        let shared = Arc::new(Shared::new(driver));
        let session: Weak<dyn ServiceTarget> = Arc::<Shared>::downgrade(&shared);
        let service = shared.driver().platform.start_service(Service(session));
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
        };
        station.open_heap()?;
        Ok(station)
    }

    /// The station's number: small, stable, taken over by its successor after a crash. One that
    /// asked for no number in its [`Options`] has another if it was taken for dead, and its number
    /// given away, before it came back.
    #[must_use]
    pub fn number(&self) -> u32 {
        let station = self.shared.driver().machine.station();
        station.map_or(0, |station| station.0)
    }

    /// This life of the station.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        let incarnation = self.shared.driver().machine.incarnation();
        incarnation.unwrap_or_default()
    }

    /// The commit at which the next transaction sees the heap, at least.
    #[must_use]
    pub fn snapshot(&self) -> CommitNumber {
        self.shared.driver().machine.snapshot()
    }

    /// The cluster that it has joined.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.shared.driver().cluster()
    }

    /// How the page server hears what stations of a team send each other.
    pub(crate) fn snooping(&self) -> Snooping {
        self.shared.driver().machine.snooping()
    }

    /// A handle through which other threads follow this station's session.
    pub(crate) fn watch_session(&self) -> SessionWatch {
        self.shared.driver().watch()
    }

    /// Size of the heap, in bytes.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.pages.len()
    }

    /// The generation of the heap that its commit numbers belong to: raised when answered commits
    /// were lost with the page server's machine.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.shared.driver().generation()
    }

    /// What the station has done so far.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.statistics
    }

    /// A handle that makes the station stop waiting.
    #[must_use]
    pub fn interrupt_handle(&self) -> Interrupt {
        self.shared.driver().interrupt_handle()
    }

    /// A handle by which the station leaves its cluster while another thread has it.
    #[must_use]
    pub fn leave_handle(&self) -> LeaveHandle {
        LeaveHandle(Arc::downgrade(&self.shared))
    }

    /// How many stations are alive, as of the snapshot; observers are not counted.
    #[must_use]
    pub fn members(&self) -> usize {
        let driver = self.shared.driver();
        let members = driver.machine.members().values();
        members.filter(|member| !member.observer).count()
    }

    /// Catches up with the cluster, for one round trip: the next transaction sees everything that
    /// was committed by anybody before this call. Without it, a transaction that only reads sees a
    /// snapshot that may be a little old, though never older than this station's own commits.
    pub fn latest(&mut self) -> Result<()> {
        self.shared.driver().catch_up()
    }

    /// Waits until something in the heap that this station holds may have changed, or `timeout` is
    /// over; returns whether something has.
    pub fn wait_for_update(&mut self, timeout: Duration) -> Result<bool> {
        self.shared.driver().wait(
            Some(timeout),
            plurix_protocol::station::Station::has_pending_updates,
        )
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
            // A panic there has been printed; there is nothing to add.
            let _ = service.join();
        }
    }
}
