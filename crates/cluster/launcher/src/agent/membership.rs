//! The agent's own membership in the cluster, as an observer. It lets the cluster's failure
//! detector monitor this host, and notifies the agent when the membership or the layout changes.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::sleep;
use std::time::{Duration, Instant};

use plurix::Station;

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
    presence: Weak<()>,
}

impl Presence {
    /// Starts a thread that joins the cluster, with the station number `number` if one is given.
    pub(super) fn spawn(
        cluster: Cluster,
        number: Option<u32>,
        liveness: Arc<JobLiveness>,
        inputs: Sink<Input>,
    ) -> io::Result<Self> {
        let alive = Arc::new(());
        let session = Session {
            number,
            liveness,
            inputs,
            presence: Arc::downgrade(&alive),
        };
        spawn("plurix-presence", move || session.rejoin_loop(&cluster))?;
        Ok(Self { _alive: alive })
    }
}

impl Session {
    /// Joins the cluster again whenever the session ends, until the [`Presence`] is dropped.
    fn rejoin_loop(&self, cluster: &Cluster) {
        let mut options = observer_options(cluster.credentials.clone());
        options.station = self.number;
        options.join_timeout = Duration::ZERO;
        let mut outage_start = Instant::now();
        let mut is_reported = false;
        while self.presence.strong_count() > 0 {
            match Station::join(&cluster.address(), options.clone()) {
                Ok(mut station) => {
                    // A lasting problem also prevents the next join, which reports it.
                    let _ = self.observe(&mut station);
                    (self.inputs)(Input::Event(Event::Session(None)));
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

    /// Reports changes until the session ends or the [`Presence`] is dropped.
    fn observe(&self, station: &mut Station) -> plurix::Result<()> {
        let incarnation = station.incarnation();
        let mut pacer = Pacer::new(PERIOD, PERIOD_MAX);
        let mut stored = Vec::new();
        let mut members = None;
        // A removed station rejoins automatically, possibly under another number.
        while self.presence.strong_count() > 0
            && self.number.is_none_or(|it| it == station.number())
            && station.incarnation() == incarnation
        {
            let polled_at = Instant::now();
            // This transaction also refreshes the member list.
            let bytes = station.transaction(|tx| Ok(layout::read(tx)?.to_vec()))?;
            if bytes != stored
                && let Some(layout) = Layout::decode(&bytes)
            {
                stored = bytes;
                (self.inputs)(Input::Event(Event::Layout(Box::new(layout))));
            }
            if members != Some(station.members()) {
                members = Some(station.members());
                (self.inputs)(Input::Event(Event::Session(members)));
            }
            let is_idle = self.liveness.wants_idle.load(Ordering::Relaxed) && !has_work(station)?;
            self.liveness.is_idle.store(is_idle, Ordering::Relaxed);
            sleep(pacer.pause_after(polled_at.elapsed()));
            station.wait_for_update(PERIOD_MAX)?;
        }
        Ok(())
    }
}
