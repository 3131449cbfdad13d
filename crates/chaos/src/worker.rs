//! A worker: one station in a process of its own that runs its program until it is told otherwise,
//! over its standard input, and says on its standard output what it has come to.
//!
//! ```text
//!   go ──► works      pause ──► "paused"      drain ──► "drained"      stop ──► leaves
//! ```

use std::io::BufRead;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use plurix::net::{Address, Credentials, Secret};
use plurix::{ErrorKind, Options, Station};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::history::HistoryWriter;
use crate::tables::Tables;
use crate::workload::{ChaosTask, Workload};

/// A page server that cannot be joined for so long will never be there.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts to join.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often a paused worker looks for orders.
const DIRECTIVE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How a worker is started.
#[derive(Debug, Args)]
pub struct Worker {
    /// The page server.
    #[arg(long)]
    join: Address,
    /// The cluster's secret.
    #[arg(long)]
    secret_file: PathBuf,
    /// This machine's keys.
    #[arg(long)]
    keys: Option<PathBuf>,
    /// The station's number.
    #[arg(long)]
    station: u32,
    /// How many processes it was before, from one.
    #[arg(long)]
    life: u32,
    /// The seed of the run.
    #[arg(long)]
    seed: u64,
    /// Where to write its history.
    #[arg(long)]
    history: PathBuf,
    /// Does not share memory with the page server.
    #[arg(long)]
    socket_alone: bool,
    /// Transactions each second, about.
    #[arg(long)]
    rate: u64,
}

/// What a worker is told to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Directive {
    /// Begin nothing new.
    Pause,
    /// Work.
    Run,
    /// Finish all activities and catch up.
    Drain,
    /// Leave the cluster and end.
    Stop,
}

impl Directive {
    const ALL: [Self; 4] = [Self::Pause, Self::Run, Self::Drain, Self::Stop];

    /// As it is told.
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
    /// Works until it is told to stop.
    pub fn run(self) -> Result<()> {
        // Whatever happens to who started it, nothing stays behind.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        let current = spawn_stdin_reader()?;
        let history = HistoryWriter::create(&self.history).context("cannot begin the history")?;
        let mut station = self.join()?;
        let tables = Tables::open(&mut station)?;
        ChaosTask::register(&mut station, &history, tables);
        let mut workload =
            Workload::new(self.seed, self.station, self.life, history.clone(), tables);
        println!("joined");
        let mut acked = None;
        loop {
            let directive = Directive::ALL[usize::from(current.load(Ordering::Acquire))];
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
                // The station has a new life, unless it was cut off for good.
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

    /// Joins, also if the page server is only just being started again.
    fn join(&self) -> Result<Station> {
        let begin = Instant::now();
        loop {
            let mut options = Options::default();
            options.station = Some(self.station);
            options.join_timeout = Duration::ZERO;
            options.shm_transport = !self.socket_alone;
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
                // A predecessor behind a broken link is noticed when it has been silent for long.
                ErrorKind::Connect(_) | ErrorKind::ServerUnreachable { .. } | ErrorKind::Refused(_)
            );
            if !is_transient || begin.elapsed() > JOIN_TIMEOUT {
                bail!("cannot join: {error}");
            }
            thread::sleep(JOIN_RETRY_INTERVAL);
        }
    }
}

/// Hears orders, one a line; whoever gives them ends the process by ending the lines.
fn spawn_stdin_reader() -> Result<Arc<AtomicU8>> {
    let current = Arc::new(AtomicU8::new(Directive::Pause as u8));
    let shared = Arc::clone(&current);
    thread::Builder::new()
        .name("orders".to_owned())
        .spawn(move || {
            for line in std::io::stdin().lock().lines().map_while(Result::ok) {
                let directive = Directive::ALL
                    .into_iter()
                    .find(|directive| directive.as_str() == line);
                shared.store(
                    directive.unwrap_or(Directive::Stop) as u8,
                    Ordering::Release,
                );
            }
            shared.store(Directive::Stop as u8, Ordering::Release);
        })?;
    Ok(current)
}
