//! `plurix cluster station`: runs a station, the compute process that executes tasks and jobs.

use std::process::exit;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::Thread;
use std::time::Duration;

use clap::Args;
use plurix::platform::{IDLE_PERIOD, until_tick};
use plurix::team::job::WorkerEnvironment;
use plurix::{ErrorKind, Interrupt, Station};
use plurix_jobs::{Obstacle, Prestarted, SlotRunner, SlotRunnerOptions};
use plurix_launcher::cluster::Cluster;
use plurix_launcher::{Alert, MemberId, checkpoint, resume_gate};
use rustix::process::Signal;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::client::args::ConnectArgs;
use crate::client::join::{is_lost_session, is_shutdown, join};
use crate::reporter::Reporter;
use crate::reporter::events::MemberEvent;
use crate::reporter::ready::Ready;
use crate::reporter::supervised::SupervisorArgs;
use crate::threads::lock;
use crate::timeline::{Lane, TimelineFile};
use crate::units::{parse_bytes, parse_duration};
use crate::{Exit, output, signals};

/// Maximum time between two checks of the [`resume_gate`].
const GATE_PERIOD: Duration = Duration::from_millis(20);

const EXAMPLES: &str = "\
Examples:
  plurix cluster station --join 127.0.0.1:7700
  plurix cluster station --join node-1:7700 --keys keys --station 2
  plurix cluster station --join unix:/run/plurix.sock --connect-timeout 10min
  plurix cluster station --join node-1:7700 --cache-bytes 256MiB

Exits with code 0 on SIGINT or SIGTERM, or when the page server shuts down. Killing a station is
safe: other stations redo its unfinished work.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    server: ConnectArgs,
    /// Station number to use, for example that of a failed station [default: the lowest free one].
    #[arg(long, value_name = "N")]
    station: Option<u32>,
    /// Maximum time to wait for an unavailable page server, at startup or when reconnecting.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    connect_timeout: Duration,
    /// Memory limit for cached heap pages. The least recently used pages are evicted. A transaction
    /// may exceed the limit until it ends [default: no limit].
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    cache_bytes: Option<u64>,
    /// On exit, write a timeline of events to this file: .html, .svg, or .json for ui.perfetto.dev.
    #[arg(long, value_name = "FILE")]
    timeline: Option<TimelineFile>,
    /// Do not run submitted jobs, which are executables that other users may have uploaded.
    #[arg(long)]
    no_jobs: bool,
    /// Run nothing until `plurix run` has resumed its job under this id.
    #[arg(long, hide = true)]
    resume_id: Option<u64>,
    /// Let station 1 start unmodified executables, because its CPU has the fewest extensions.
    #[arg(long, hide = true)]
    prefer_first_station: bool,
    /// With `--resume-id`, start the companion of an unmodified executable before joining.
    #[arg(long, hide = true)]
    prestart_companion: bool,
    /// Wait for a byte on standard input before joining.
    #[arg(long, hide = true)]
    held: bool,
    /// Print the ready message as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    supervised: SupervisorArgs,
}

/// Stops the station on SIGINT or SIGTERM.
#[derive(Debug, Default)]
struct StopSignal {
    requested: AtomicBool,
    /// Whether the station runs a worker process of a job.
    has_workers: AtomicBool,
    /// Interrupt handle of the current session, and the thread that uses the session.
    interrupt: Mutex<Option<(Interrupt, Thread)>>,
}

impl StopSignal {
    /// Interrupts the station's thread, or exits immediately if it has never joined.
    fn request(&self) {
        self.requested.store(true, Ordering::Release);
        match &*lock(&self.interrupt) {
            Some((interrupt, thread)) => {
                interrupt.interrupt();
                thread.unpark();
            }
            // The station has not joined yet, so there is nothing to clean up.
            None => exit(0),
        }
    }

    fn is_requested(&self) -> bool {
        self.requested.load(Ordering::Acquire)
    }
}

/// Runs a station until a signal or the page server stops it, and then writes its timeline.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    options.supervised.exit_with_supervisor(Signal::KILL)?;
    let config = session_options(options)?;
    let stop = Arc::new(StopSignal::default());
    let handler = Arc::clone(&stop);
    if options.supervised.report_signals {
        options.supervised.on_stop(move || handler.request())?;
    } else {
        let cluster = Cluster::new(options.server.address.clone(), config.credentials.clone());
        stop_after_checkpoint(cluster, handler)?;
    }
    let lane = Lane::Member(MemberId::Station(options.station.unwrap_or_default()));
    let timeline = options.timeline.as_ref();
    let reporter = options.supervised.reporter(lane, timeline)?;

    let companion = prestart_companion(options, &config);
    if options.held {
        plurix_jobs::await_release();
    }

    let served = run_until_stopped(options, &config, companion, &stop, &reporter);
    if let Err(error) = &served
        && options.supervised.report_signals
        && let Some(obstacle @ Obstacle::CheckpointUnavailable) =
            WorkerEnvironment::restart_code(error).and_then(Obstacle::of_exit)
    {
        alert(obstacle, error.to_string());
    }
    let written = reporter.finish();
    served?;
    written.map(|()| Exit::Done)
}

/// Returns the options with which the station joins the cluster.
fn session_options(options: &Options) -> anyhow::Result<plurix::Options> {
    let mut config = plurix::Options::default();
    config.station = options.station;
    config.connect_timeout = options.connect_timeout;
    config.cache_bytes = options.cache_bytes.unwrap_or(u64::MAX);
    // If the page server's write-ahead log is full, wait indefinitely for space. Exiting would free
    // none, and the page server reports the problem.
    config.log_full_timeout = Duration::MAX;
    config.service_period = IDLE_PERIOD;
    config.credentials = options.server.credentials()?;
    Ok(config)
}

fn slot_options(options: &Options, config: &plurix::Options) -> SlotRunnerOptions {
    SlotRunnerOptions {
        address: options.server.address.clone(),
        security_env: options.server.security.environment(),
        credentials: config.credentials.clone(),
        prefers_first_station: options.prefer_first_station,
    }
}

/// Starts the companion of a resumed job in advance, if this station is likely to restore the job.
fn prestart_companion(options: &Options, config: &plurix::Options) -> Option<Prestarted> {
    let is_first = options.station == Some(1);
    if !(options.prestart_companion && options.resume_id.is_some() && is_first) {
        return None;
    }
    // The regular start reports a failure.
    plurix_jobs::prestart_companion(&slot_options(options, config)).ok()
}

/// Lets `plurix run` decide whether its job can continue.
fn alert(obstacle: Obstacle, reason: String) {
    output::print_line(serde_json::json!(Alert::Blocked(obstacle, reason)));
}

/// Handles the signals of a station in a permanent cluster. SIGINT stops it immediately, and
/// SIGTERM after a checkpoint. A stop signal to a worker process causes only the checkpoint.
fn stop_after_checkpoint(cluster: Cluster, stop: Arc<StopSignal>) -> plurix_launcher::Result<()> {
    let interrupt = Arc::clone(&stop);
    signals::on_signals([SIGINT], move |_| interrupt.request())?;
    signals::on_signals([SIGTERM, plurix::STOP_REPORT.as_raw()], move |signal| {
        if stop.has_workers.load(Ordering::Relaxed)
            && let Err(error) = checkpoint::take_if_running(&cluster)
        {
            output::eprint_line(format!("warning: there is no final checkpoint: {error}"));
        }
        if signal == SIGTERM {
            stop.request();
        }
    })
}

/// Runs the station until it is stopped, and rejoins whenever its session is lost.
fn run_until_stopped(
    options: &Options,
    config: &plurix::Options,
    mut companion: Option<Prestarted>,
    stop: &StopSignal,
    reporter: &Reporter,
) -> plurix::Result<()> {
    while !stop.is_requested() {
        match run_session(options, config, companion.take(), stop, reporter) {
            Err(error) if stop.is_requested() && matches!(error.kind(), ErrorKind::Interrupted) => {
                break;
            }
            Err(error) if is_shutdown(&error) => break,
            Err(error) if is_lost_session(&error) => reporter.session_lost(error),
            result => return result,
        }
    }
    Ok(())
}

/// Joins the cluster and runs tasks and jobs until the session ends.
fn run_session(
    options: &Options,
    config: &plurix::Options,
    companion: Option<Prestarted>,
    stop: &StopSignal,
    reporter: &Reporter,
) -> plurix::Result<()> {
    let on_wait = |error: &plurix::Error| reporter.notice(format_args!("waiting: {error}"));
    let mut station = join(&options.server.address, config, on_wait)?;
    *lock(&stop.interrupt) = Some((station.interrupt_handle(), std::thread::current()));
    #[cfg(feature = "research")]
    crate::research::register_tasks(&mut station);
    let recoveries = reporter.clone();
    station.on_recovery(move |recovery| recoveries.report(MemberEvent::recovered(recovery)));
    let ready = Ready::Station {
        station: station.number(),
        incarnation: station.incarnation().0,
    };
    reporter.ready(&ready, options.json);
    if let Some(id) = options.resume_id {
        while !stop.is_requested() && !resume_gate::is_open(&mut station, id)? {
            station.wait_for_update(GATE_PERIOD)?;
        }
    }
    if options.no_jobs {
        return station.serve(|_| Ok(stop.is_requested()));
    }
    let slots = SlotRunner::new(slot_options(options, config), companion);
    run_jobs(&mut station, slots, options, stop, reporter)
}

/// Runs tasks and the worker processes of jobs, until the station is stopped or its session ends.
fn run_jobs(
    station: &mut Station,
    mut slots: SlotRunner,
    options: &Options,
    stop: &StopSignal,
    reporter: &Reporter,
) -> plurix::Result<()> {
    while !stop.is_requested() {
        let polled = station.snapshot();
        if let Some(warning) = slots.poll(station)? {
            reporter.warning(warning);
        }
        for (job, obstacle, reason) in slots.take_obstacles() {
            if options.supervised.report_signals {
                alert(obstacle, reason);
            } else {
                reporter.warning(format_args!("job {job}: {}", obstacle.describe(&reason)));
            }
        }
        stop.has_workers
            .store(slots.has_workers(), Ordering::Relaxed);
        // An update that arrived after the poll does not end the wait.
        if !station.run_next_task()? && station.snapshot() == polled {
            let timeout = slots.poll_interval();
            if slots.has_workers() {
                // A wake-up for each commit would slow down the job. The exit of a worker and a
                // stop signal end this wait.
                std::thread::park_timeout(until_tick(timeout));
                station.wait_for_update(Duration::ZERO)?;
            } else {
                station.wait_for_update(timeout)?;
            }
        }
    }
    Ok(())
}
