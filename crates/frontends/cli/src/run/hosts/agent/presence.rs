//! The agent's own membership in the cluster, as an observer. It lets the cluster's failure
//! detector monitor this host, and lets the agent detect membership changes cheaply.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::thread::sleep;
use std::time::{Duration, Instant};

use plurix::net::{Address, Credentials};
use plurix::{Options, Station};
use plurix_jobs::State;

use crate::client::join::observer_options;
use crate::threads::{lock, spawn};

/// Interval between polls of the membership, and the initial delay before rejoining.
const PERIOD: Duration = Duration::from_millis(40);
const REJOIN_DELAY_MAX: Duration = Duration::from_millis(250);
/// Time without membership after which the reason is reported.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Cluster state as observed through the agent's session.
#[derive(Debug, Clone, Default)]
pub(super) struct View {
    /// When the current session began, if there is one.
    pub(super) joined_at: Option<Instant>,
    /// Number of members that are not observers.
    pub(super) stations: usize,
    wants_idle: bool,
    is_idle: bool,
    problem: Option<String>,
}

/// A thread that stays a member until this is dropped.
#[derive(Debug)]
pub(super) struct Presence(Arc<Mutex<View>>);

impl Presence {
    /// Starts a thread that joins the cluster as an observer, with the station number `number` if
    /// one is given.
    pub(super) fn spawn(
        address: &Address,
        credentials: &Credentials,
        number: Option<u32>,
    ) -> io::Result<Self> {
        let (address, mut options) = (address.clone(), observer_options(credentials.clone()));
        (options.station, options.spin) = (number, Duration::ZERO);
        options.join_timeout = Duration::ZERO;
        let view = Arc::default();
        let shared = Arc::downgrade(&view);
        spawn("plurix-presence", move || {
            rejoin_loop(&address, &options, &shared)
        })?;
        Ok(Self(view))
    }

    pub(super) fn view(&self) -> View {
        lock(&self.0).clone()
    }

    /// Returns whether the heap holds no unfinished work. `is_wanted` turns the background check on
    /// or off, and the result is `false` while it is off.
    pub(super) fn is_idle(&self, is_wanted: bool) -> bool {
        let mut view = lock(&self.0);
        view.wants_idle = is_wanted;
        view.is_idle &= is_wanted;
        view.is_idle
    }

    /// Returns why the agent cannot join the cluster, once for each outage.
    pub(super) fn take_problem(&self) -> Option<String> {
        lock(&self.0).problem.take()
    }
}

/// Joins the cluster, and rejoins after every lost session, until the `Presence` is dropped.
fn rejoin_loop(address: &Address, options: &Options, shared: &Weak<Mutex<View>>) {
    let (mut delay, mut report_at) = (PERIOD, Some(Instant::now() + REPORT_AFTER));
    loop {
        let joined = Station::join(address, options.clone());
        let result = joined.and_then(|mut station| {
            let result = observe(&mut station, options, shared);
            (delay, report_at) = (PERIOD, Some(Instant::now() + REPORT_AFTER));
            result
        });
        let Some(view) = shared.upgrade() else {
            return;
        };
        lock(&view).joined_at = None;
        if let Err(error) = result
            && report_at.take_if(|at| *at < Instant::now()).is_some()
        {
            lock(&view).problem = Some(format!("cannot join the cluster: {error}"));
        }
        drop(view);
        sleep(delay);
        delay = REJOIN_DELAY_MAX.min(delay + PERIOD / 4);
    }
}

/// Updates the view until the session ends or the [`Presence`] is dropped.
fn observe(
    station: &mut Station,
    options: &Options,
    shared: &Weak<Mutex<View>>,
) -> plurix::Result<()> {
    let (joined_at, incarnation) = (Instant::now(), station.incarnation());
    // Stop observing if the station's identity changes. That happens when the cluster removes the
    // station and it rejoins automatically, possibly under another number.
    while options.station.is_none_or(|it| it == station.number())
        && station.incarnation() == incarnation
    {
        station.latest()?;
        // Run an empty transaction, because the member list is refreshed only when one begins.
        station.transaction(|_| Ok(()))?;
        let wants_idle = shared.upgrade().is_some_and(|it| lock(&it).wants_idle);
        let is_idle = wants_idle && !has_work(station)?;
        match shared.upgrade() {
            Some(view) => {
                let mut view = lock(&view);
                (view.joined_at, view.stations) = (Some(joined_at), station.members());
                view.is_idle = is_idle;
            }
            None => break,
        }
        sleep(PERIOD);
    }
    Ok(())
}

fn has_work(station: &mut Station) -> plurix::Result<bool> {
    let jobs = plurix_jobs::list(station)?;
    let is_running = jobs.iter().any(|it| it.state == State::Running);
    Ok(is_running || station.task_counts()?.outstanding() > 0)
}
