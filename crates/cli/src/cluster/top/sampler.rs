//! Samples the statistics of a heap, its stations and its teams periodically. A background thread
//! does this, so that the UI stays responsive while the page server is unavailable.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use plurix::net::Address;
use plurix::team::{self, TeamStatistics};
use plurix::{Station, Status};

use crate::client::join::{is_lost_session, is_unavailable, join, join_running};
use crate::threads::spawn;

/// Maximum time to wait for the thread to leave the cluster. It may be blocked on an unavailable
/// page server.
const STOP_TIMEOUT: Duration = Duration::from_millis(300);

/// Delay before retrying a failed status request.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The page server's status and the team statistics, read at nearly the same time.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) status: Status,
    pub(crate) teams: Vec<TeamStatistics>,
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

    /// Reads the statistics of all teams. Rejoins once if the session was lost.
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
    /// Starts a thread that passes a sample to `report` immediately and then every `interval`.
    pub(crate) fn spawn(
        mut observer: Observer,
        interval: Duration,
        report: impl Fn(plurix::Result<Sample>) + Send + 'static,
    ) -> std::io::Result<Self> {
        // Nothing is sent on these channels. Each signals by disconnecting.
        let (quit, has_quit) = mpsc::channel();
        let (running, ended) = mpsc::channel();
        spawn("plurix-watch", move || {
            report(observer.sample());
            while has_quit.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                report(observer.sample());
            }
            // Leave the cluster before reporting the end.
            drop(observer);
            drop(running);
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
