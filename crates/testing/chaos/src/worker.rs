//! The worker process: a station that runs the workload. It reads directives from standard input
//! and acknowledges each by echoing it to standard output.
//!
//! ```text
//!   go: run the workload    pause: idle    drain: finish all tasks    stop: leave and exit
//! ```

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use plurix::net::{Address, Credentials, Secret};
use plurix::{ErrorKind, Options, Station};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::history::HistoryWriter;
use crate::workload::Workload;

/// Time after which a worker gives up joining the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to join.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a paused worker checks for a new directive.
const DIRECTIVE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Command-line arguments of a worker process.
#[derive(Debug, Args)]
pub struct Worker {
    /// Address of the page server.
    #[arg(long)]
    join: Address,
    /// File that contains the cluster secret.
    #[arg(long)]
    secret_file: PathBuf,
    /// Directory that contains this node's TLS keys.
    #[arg(long)]
    keys: Option<PathBuf>,
    /// Station number.
    #[arg(long)]
    station: u32,
    /// Number of times that this worker has been started, including this one.
    #[arg(long)]
    incarnation: u32,
    /// The seed of the run.
    #[arg(long)]
    seed: u64,
    /// Path of the history file to create.
    #[arg(long)]
    history: PathBuf,
    /// Disable the shared-memory transport to the page server.
    #[arg(long)]
    no_shm_transport: bool,
    /// Target number of transactions per second.
    #[arg(long)]
    rate: u64,
}

/// An instruction from the runner to a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Directive {
    /// Start no new transactions.
    Pause,
    /// Run the workload.
    Run,
    /// Finish all tasks, then read the latest snapshot.
    Drain,
    /// Leave the cluster and exit.
    Stop,
}

impl Directive {
    const ALL: [Self; 4] = [Self::Pause, Self::Run, Self::Drain, Self::Stop];

    /// Returns the directive's text on standard input and output.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Run => "go",
            Self::Drain => "drain",
            Self::Stop => "stop",
        }
    }
}

impl Worker {
    /// Follows directives until it receives [`Directive::Stop`].
    pub fn run(self) -> Result<()> {
        // Do not outlive the runner, however it exits.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        let directives = spawn_stdin_reader();
        let history =
            HistoryWriter::create(&self.history).context("failed to create the history file")?;
        let mut station = self.join()?;
        let identity = (self.station, self.incarnation);
        let mut workload = Workload::new(&mut station, self.seed, identity, history)?;
        println!("joined");
        let (mut directive, mut acked) = (Directive::Pause, None);
        loop {
            directive = directives.try_iter().last().unwrap_or(directive);
            let result = match directive {
                Directive::Stop => return Ok(()),
                Directive::Run => self.work(&mut workload, &mut station),
                Directive::Drain if acked != Some(directive) => workload
                    .drain(&mut station)
                    .and_then(|()| workload.audit(&mut station, true)),
                Directive::Drain | Directive::Pause => {
                    thread::sleep(DIRECTIVE_POLL_INTERVAL);
                    Ok(())
                }
            };
            match result {
                Ok(()) if acked != Some(directive) => {
                    println!("{}", directive.as_str());
                    acked = Some(directive);
                }
                Ok(()) => {}
                // Keep going after an unknown commit outcome: the station rejoins as a new
                // incarnation.
                Err(error) if matches!(error.kind(), ErrorKind::OutcomeUnknown) => {}
                Err(error) => bail!("station {}: {error}", self.station),
            }
        }
    }

    fn work(&self, workload: &mut Workload, station: &mut Station) -> plurix::Result<()> {
        let begin = Instant::now();
        workload.step(station)?;
        let period = Duration::from_secs(1) / u32::try_from(self.rate.max(1)).unwrap_or(u32::MAX);
        thread::sleep(period.saturating_sub(begin.elapsed()));
        Ok(())
    }

    /// Joins the cluster, retrying while the page server restarts.
    fn join(&self) -> Result<Station> {
        let begin = Instant::now();
        loop {
            let mut options = Options::default();
            options.station = Some(self.station);
            options.join_timeout = Duration::ZERO;
            options.shm_transport = !self.no_shm_transport;
            if let Some(keys) = &self.keys {
                options.credentials = Credentials::from_dir(keys)?;
            }
            options.credentials.secret = Some(Secret::from_file(&self.secret_file)?);
            let error = match Station::join(&self.join, options) {
                Ok(station) => return Ok(station),
                Err(error) => error,
            };
            let is_transient = matches!(
                error.kind(),
                // A refusal is transient, because after a link failure the previous incarnation
                // remains a member until the failure timeout expires.
                ErrorKind::Connect(_) | ErrorKind::ServerUnreachable { .. } | ErrorKind::Refused(_)
            );
            if !is_transient || begin.elapsed() > JOIN_TIMEOUT {
                bail!("cannot join: {error}");
            }
            thread::sleep(JOIN_RETRY_INTERVAL);
        }
    }
}

/// Spawns a thread that reads one directive per line of standard input. End of input means stop.
fn spawn_stdin_reader() -> Receiver<Directive> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            let directive = Directive::ALL.into_iter().find(|it| it.as_str() == line);
            sender.send(directive.unwrap_or(Directive::Stop))?;
        }
        sender.send(Directive::Stop)
    });
    receiver
}
