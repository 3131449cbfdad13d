//! The worker process: a station that runs the workload. It reads directives from standard input
//! and acknowledges each by echoing it to standard output.

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use plurix::net::Address;
use plurix::{ErrorKind, Station};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::cluster::RunDir;
use crate::history::HistoryWriter;
use crate::workload::Workload;

/// Time after which a worker gives up joining the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum time per transaction.
const PERIOD: Duration = Duration::from_micros(3_333);
/// Delay between attempts to join.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a paused worker checks for a new directive.
const DIRECTIVE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Command-line arguments of a worker process.
#[derive(Debug, Args)]
pub(crate) struct Worker {
    /// Address of the page server.
    #[arg(long)]
    join: Address,
    /// Directory of the run.
    #[arg(long)]
    dir: PathBuf,
    /// Station number.
    #[arg(long)]
    station: u32,
    /// Number of times that this worker has been started, including this one.
    #[arg(long)]
    incarnation: u32,
    /// The seed of the run.
    #[arg(long)]
    seed: u64,
    /// Disable the shared-memory transport to the page server.
    #[arg(long)]
    no_shm_transport: bool,
}

/// An instruction from the runner to a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Directive {
    /// Start no new transactions.
    Pause,
    /// Run the workload.
    Run,
    /// Finish all tasks, then read the latest snapshot.
    Drain,
    /// Leave the cluster and exit.
    Stop,
}

impl Worker {
    /// Follows directives until it receives [`Directive::Stop`].
    pub(crate) fn run(self) -> Result<()> {
        // Do not outlive the runner, however it exits.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        let directives = spawn_stdin_reader();
        let files = RunDir(self.dir.clone());
        let name = format!(
            "worker-{}-incarnation-{:04}.jsonl",
            self.station, self.incarnation
        );
        let history = HistoryWriter::create(&files.histories().join(name))?;
        let mut station = self.join(&files)?;
        let identity = (self.station, self.incarnation);
        let mut workload = Workload::new(&mut station, self.seed, identity, history)?;
        let (mut directive, mut acked) = (Directive::Pause, None);
        loop {
            directive = directives.try_iter().last().unwrap_or(directive);
            let result = match directive {
                Directive::Stop => return Ok(()),
                Directive::Run => {
                    let begin = Instant::now();
                    let result = workload.step(&mut station);
                    thread::sleep(PERIOD.saturating_sub(begin.elapsed()));
                    result
                }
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
                    println!("{directive:?}");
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

    /// Joins the cluster, retrying while the page server restarts.
    fn join(&self, files: &RunDir) -> Result<Station> {
        let begin = Instant::now();
        loop {
            let mut options = files.station_options()?;
            options.station = Some(self.station);
            options.shm_transport = !self.no_shm_transport;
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
            let directive = Directive::from_str(&line, true);
            sender.send(directive.unwrap_or(Directive::Stop))?;
        }
        sender.send(Directive::Stop)
    });
    receiver
}
