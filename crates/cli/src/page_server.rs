//! `plurix page-server`: orders commits, serves pages and keeps the log, until told to end.

use std::path::PathBuf;
use std::process::exit;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use plurix::net::Address;
use plurix::{PageServer, ServerError, ServerOptions, StopHandle};
use plurix_backup::BackupAgent;
use rustix::process::Signal;

use crate::backup::{BackupArgs, SharedBackupStatus};
use crate::member_events::{MemberEvent, Reporter};
use crate::metrics::MetricsOptions;
use crate::ready::{Ready, ServerReady};
use crate::restore_point::RestoreArgs;
use crate::server_settings::ServerSettings;
use crate::supervised::SupervisorArgs;
use crate::timeline::{Details, Lane, TimelineFile, details};
use crate::timestamp::Timestamp;
use crate::{Exit, UsageError, signals};

/// The other page servers are usually found sooner.
const PEER_WAIT_NOTICE_DELAY: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  plurix page-server --dir heap
      stations of this machine join with: plurix station --join 127.0.0.1:7700
  plurix page-server --dir heap --listen 0.0.0.0:7700 --keys keys
      stations of other machines, too; make keys with: plurix keys init, plurix keys issue
  plurix page-server --dir heap --peers one:7700,two:7700,three:7700 --keys keys
      the same on three machines: they have one heap, and each of them may be lost
  plurix page-server --dir heap --durability durable --segment-bytes 256MiB
  plurix page-server --dir heap --metrics 127.0.0.1:9100
      curl http://127.0.0.1:9100/metrics
  plurix page-server --dir heap --images s3://bucket/heap
      checkpoints are copied there; another machine goes on with: plurix restore
  plurix page-server --dir heap --restore 17
      the heap goes back to checkpoint 17 of 'plurix checkpoint list --dir heap'

The same directory again continues with the same heap. SIGINT or SIGTERM ends it in order.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Where the heap's log is, or shall be.
    #[arg(long)]
    dir: PathBuf,
    /// Where to listen: HOST:PORT, or unix:PATH; may be given several times [default: 127.0.0.1:7700, or this
    /// machine's address among --peers].
    #[arg(long, value_name = "ADDR")]
    listen: Vec<Address>,
    /// All page servers of the cluster, this one included: each has the heap, and a minority of them may be lost.
    #[arg(long, value_name = "ADDR,ADDR,...")]
    peers: Option<Address>,
    /// Where the others reach it, if what is said there is passed on to it: one of --peers.
    #[arg(long = "address", value_name = "ADDR", requires = "peers")]
    reached_at: Option<Address>,
    /// The other page servers of this heap are gone for good: go on without them, and without answered commits that only
    /// they had. They must never come back with what they have.
    #[arg(long, conflicts_with = "peers")]
    alone: bool,
    #[command(flatten)]
    restore: RestoreArgs,
    /// Write what happened when to this file at the end: a page (.html), a picture (.svg), or a trace
    /// for ui.perfetto.dev (.json).
    #[arg(long, value_name = "FILE")]
    timeline: Option<TimelineFile>,
    /// Say in JSON that it is ready.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    images: BackupArgs,
    #[command(flatten)]
    metrics: MetricsOptions,
    #[command(flatten)]
    supervised: SupervisorArgs,
    #[command(flatten)]
    settings: ServerSettings,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    // In order, so that the log is marked clean: what is not clean costs a rollback if the power
    // fails before the next start.
    options.supervised.exit_with_supervisor(Signal::TERM)?;
    let placeholder = Address::Unix(PathBuf::new());
    let mut config = ServerOptions::new(&options.dir, placeholder);
    let peers = options.peers.clone();
    config.servers = peers.map_or_else(Vec::new, Address::into_vec);
    config.listen = match (options.listen.as_slice(), config.servers.is_empty()) {
        ([], true) => vec!["127.0.0.1:7700".parse()?],
        ([], false) => vec![PageServer::own_address(&config.servers).map_err(with_option_hint)?],
        (given, _) => given.to_vec(),
    };
    options.settings.check_servers(config.servers.len())?;
    if !config.servers.is_empty() && options.restore.point().is_some() {
        let text = "--restore: a heap of several page servers goes back while one has it alone; start that with --alone instead of --peers first";
        return Err(UsageError(text.to_owned()).into());
    }
    options.settings.apply(&mut config)?;
    config.restore = options.restore.point();
    config.force_standalone = options.alone;
    config.address.clone_from(&options.reached_at);
    let timeline = options.timeline.as_ref();
    let reporter = options.supervised.reporter(Lane::Server(0), timeline)?;
    let served = serve(config, &reporter, options);
    let written = reporter.finish();
    served?;
    written?;
    Ok(Exit::Done)
}

fn serve(config: ServerOptions, reporter: &Reporter, options: &Options) -> anyhow::Result<()> {
    // As process 1 of a container, it would not end by a signal that nobody waits for.
    let stop = Arc::new(Mutex::new(None::<Arc<StopHandle>>));
    let signal_stop = Arc::clone(&stop);
    signals::on_stop(move || match &*lock(&signal_stop) {
        Some(stop) => stop.stop(),
        // It reads, and has begun nothing; or it has ended.
        None => exit(0),
    })?;
    let monitor = Arc::new(OnceLock::new());
    let backup_status = SharedBackupStatus::default();
    let metrics = (options.metrics).serve(Arc::clone(&monitor), Arc::clone(&backup_status))?;
    let mut stop_guard = None;
    let wait_guard = report_if_waiting(&config.servers, reporter)?;
    let opened = PageServer::open_with(config, || stop_guard = Some(lock(&stop)));
    drop(wait_guard);
    let mut server = opened.map_err(with_option_hint)?;
    if let Some(mut stop) = stop_guard {
        *stop = Some(server.stop_handle());
    }
    let event_reporter = reporter.clone();
    server.on_event(move |event| event_reporter.server_event(&event));
    monitor.get_or_init(|| server.monitor());
    let ready = ServerReady::new(&server, metrics);
    reporter.ready(&Ready::PageServer(ready), options.json);
    report_replay(reporter, &server);
    if let Some(damage) = &server.startup_info().repaired {
        reporter.report(MemberEvent::notice(format_args!(
            "warning: the heap here was damaged, and is a copy of another page server's now; nothing is \
             lost: {damage}"
        )));
    }
    for skipped in &server.startup_info().skipped_checkpoints {
        reporter.report(MemberEvent::notice(format_args!(
            "warning: {skipped}; nothing is lost, for the one before it and the log say the same"
        )));
    }
    let backup_agent = options
        .images
        .start(&options.dir, reporter, backup_status)?;
    let ran = server.run();
    // Whoever does not want to wait for the copy of the last checkpoint ends this at once by another signal.
    *lock(&stop) = None;
    let backed_up = backup_agent.map_or(Ok(()), BackupAgent::finish);
    ran?;
    backed_up.context("the page server stopped cleanly, but its final backup failed")
}

/// Says so if the other page servers cannot be found for a while. Ends when what it returns is dropped.
fn report_if_waiting(servers: &[Address], reporter: &Reporter) -> anyhow::Result<Sender<()>> {
    let (guard, guard_dropped) = channel();
    if !servers.is_empty() {
        let (reporter, servers) = (reporter.clone(), Address::Any(servers.to_vec()));
        let wait = move || {
            if guard_dropped.recv_timeout(PEER_WAIT_NOTICE_DELAY) == Err(RecvTimeoutError::Timeout)
            {
                reporter.report(MemberEvent::notice(format_args!(
                    "waits for the other page servers, of which most must be there: {servers}"
                )));
            }
        };
        let thread = std::thread::Builder::new().name("plurix-waiting".to_owned());
        thread.spawn(wait).context("cannot start a thread")?;
    }
    Ok(guard)
}

/// Who is given addresses of others alone has been called in the wrong way.
fn with_option_hint(error: ServerError) -> anyhow::Error {
    match error {
        ServerError::OwnAddressUnknown => UsageError(format!("--peers: {error}")).into(),
        ServerError::InsecureSnooping => {
            UsageError(format!("--snoop: {error} (--insecure-plain)")).into()
        }
        ServerError::ReplicatedHeap => anyhow::anyhow!("{error} (--peers, --alone)"),
        error => error.into(),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How long reading the log took. What follows it, the begin of a term and the sockets, is counted
/// neither here nor there, so the span ends a little late.
fn report_replay(reporter: &Reporter, server: &PageServer) {
    let (started, end) = (server.startup_info(), Timestamp::now());
    let name = "replay".to_owned();
    reporter.report(MemberEvent::Begin {
        name: name.clone(),
        at: end.before(started.replay_time),
        details: details([("records", started.replayed_records.into())]),
    });
    reporter.report(MemberEvent::End {
        name,
        at: end,
        details: Details::new(),
    });
}
