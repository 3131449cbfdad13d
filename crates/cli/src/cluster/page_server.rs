//! `plurix cluster page-server`: runs a page server, which orders commits, serves pages and stores
//! the write-ahead log.

use std::path::PathBuf;
use std::process::exit;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::Context;
use clap::{ArgMatches, Args};
use plurix::net::Address;
use plurix::{PageServer, ServerError, ServerOptions, StopHandle, StoreServer};
use plurix_launcher::{Failure, MemberId, directory_lease};
use serde_json::json;

use crate::backup::{BackupArgs, SharedBackupStatus};
use crate::metrics::MetricsOptions;
use crate::reporter::Reporter;
use crate::reporter::events::{MemberEvent, Operation};
use crate::reporter::ready::{Ready, ServerReady};
use crate::reporter::supervised::SupervisorArgs;
use crate::restore_point::RestoreArgs;
use crate::server_settings::ServerSettings;
use crate::threads::{lock, spawn};
use crate::timeline::{Lane, TimelineFile};
use crate::timestamp::Timestamp;
use crate::{Exit, UsageError, output, signals};

/// Time after which a page server reports that it is still waiting for its peers.
const PEER_WAIT_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Set during the final backup, which a further signal aborts.
static IS_BACKING_UP: AtomicBool = AtomicBool::new(false);

const EXAMPLES: &str = "\
Examples:
  plurix cluster page-server --dir heap
      Accept local stations, started with: plurix cluster station --join 127.0.0.1:7700
  plurix cluster page-server --dir heap --listen 0.0.0.0:7700 --keys keys
      Also accept remote stations; create keys with 'plurix cluster keys init' and 'plurix cluster keys issue'
  plurix cluster page-server --dir heap --peers one:7700,two:7700,three:7700 --keys keys
      Run this on three machines to replicate the heap; any one of them may fail
  plurix cluster page-server --dir shards --store-only --join one:7700 --listen four:7700 --keys keys
      Add a page server that only stores shards of team checkpoints
  plurix cluster page-server --dir heap --durability durable --segment-bytes 256MiB
  plurix cluster page-server --dir heap --metrics 127.0.0.1:9100
      Serve Prometheus metrics at http://127.0.0.1:9100/metrics
  plurix cluster page-server --dir heap --backup-to s3://bucket/heap
      Back up checkpoints to S3; recover on another machine with 'plurix restore'
  plurix cluster page-server --dir heap --restore 17
      Roll back to checkpoint 17, as listed by 'plurix cluster checkpoint list --dir heap'

Restarting with the same directory resumes the same heap. SIGINT or SIGTERM shuts down gracefully.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Data directory for the heap's write-ahead log and checkpoints.
    #[arg(long)]
    dir: PathBuf,
    /// Address to listen on: HOST:PORT or unix:PATH. May be repeated [default: 127.0.0.1:7700, or
    /// this machine's address in --peers].
    #[arg(long, value_name = "ADDR")]
    listen: Vec<Address>,
    /// Addresses of all page servers, including this one. Each holds a replica of the heap, and a
    /// minority may fail.
    #[arg(long, value_name = "ADDR,ADDR,...", group = "cluster")]
    peers: Option<Address>,
    /// Advertised address of this page server, if it differs from --listen (NAT, port forwarding).
    /// With --peers, it must be one of them.
    #[arg(long = "address", value_name = "ADDR", requires = "cluster")]
    advertised: Option<Address>,
    /// Store only shards of team checkpoints: hold no replica of the heap, and do not vote. The
    /// directory may be that of a former page server of the same cluster.
    #[arg(
        long, group = "cluster", requires_all = ["join", "listen"],
        conflicts_with_all = ["force_new_cluster", "backup_to", "address", "restore"]
    )]
    store_only: bool,
    /// Addresses of the voting page servers, for --store-only.
    #[arg(long, value_name = "ADDR,ADDR,...", requires = "store_only")]
    join: Option<Address>,
    /// Run standalone after all other page servers are permanently lost. Acknowledged commits that
    /// only they stored are lost. They must never be restarted with their old data.
    #[arg(long, conflicts_with = "peers")]
    force_new_cluster: bool,
    /// Do not sync --dir, which no page server will open after a power failure.
    #[arg(long, hide = true)]
    temporary: bool,
    #[command(flatten)]
    restore: RestoreArgs,
    /// On exit, write a timeline of events to this file: .html, .svg, or .json for ui.perfetto.dev.
    #[arg(long, value_name = "FILE")]
    timeline: Option<TimelineFile>,
    /// Print the ready message as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    metrics: MetricsOptions,
    #[command(flatten)]
    supervised: SupervisorArgs,
    #[command(flatten)]
    backup: BackupArgs,
    #[command(flatten)]
    settings: ServerSettings,
}

/// Runs a voting or a store-only page server until it is stopped.
pub(crate) fn run(options: &Options, matches: &ArgMatches) -> anyhow::Result<Exit> {
    // Shut down gracefully when the supervisor exits, so that the write-ahead log is marked clean.
    // An unclean log forces a rollback if the machine loses power before the next start.
    let supervised = &options.supervised;
    supervised.exit_with_supervisor(signals::SHUT_DOWN)?;
    directory_lease::renew_inherited()?;
    let config = server_options(options, matches)?;
    let join = if options.store_only {
        options.join.as_ref()
    } else {
        None
    };
    if join.is_none() {
        (options.settings).check_servers(config.servers.len(), "--peers")?;
    }
    let timeline = options.timeline.as_ref();
    let reporter = supervised.reporter(Lane::Member(MemberId::Server(0)), timeline)?;
    let served = match join {
        Some(join) => serve_shards(&config, join, &reporter, options),
        None => serve(config, &reporter, options),
    };
    served.and(reporter.finish()).map(|()| Exit::Done)
}

/// Returns the validated configuration of the page server.
fn server_options(options: &Options, matches: &ArgMatches) -> anyhow::Result<ServerOptions> {
    let placeholder = Address::Unix(PathBuf::new());
    let mut config = ServerOptions::new(&options.dir, placeholder);
    let peers = options.peers.clone();
    config.servers = peers.map_or_else(Vec::new, Address::into_vec);
    config.listen = if !options.listen.is_empty() {
        options.listen.clone()
    } else if config.servers.is_empty() {
        vec!["127.0.0.1:7700".parse()?]
    } else {
        vec![PageServer::own_address(&config.servers).map_err(with_option_hint)?]
    };
    config.restore = options.restore.point;
    config.is_temporary = options.temporary;
    config.force_standalone = options.force_new_cluster;
    config.address.clone_from(&options.advertised);
    options.settings.resolve(&mut config, matches)?;
    Ok(config)
}

/// Makes a signal stop the server whose handle is stored in the result. Call this early,
/// because PID 1 of a container ignores signals that have no handler.
fn stop_on_signal(options: &Options) -> anyhow::Result<Arc<Mutex<Option<Arc<StopHandle>>>>> {
    let stop = Arc::new(Mutex::new(None::<Arc<StopHandle>>));
    let signal_stop = Arc::clone(&stop);
    let on_stop = move || match &*lock(&signal_stop) {
        _ if IS_BACKING_UP.load(Ordering::Acquire) => {
            output::eprint_line(format_args!("error: {}", Failure::BackupUnconfirmed));
            exit(1)
        }
        Some(stop) => stop.stop(),
        // Exiting immediately is safe: the server is still reading its data and has written
        // nothing.
        None => exit(0),
    };
    options.supervised.on_stop(on_stop)?;
    Ok(stop)
}

/// Runs a store-only page server for the cluster of the page servers `join`.
fn serve_shards(
    config: &ServerOptions,
    join: &Address,
    reporter: &Reporter,
    options: &Options,
) -> anyhow::Result<()> {
    let stop = stop_on_signal(options)?;
    let mut server = StoreServer::open(config, join)?;
    *lock(&stop) = Some(server.stop_handle());
    let event_reporter = reporter.clone();
    server.on_event(move |event| event_reporter.server_event(&event));
    let cluster = server.cluster().to_string();
    let address = server.address().to_string();
    reporter.ready(&Ready::Store { cluster, address }, options.json);
    Ok(server.run()?)
}

/// Loads the heap, reports that the page server is ready, and runs it until it is stopped.
fn serve(config: ServerOptions, reporter: &Reporter, options: &Options) -> anyhow::Result<()> {
    let stop = stop_on_signal(options)?;
    let monitor = Arc::new(OnceLock::new());
    let backup_status = SharedBackupStatus::default();
    let metrics = (options.metrics).serve(Arc::clone(&monitor), Arc::clone(&backup_status))?;

    // Once the server starts to write, a signal must wait for its stop handle instead of exiting.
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
    report_repairs(reporter, &server);
    run_with_backups(server, options, reporter, backup_status)
}

/// Runs `server` until it is stopped. With `--backup-to`, also uploads its checkpoints, and finally
/// the one that it takes while stopping.
fn run_with_backups(
    mut server: PageServer,
    options: &Options,
    reporter: &Reporter,
    backup_status: SharedBackupStatus,
) -> anyhow::Result<()> {
    let (sender, result) = channel();
    let agent = (options.backup).start(&server, &options.dir, reporter, backup_status)?;
    let agent = Arc::new(Mutex::new(agent));
    // Runs once: while the server is stopping if it may need other shard stores, or afterwards.
    let finish_backup = move |checkpointed: Result<(), ServerError>| {
        // Hold the lock, so that a second call returns only when the result is available.
        let mut agent = lock(&agent);
        if let Some(agent) = agent.take() {
            IS_BACKING_UP.store(true, Ordering::Release);
            // Upload the latest checkpoint even if it is not the final one.
            let uploaded = agent.finish().map_err(anyhow::Error::from);
            let _ = sender.send(uploaded.and_then(|()| Ok(checkpointed?)));
            IS_BACKING_UP.store(false, Ordering::Release);
        }
    };
    if options.backup.backup_to.is_some() {
        server.on_final_backup(finish_backup.clone());
    }
    let ran = server.run();
    finish_backup(Ok(()));
    ran?;
    let backed_up = result.try_recv().unwrap_or(Ok(()));
    backed_up.context("the page server stopped cleanly, but its final backup failed")
}

/// Warns about the damaged data that `server` has replaced or skipped while it started.
fn report_repairs(reporter: &Reporter, server: &PageServer) {
    if let Some(damage) = &server.startup_info().repaired {
        reporter.warning(format_args!(
            "the local heap was damaged and has been replaced by a snapshot from another \
             page server; no data was lost: {damage}"
        ));
    }
    for skipped in &server.startup_info().skipped_checkpoints {
        reporter.warning(format_args!(
            "{skipped}; recovered from the previous version and the log, no data was lost"
        ));
    }
}

/// Reports that the server is waiting for its peers, unless the returned guard is dropped within
/// [`PEER_WAIT_NOTICE_DELAY`].
fn report_if_waiting(servers: &[Address], reporter: &Reporter) -> anyhow::Result<Sender<()>> {
    let (guard, guard_dropped) = channel();
    if !servers.is_empty() {
        let reporter = reporter.clone();
        let servers = Address::Any(servers.to_vec());
        let wait = move || {
            if guard_dropped.recv_timeout(PEER_WAIT_NOTICE_DELAY) == Err(RecvTimeoutError::Timeout)
            {
                let text = format_args!("waiting for a quorum of the page servers {servers}");
                reporter.notice(text);
            }
        };
        spawn("plurix-waiting", wait).context("cannot start a thread")?;
    }
    Ok(guard)
}

/// Adds the relevant command-line options to a configuration error.
fn with_option_hint(error: ServerError) -> anyhow::Error {
    match error {
        ServerError::OwnAddressUnknown => UsageError(format!("--peers: {error}")).into(),
        ServerError::ReplicatedHeap => anyhow::anyhow!(
            "{error}; pass --peers to rejoin the cluster, or --force-new-cluster to start a new one"
        ),
        error => error.into(),
    }
}

/// Reports the replay of the write-ahead log as a timeline span that ends now. The span's length is
/// exact, but the replay really ended earlier, before the sockets were opened.
fn report_replay(reporter: &Reporter, server: &PageServer) {
    let started = server.startup_info();
    let end = Timestamp::now();
    let begin = end.before(started.replay_time);
    let records = json!({"records": started.replayed_records});
    reporter.report(MemberEvent::Begin(begin, Operation::Replay, records));
    reporter.report(MemberEvent::End(end, Operation::Replay, json!({})));
}
