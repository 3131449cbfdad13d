//! `plurix station`: a member that runs the activities of all programs.

use std::process::exit;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use plurix::{ErrorKind, Interrupt, Station};
use plurix_programs::{Launcher, LauncherOptions};
use rustix::process::Signal;

use crate::connect_args::ConnectArgs;
use crate::join::{is_lost_session, is_shutdown, join};
use crate::member_events::{MemberEvent, Reporter};
use crate::ready::{Ready, StationReady};
use crate::supervised::SupervisorArgs;
use crate::timeline::{Lane, TimelineFile};
use crate::units::{parse_bytes, parse_duration};
use crate::{Exit, signals};

const EXAMPLES: &str = "\
Examples:
  plurix station --join 127.0.0.1:7700
  plurix station --join node-1:7700 --keys keys --station 2
  plurix station --join unix:/run/plurix.sock --patience 10min
  plurix station --join node-1:7700 --cache-bytes 256MiB

It ends with exit code 0 on SIGINT or SIGTERM, and when the page server ends in order. Killing it
does no harm: others do its work again.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    contact: ConnectArgs,
    /// Take this number over, that of a predecessor [default: the smallest free one].
    #[arg(long, value_name = "N")]
    station: Option<u32>,
    /// How long to wait for a page server that is away, now or later.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    patience: Duration,
    /// Memory for pages of the heap; what was used the longest ago is given up for others. A
    /// transaction that touches more has it until it ends [default: no limit].
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    cache_bytes: Option<u64>,
    /// Write what happened when to this file at the end: a page (.html), a picture (.svg), or a trace
    /// for ui.perfetto.dev (.json).
    #[arg(long, value_name = "FILE")]
    timeline: Option<TimelineFile>,
    /// Run no programs that the heap holds, which others may have brought.
    #[arg(long)]
    no_programs: bool,
    /// Say in JSON that it is ready.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    supervised: SupervisorArgs,
}

/// What SIGINT and SIGTERM do to the station.
#[derive(Debug, Default)]
struct StopSignal {
    requested: AtomicBool,
    /// Of the present life.
    interrupt: Mutex<Option<Interrupt>>,
}

impl StopSignal {
    fn request(&self) {
        self.requested.store(true, Ordering::Release);
        match &*self
            .interrupt
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
        {
            Some(interrupt) => interrupt.interrupt(),
            // Not a member yet: nobody will miss it.
            None => exit(0),
        }
    }

    fn is_requested(&self) -> bool {
        self.requested.load(Ordering::Acquire)
    }

    fn attach(&self, station: &Station) {
        let mut interrupt = self
            .interrupt
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *interrupt = Some(station.interrupt_handle());
    }
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    options.supervised.exit_with_supervisor(Signal::KILL)?;
    let mut config = plurix::Options::default();
    config.station = options.station;
    config.connect_timeout = options.patience;
    config.cache_bytes = options.cache_bytes.unwrap_or(u64::MAX);
    // Ending would make no room; the page server says what is the matter.
    config.log_full_timeout = Duration::MAX;
    config.credentials = options.contact.credentials()?;
    let stop = Arc::new(StopSignal::default());
    let handler = Arc::clone(&stop);
    signals::on_stop(move || handler.request())?;
    let lane = Lane::Station(options.station.unwrap_or_default());
    let reporter = options
        .supervised
        .reporter(lane, options.timeline.as_ref())?;
    let served = run_until_stopped(options, &config, &stop, &reporter);
    let written = reporter.finish();
    served?;
    written?;
    Ok(Exit::Done)
}

/// One membership after the other, until the end is asked for.
fn run_until_stopped(
    options: &Options,
    config: &plurix::Options,
    stop: &StopSignal,
    reporter: &Reporter,
) -> plurix::Result<()> {
    while !stop.is_requested() {
        match run_session(options, config, stop, reporter) {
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

/// One membership, from the join to its end.
fn run_session(
    options: &Options,
    config: &plurix::Options,
    stop: &StopSignal,
    reporter: &Reporter,
) -> plurix::Result<()> {
    let on_wait = |error: &plurix::Error| {
        reporter.report(MemberEvent::notice(format_args!("waiting: {error}")));
    };
    let mut station = join(&options.contact.address, config, on_wait)?;
    stop.attach(&station);
    plurix_apps::register_all(&mut station);
    reporter.ready(&Ready::Station(StationReady::new(&station)), options.json);
    let mut launcher = (!options.no_programs).then(|| {
        Launcher::new(LauncherOptions {
            address: options.contact.address.clone(),
            security_env: options.contact.protection.environment(),
            credentials: config.credentials.clone(),
        })
    });
    let Some(launcher) = &mut launcher else {
        return station.serve(|_| Ok(stop.is_requested()));
    };
    while !stop.is_requested() {
        if let Some(warning) = launcher.poll(&mut station)? {
            reporter.report(MemberEvent::notice(warning));
        }
        if !station.run_next_task()? {
            station.wait_for_update(launcher.poll_interval())?;
        }
    }
    Ok(())
}
