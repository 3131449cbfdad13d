//! A busy host is not a failed host: full CPUs and saturated links must not trigger recovery.

use std::io::{Write, copy, sink};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{available_parallelism, scope, sleep};
use std::time::{Duration, Instant};

use super::sshd::{Cluster, HOSTS};
use crate::common::network::Host;

const LINK_MEGABITS: u32 = 100;
/// Bulk TCP streams that each host sends to the next one, in addition to the job's own traffic.
const STREAMS_PER_HOST: usize = 4;
/// Part of the warning that a station logs whenever its team rolls back.
const ROLLBACK: &str = "re-forming the team";

/// Opens a socket in the network namespace of `host`.
fn on_host<T: Send>(host: &Host, open: impl FnOnce() -> T + Send) -> T {
    let enter_and_open = || {
        host.enter();
        open()
    };
    scope(|scope| scope.spawn(enter_and_open).join().unwrap())
}

/// Keeps twice as many threads busy as there are CPUs, and saturates every link in both directions.
/// Returns the megabits per second that the bulk streams achieved on an average link.
fn load(hosts: &[Host], duration: Duration) -> f64 {
    let is_done = AtomicBool::new(false);
    let is_running = || !is_done.load(Ordering::Relaxed);
    let bytes: u64 = scope(|scope| {
        let mut receivers = Vec::new();
        for stream in 0..hosts.len() * STREAMS_PER_HOST {
            let [from, to] = [stream, stream + 1].map(|number| &hosts[number % hosts.len()]);
            let listener = on_host(to, || TcpListener::bind((to.ip.as_str(), 0)).unwrap());
            let address = listener.local_addr().unwrap();
            let mut sender = on_host(from, || TcpStream::connect(address).unwrap());
            let (mut receiver, _) = listener.accept().unwrap();
            receivers.push(scope.spawn(move || copy(&mut receiver, &mut sink()).unwrap()));
            scope.spawn(move || while is_running() && sender.write_all(&[0; 1 << 16]).is_ok() {});
        }
        for _ in 0..2 * available_parallelism().unwrap().get() {
            scope.spawn(|| while is_running() {});
        }
        sleep(duration);
        is_done.store(true, Ordering::Relaxed);
        receivers.into_iter().map(|it| it.join().unwrap()).sum()
    });
    bytes as f64 * 8e-6 / duration.as_secs_f64() / hosts.len() as f64
}

/// `PLURIX_LOAD_SECONDS` sets the duration (default 600). Use `--nocapture` to see the figures.
#[test]
#[ignore = "takes 10 minutes"]
fn busy_hosts_are_not_declared_failed() {
    let seconds = std::env::var("PLURIX_LOAD_SECONDS").map_or(600, |it| it.parse().unwrap());
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let network = &cluster.network;
    let arguments = "--log warn,plurix::server=info jacobi --side 1000 --iterations 1000000";
    let mut run = cluster.run(network.switch(), arguments);
    run.wait_for_log("phases,");
    if (0..HOSTS).any(|host| network.limit_rate(host, LINK_MEGABITS).is_none()) {
        return;
    }
    let megabits = load(network.hosts(), Duration::from_secs(seconds));
    let log = run.log();
    let count = |text| log.matches(text).count();
    let detections = count(ROLLBACK) + count(" failed (");
    let elections = count("restarting as a follower");
    println!(
        "{detections} false detections and {elections} deposed leaders in {seconds} s; the \
         bulk streams took {megabits:.0} of {LINK_MEGABITS} Mbit/s"
    );
    assert_eq!(detections, 0, "{log}");
    // Positive control: crash a host to check that the job is still running, and that a real
    // failure produces the log messages counted above.
    network.crash(HOSTS - 1);
    let crashed = Instant::now();
    run.wait_for_log(ROLLBACK);
    println!("rollback {:.1?} after a real crash", crashed.elapsed());
    run.wait_for_log(" failed (");
}
