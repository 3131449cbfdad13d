//! The agent's own membership in the cluster, as an observer. It lets the cluster's failure
//! detector monitor this host, and notifies the agent when the membership or the layout changes.
//!
//! The *agent* supervises the job's processes on one host, within a *daemon*. An *observer* is a
//! member of the cluster that runs no jobs. A *session* is one period of its membership. The *heap*
//! is the cluster's shared memory.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::sleep;
use std::time::{Duration, Instant};

use plurix::{Incarnation, Station};

use super::{Input, JobLiveness};
use crate::checkpoint::has_work;
use crate::cluster::{Cluster, observer_options};
use crate::decisions::Event;
use crate::job::layout::{self, Layout};
use crate::pacer::{Pacer, backoff};
use crate::threads::{Sink, spawn};

/// Minimum interval between two reads of a busy heap, and the initial delay before rejoining.
const PERIOD: Duration = Duration::from_millis(40);
const PERIOD_MAX: Duration = Duration::from_millis(500);
/// Time without membership after which the reason is reported.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// A thread that stays a member until this is dropped.
pub(super) struct Presence {
    _alive: Arc<()>,
}

struct Session {
    number: Option<u32>,
    liveness: Arc<JobLiveness>,
    inputs: Sink<Input>,
    handle: Weak<()>,
}

impl Presence {
    /// Starts a thread that keeps this host's agent joined to the cluster as an observer, so that
    /// the cluster's failure detector monitors the host. The thread joins under the station number
    /// `number`, or any number if that is `None`, and sends the changes that it sees to `inputs`.
    pub(super) fn spawn(
        cluster: Cluster,
        number: Option<u32>,
        liveness: Arc<JobLiveness>,
        inputs: Sink<Input>,
    ) -> io::Result<Self> {
        // The thread holds only a weak reference, by which it notices that `Self` has been dropped.
        let alive = Arc::new(());
        let session = Session {
            number,
            liveness,
            inputs,
            handle: Arc::downgrade(&alive),
        };
        spawn("plurix-presence", move || session.rejoin_loop(&cluster))?;
        Ok(Self { _alive: alive })
    }
}

impl Session {
    /// Whether the agent still has its [`Presence`] handle.
    fn is_wanted(&self) -> bool {
        self.handle.strong_count() > 0
    }

    /// Keeps the agent joined to the cluster: joins, watches the cluster until the session ends,
    /// and joins again with a back-off. Reports a long outage once. Returns when the agent has
    /// dropped its [`Presence`] handle.
    fn rejoin_loop(&self, cluster: &Cluster) {
        let mut options = observer_options(cluster.credentials.clone());
        options.station = self.number;
        // Disable the library's own retries, because this loop retries and reports the error.
        options.join_timeout = Duration::ZERO;
        let mut outage_start = Instant::now();
        let mut is_reported = false;
        while self.is_wanted() {
            match Station::join(&cluster.address(), options.clone()) {
                Ok(mut station) => {
                    // An error only ends this session. If its cause persists, the next join fails
                    // too, and that failure is reported below.
                    let _ = self.report_changes(&mut station);
                    // `None` informs the agent that it has no session.
                    (self.inputs)(Input::Event(Event::StationCount(None)));
                    outage_start = Instant::now();
                    is_reported = false;
                }
                Err(error) if !is_reported && outage_start.elapsed() > REPORT_AFTER => {
                    is_reported = true;
                    (self.inputs)(Input::Notice(format!("cannot join the cluster: {error}")));
                }
                Err(_) => {}
            }
            sleep(backoff(outage_start).max(PERIOD));
        }
    }

    /// Watches the cluster through the agent's observer `station`. Sends the agent an event
    /// whenever the job's layout (its hosts and page servers, as stored in the heap) or the number
    /// of live stations changes. On the daemon's request, also records whether the cluster is idle.
    /// Returns when the session ends or the [`Presence`] is dropped.
    fn report_changes(&self, station: &mut Station) -> plurix::Result<()> {
        let incarnation = station.incarnation();
        let mut pacer = Pacer::new(PERIOD, PERIOD_MAX);
        let mut reported_layout = Vec::new();
        let mut reported_count = None;
        while self.is_wanted() && self.is_same_session(station, incarnation) {
            let polled_at = Instant::now();
            // This transaction also refreshes the member list.
            let bytes = station.transaction(|tx| Ok(layout::read(tx)?.to_vec()))?;
            if bytes != reported_layout
                && let Some(layout) = Layout::decode(&bytes)
            {
                reported_layout = bytes;
                (self.inputs)(Input::Event(Event::Layout(Box::new(layout))));
            }
            if reported_count != Some(station.members()) {
                reported_count = Some(station.members());
                (self.inputs)(Input::Event(Event::StationCount(reported_count)));
            }

            self.update_idle_flag(station)?;

            // Pause, for longer if polls are slow, to limit the load on a busy heap. Then wait for
            // the next change.
            sleep(pacer.pause_after(polled_at.elapsed()));
            station.wait_for_update(PERIOD_MAX)?;
        }
        Ok(())
    }

    /// Returns whether `station` still has the required number, and its original `incarnation`. A
    /// station that the cluster has removed rejoins automatically, possibly under another number.
    /// [`rejoin_loop`](Self::rejoin_loop) must then report the lost session, and join again.
    fn is_same_session(&self, station: &Station, incarnation: Incarnation) -> bool {
        self.number.is_none_or(|it| it == station.number()) && station.incarnation() == incarnation
    }

    /// Records whether the cluster is out of work, if the daemon has asked. A daemon without a
    /// launcher asks in order to decide when to exit.
    fn update_idle_flag(&self, station: &mut Station) -> plurix::Result<()> {
        let should_check = self.liveness.should_check_idle.load(Ordering::Relaxed);
        let is_idle = should_check && !has_work(station)?;
        self.liveness.is_idle.store(is_idle, Ordering::Relaxed);
        Ok(())
    }
}
