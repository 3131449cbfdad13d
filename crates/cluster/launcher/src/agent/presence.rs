//! The agent's own membership in the cluster, as an observer. It lets the cluster's failure
//! detector monitor this host, and lets the agent detect membership changes cheaply. The
//! session also polls the job's layout, and runs the transactions of a handover.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::thread::sleep;
use std::time::{Duration, Instant};

use plurix::net::{Address, Credentials};
use plurix::team::request_checkpoint;
use plurix::{Options, Station};
use plurix_jobs::State;

use crate::client::join::observer_options;
use crate::drain::REQUEST_PERIOD;
use crate::pacer::{Pacer, backoff};
use crate::run::hosts::layout::{self, Layout};
use crate::threads::{lock, spawn};

/// Minimum interval between polls of the membership, and the initial delay before rejoining.
const PERIOD: Duration = Duration::from_millis(40);
const PERIOD_MAX: Duration = Duration::from_secs(1);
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
    /// The page servers to use for the next session.
    address: Option<Address>,
    /// A layout that the agent has not taken yet.
    layout: Option<Layout>,
    wants_checkpoint: bool,
    /// Set after the first request, until `wants_checkpoint` is cleared.
    saved: Option<Saved>,
    /// Set until the worker processes of jobs have been rebalanced.
    pub(super) wants_rebalance: bool,
}

/// When the job's state is saved, so that a station can be stopped.
#[derive(Debug, Clone, Copy)]
pub(super) enum Saved {
    /// The heap holds no unfinished work.
    Already,
    /// Once a team has served the checkpoint request with this number.
    ByRequest(u64),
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

    /// Sets the page servers that later sessions connect to.
    pub(super) fn set_address(&self, address: &Address) {
        lock(&self.0).address = Some(address.clone());
    }

    /// Returns the layout in the heap, once for each change.
    pub(super) fn take_layout(&self) -> Option<Layout> {
        lock(&self.0).layout.take()
    }

    /// Requests checkpoints for as long as `is_wanted` is set. Returns `None` until the first
    /// request has been made.
    pub(super) fn checkpoint(&self, is_wanted: bool) -> Option<Saved> {
        let mut view = lock(&self.0);
        view.wants_checkpoint = is_wanted;
        view.saved = view.saved.filter(|_| is_wanted);
        view.saved
    }

    /// Spreads the worker processes of jobs evenly over the stations, in the background.
    pub(super) fn rebalance(&self) {
        lock(&self.0).wants_rebalance = true;
    }

    /// Returns why the agent cannot join the cluster, once for each outage.
    pub(super) fn take_problem(&self) -> Option<String> {
        lock(&self.0).problem.take()
    }
}

/// Joins the cluster, and rejoins after every lost session, until the `Presence` is dropped.
fn rejoin_loop(address: &Address, options: &Options, shared: &Weak<Mutex<View>>) {
    let (mut outage_start, mut is_reported) = (Instant::now(), false);
    loop {
        let latest = shared.upgrade().and_then(|it| lock(&it).address.clone());
        let joined = Station::join(latest.as_ref().unwrap_or(address), options.clone());
        let result = joined.and_then(|mut station| {
            let result = observe(&mut station, options, shared);
            (outage_start, is_reported) = (Instant::now(), false);
            result
        });
        let Some(view) = shared.upgrade() else {
            return;
        };
        lock(&view).joined_at = None;
        if let Err(error) = result
            && outage_start.elapsed() > REPORT_AFTER
            && !std::mem::replace(&mut is_reported, true)
        {
            lock(&view).problem = Some(format!("cannot join the cluster: {error}"));
        }
        drop(view);
        sleep(backoff(outage_start).max(PERIOD));
    }
}

/// Updates the view until the session ends or the [`Presence`] is dropped.
fn observe(
    station: &mut Station,
    options: &Options,
    shared: &Weak<Mutex<View>>,
) -> plurix::Result<()> {
    let (joined_at, incarnation) = (Instant::now(), station.incarnation());
    let (mut stored, mut requested_at) = (Vec::new(), None::<Instant>);
    let mut pacer = Pacer::new(PERIOD, PERIOD_MAX);
    // Stop observing if the station's identity changes. That happens when the cluster removes the
    // station and it rejoins automatically, possibly under another number.
    while options.station.is_none_or(|it| it == station.number())
        && station.incarnation() == incarnation
    {
        let polled_at = Instant::now();
        station.latest()?;
        // This transaction also refreshes the member list.
        let changed = station.transaction(|tx| {
            let bytes = layout::read(tx)?;
            Ok((bytes != stored).then(|| bytes.to_vec()))
        })?;
        let Some(view) = shared.upgrade() else {
            break;
        };
        if let Some(changed) = changed {
            stored = changed;
            lock(&view).layout = Layout::decode(&stored);
        }
        let wanted = lock(&view).clone();
        let is_idle = (wanted.wants_idle || wanted.wants_checkpoint) && !has_work(station)?;
        let mut saved = wanted.saved.filter(|it| matches!(it, Saved::ByRequest(_)));
        let is_due = saved.is_none() || requested_at.is_none_or(|it| it.elapsed() > REQUEST_PERIOD);
        if is_idle {
            saved = Some(Saved::Already);
        } else if wanted.wants_checkpoint && is_due {
            let number = station.transaction(request_checkpoint)?;
            saved.get_or_insert(Saved::ByRequest(number));
            requested_at = Some(Instant::now());
        }
        if wanted.wants_rebalance {
            plurix_jobs::rebalance(station)?;
        }
        {
            let mut view = lock(&view);
            (view.joined_at, view.stations) = (Some(joined_at), station.members());
            view.is_idle = is_idle && wanted.wants_idle;
            view.saved = saved.filter(|_| view.wants_checkpoint && wanted.wants_checkpoint);
            view.wants_rebalance &= !wanted.wants_rebalance;
        }
        drop(view);
        sleep(pacer.pause_after(polled_at.elapsed()));
    }
    Ok(())
}

fn has_work(station: &mut Station) -> plurix::Result<bool> {
    let jobs = plurix_jobs::list(station)?;
    let is_running = jobs.iter().any(|it| it.state == State::Running);
    Ok(is_running || station.task_counts()?.outstanding() > 0)
}
