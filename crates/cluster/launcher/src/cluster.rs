//! Polls the leader's status. The supervisor learns from it which stations the cluster has declared
//! failed, why a run stalls, and when commits resume after a kill. The probe is not a member: each
//! request uses a new connection and changes nothing in the heap.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::Sender;
use std::thread::{JoinHandle, park_timeout, sleep};
use std::time::{Duration, Instant};

use plurix::Status;
use plurix::net::{Address, Credentials};

use super::event::Event;
use crate::pacer::{Pacer, backoff};

/// Interval between status requests during a recovery, and therefore the resolution of the measured
/// commit times. The leader needs about 0.1 ms for a request.
pub(super) const FAST_PERIOD: Duration = Duration::from_millis(1);
/// Interval between requests to a page server on this machine.
pub(super) const LOCAL_PERIOD: Duration = Duration::from_millis(100);
/// Maximum interval between requests to a leader that responds slowly.
const SLOW_PERIOD: Duration = Duration::from_secs(2);

const NORMAL: u8 = 0;
const FAST: u8 = 1;
const STOPPED: u8 = 2;

/// Handle to the thread that polls the leader's status.
#[derive(Debug)]
pub(super) struct Probe {
    mode: Arc<AtomicU8>,
    thread: JoinHandle<()>,
}

impl Probe {
    /// Starts a thread that requests the status every `period`.
    pub(super) fn spawn(
        address: &Address,
        credentials: &Credentials,
        period: Duration,
        events: &Sender<Event>,
    ) -> io::Result<Self> {
        let (address, credentials, events) = (address.clone(), credentials.clone(), events.clone());
        let mode = Arc::new(AtomicU8::new(NORMAL));
        let thread_mode = Arc::clone(&mode);
        let thread = std::thread::Builder::new()
            .name("plurix-probe".to_owned())
            .spawn(move || poll_loop(address, &credentials, period, &events, &thread_mode))?;
        Ok(Self { mode, thread })
    }

    /// Switches fast polling on or off. It is on while the cluster recovers from a fault.
    pub(super) fn set_fast(&self, is_fast: bool) {
        let mode = if is_fast { FAST } else { NORMAL };
        if self.mode.swap(mode, Ordering::Relaxed) != mode && is_fast {
            self.thread.thread().unpark();
        }
    }

    /// Requests the status now instead of at the end of the period.
    pub(super) fn poll_now(&self) {
        self.thread.thread().unpark();
    }

    /// Stops polling, without waiting for a request in flight.
    pub(super) fn stop(&self) {
        self.mode.store(STOPPED, Ordering::Relaxed);
        self.thread.thread().unpark();
    }
}

fn poll_loop(
    mut address: Address,
    credentials: &Credentials,
    period: Duration,
    events: &Sender<Event>,
    mode: &AtomicU8,
) {
    let (mut pacer, mut outage_start) = (Pacer::new(Duration::ZERO, SLOW_PERIOD), None);
    loop {
        let requested_at = Instant::now();
        let status = plurix::status(&address, credentials);
        outage_start = outage_start.or(Some(requested_at));
        outage_start.take_if(|_| status.is_ok());
        // Each request costs the page servers a handshake, so `poll_now` cannot skip this pause.
        let pause = outage_start.map_or_else(|| pacer.pause_after(requested_at.elapsed()), backoff);
        let event = match status {
            Ok(status) => {
                address = leader_first(address, &status);
                let (at, status) = (Instant::now(), Box::new(status));
                Event::Probe {
                    requested_at,
                    at,
                    status,
                }
            }
            Err(error) => Event::ProbeFailed(error.to_string()),
        };
        if events.send(event).is_err() {
            return;
        }
        match mode.load(Ordering::Relaxed) {
            STOPPED => return,
            FAST => sleep(FAST_PERIOD),
            _ => {
                sleep(pause);
                park_timeout(period.saturating_sub(pause));
            }
        }
    }
}

/// Orders the page servers so that a new connection does not first time out on a failed one, and
/// adds those that have joined the cluster since.
pub(crate) fn leader_first(address: Address, status: &Status) -> Address {
    let Address::Any(mut servers) = address else {
        return address;
    };
    for listed in status.servers.iter().flat_map(|it| it.address.parse()) {
        if !servers.contains(&listed) {
            servers.push(listed);
        }
    }
    servers.sort_by_cached_key(|server| {
        let address = server.to_string();
        let known = status.servers.iter().find(|it| it.address == address);
        match known.map(|it| it.role.as_str()) {
            Some("leader") => 0,
            Some("unreachable") | None => 2,
            _ => 1,
        }
    });
    Address::Any(servers)
}
