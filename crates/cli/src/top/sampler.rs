//! Looking at a heap, its stations and its teams again and again, on a thread of its own: the page server may be away
//! for a while, and whoever is shown something can still end the command.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use plurix::net::Address;
use plurix::team::{self, TeamStatistics};
use plurix::{Error, Station, Status};

use crate::join::{is_lost_session, is_shutdown, is_unavailable, join, join_running};

/// The thread has so long to leave the cluster in order; it may be waiting for the page server.
const STOP_TIMEOUT: Duration = Duration::from_millis(300);

/// A pause before the page server is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What is seen at one moment, or nearly.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sample {
    pub(crate) status: Status,
    pub(crate) teams: Vec<TeamStatistics>,
}

/// What becomes of a watch.
#[derive(Debug)]
pub(crate) enum Event {
    /// What was seen.
    Sample(Box<Sample>),
    /// The page server has ended in order.
    ServerShutdown,
    Failed(Error),
    /// A signal asks for the end.
    Stop,
}

/// An observer of a heap.
#[derive(Debug)]
pub(crate) struct Observer {
    address: Address,
    options: plurix::Options,
    station: Station,
}

impl Observer {
    /// Joins the cluster.
    pub(crate) fn join(address: Address, mut options: plurix::Options) -> plurix::Result<Self> {
        options.observer = true;
        let station = join_running(&address, &options)?;
        Ok(Self {
            address,
            options,
            station,
        })
    }

    /// Looks once. A session that was lost is followed by another one.
    pub(crate) fn sample(&mut self) -> plurix::Result<Sample> {
        loop {
            let teams = self.teams()?;
            match plurix::status(&self.address, self.options.credentials.clone()) {
                Ok(status) => return Ok(Sample { status, teams }),
                // The station waits until it is back, or knows that it will not be.
                Err(error) if is_unavailable(&error) => std::thread::sleep(RETRY_DELAY),
                Err(error) => return Err(error),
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
        Ok(teams
            .collect::<plurix::Result<Vec<_>>>()?
            .into_iter()
            .flatten()
            .collect())
    })
}

/// A watch under way; it ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Sampler {
    quit: Option<Sender<()>>,
    ended: Receiver<()>,
}

impl Sampler {
    /// Looks at once and then every so often, and tells what is seen.
    pub(crate) fn spawn(
        observer: Observer,
        interval: Duration,
        events: Sender<Event>,
    ) -> std::io::Result<Self> {
        let (quit, quit_rx) = mpsc::channel();
        // Nothing is sent: it is closed when the thread ends.
        let (running, ended) = mpsc::channel();
        std::thread::Builder::new()
            .name("plurix-watch".to_owned())
            .spawn(move || {
                let _running = running;
                sample_loop(observer, interval, &events, &quit_rx);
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

fn sample_loop(
    mut observer: Observer,
    interval: Duration,
    events: &Sender<Event>,
    quit: &Receiver<()>,
) {
    loop {
        let event = match observer.sample() {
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
