//! Samples the statistics of a heap, its stations and its teams periodically. A background thread
//! does this, so that the UI stays responsive while the page server is unavailable.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use plurix::net::Address;
use plurix::team::{self, TeamStatistics};
use plurix::{Error, Station, Status};

use super::heap_stats::HeapView;
use super::team_stats::TeamsView;
use crate::client::join::{is_lost_session, is_shutdown, is_unavailable, join, join_running};
use crate::threads::spawn;

/// Maximum time to wait for the thread to leave the cluster. It may be blocked on an unavailable
/// page server.
const STOP_TIMEOUT: Duration = Duration::from_millis(300);

/// Delay before retrying a failed status request.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The page server's status and the team statistics, read at nearly the same time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sample {
    pub(crate) status: Status,
    pub(crate) teams: Vec<TeamStatistics>,
}

impl Sample {
    /// Computes the statistics of this sample, with rates relative to the `previous` one.
    pub(crate) fn since(&self, previous: Option<&Self>) -> (HeapView, TeamsView) {
        let heap = HeapView::new(previous.map(|it| &it.status), &self.status);
        let teams = previous.map_or(&[][..], |it| &it.teams);
        (heap, TeamsView::new(teams, &self.teams))
    }
}

/// An event for the display loop.
#[derive(Debug)]
pub(crate) enum Event {
    Sample(Box<Sample>),
    /// The page server has shut down gracefully.
    ServerShutdown,
    Failed(Error),
    /// SIGINT or SIGTERM was received.
    Stop,
}

/// An observer station that takes samples.
#[derive(Debug)]
pub(crate) struct Observer {
    address: Address,
    options: plurix::Options,
    station: Station,
}

impl Observer {
    pub(crate) fn join(address: Address, options: plurix::Options) -> plurix::Result<Self> {
        let station = join_running(&address, &options)?;
        Ok(Self {
            address,
            options,
            station,
        })
    }

    /// Takes one sample. Rejoins the cluster if the session was lost.
    pub(crate) fn sample(&mut self) -> plurix::Result<Sample> {
        loop {
            let teams = self.teams()?;
            match plurix::status(&self.address, self.options.credentials.clone()) {
                Ok(status) => return Ok(Sample { status, teams }),
                // Retry. Reading the teams blocks until the page server is available, or fails on
                // timeout.
                Err(error) if is_unavailable(&error) => std::thread::sleep(RETRY_DELAY),
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a sample to `events` every `interval`, until one fails or `quit` disconnects.
    fn run(mut self, interval: Duration, events: &Sender<Event>, quit: &Receiver<()>) {
        loop {
            let event = match self.sample() {
                Ok(sample) => Event::Sample(Box::new(sample)),
                Err(error) if is_shutdown(&error) => Event::ServerShutdown,
                Err(error) => Event::Failed(error),
            };
            let is_sample = matches!(event, Event::Sample(_));
            let is_delivered = events.send(event).is_ok();
            let is_due = matches!(quit.recv_timeout(interval), Err(RecvTimeoutError::Timeout));
            if !(is_sample && is_delivered && is_due) {
                return;
            }
        }
    }

    fn teams(&mut self) -> plurix::Result<Vec<TeamStatistics>> {
        match read_teams(&mut self.station) {
            Err(error) if is_lost_session(&error) => {
                self.station = join(&self.address, &self.options, |_| {})?;
                read_teams(&mut self.station)
            }
            result => result,
        }
    }
}

fn read_teams(station: &mut Station) -> plurix::Result<Vec<TeamStatistics>> {
    station.latest()?;
    station.transaction(|tx| {
        let teams = team::names(tx)?;
        let teams = teams.iter().map(|name| team::statistics(tx, name));
        teams.filter_map(Result::transpose).collect()
    })
}

/// Handle to the sampling thread. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Sampler {
    quit: Option<Sender<()>>,
    ended: Receiver<()>,
}

impl Sampler {
    /// Starts a thread that sends a sample to `events` immediately and then every `interval`.
    pub(crate) fn spawn(
        observer: Observer,
        interval: Duration,
        events: Sender<Event>,
    ) -> std::io::Result<Self> {
        let (quit, quit_rx) = mpsc::channel();
        // Nothing is sent on this channel. It disconnects when the thread exits.
        let (running, ended) = mpsc::channel();
        spawn("plurix-watch", move || {
            let _running = running;
            observer.run(interval, &events, &quit_rx);
        })?;
        Ok(Self {
            quit: Some(quit),
            ended,
        })
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        self.quit = None;
        let _ = self.ended.recv_timeout(STOP_TIMEOUT);
    }
}
