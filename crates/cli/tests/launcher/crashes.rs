//! One of four hosts crashes silently while `plurix run --hosts` is running.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use plurix::net::Credentials;
use plurix::{Options, Station};
use plurix_apps::team::Placement;
use serde_json::Value;

use super::sshd::{Cluster, HOSTS};
use super::{JACOBI, assert_clean, iterations_for, processes_using, start_long_job};
use crate::common::workload::parse_app;
use crate::common::{assert_contains, wait_until};

/// Time that the computation takes without a fault.
const WORK: Duration = Duration::from_secs(3);
/// The page server with the lowest address founds the cluster and leads it.
const LEADER: usize = 0;

#[derive(Debug, Clone, Copy)]
struct Scenario {
    launcher: usize,
    victim: usize,
    /// Time from the start of the command to the crash.
    delay: Duration,
}

/// Runs without a fault. Returns the summary.
fn undisturbed(iterations: u64) -> Option<Value> {
    let cluster = Cluster::start(None)?;
    let mut run = cluster.run(cluster.network.switch(), &format!("{JACOBI} {iterations}"));
    Some(run.summary())
}

/// Runs one scenario, checks the result and the surviving hosts, and prints the times.
fn run_scenario(scenario: Scenario, iterations: u64) -> Value {
    let cluster = Cluster::start(None).unwrap();
    let network = &cluster.network;
    let line = format!("--dir job {JACOBI} {iterations}");
    let is_done = AtomicBool::new(false);
    let started = Instant::now();
    let (summary, crashed, changes) = std::thread::scope(|scope| {
        let observer = scope.spawn(|| observe(&cluster, iterations, &is_done));
        let driver = scope.spawn(|| {
            let mut run = cluster.run(network.host(scenario.launcher), &line);
            sleep(scenario.delay);
            let crashed = Instant::now();
            network.crash(scenario.victim);
            if scenario.victim == scenario.launcher && run.wait() != Some(0) {
                run = cluster.run(network.switch(), &line);
            }
            (run.summary(), crashed)
        });
        let result = driver.join();
        is_done.store(true, Ordering::Relaxed);
        let (summary, crashed) = result.unwrap_or_else(|_| panic!("{scenario:?} failed"));
        (summary, crashed, observer.join().unwrap())
    });
    for survivor in (0..HOSTS).filter(|it| *it != scenario.victim) {
        assert_clean(&cluster.tmp(survivor));
    }
    // Take the longest gap between progress reports after the crash as the recovery time. The first
    // gap may be too short, because reports that were in flight can still arrive.
    let gaps = changes.windows(2).filter(|pair| pair[1] > crashed);
    let resumed = gaps.max_by_key(|pair| pair[1] - pair[0]);
    let resumed = resumed.filter(|_| changes[0] < crashed);
    let show = |time: Option<Duration>| time.map_or("-".to_owned(), |it| format!("{it:.2?}"));
    println!(
        "{scenario:?}: first phase after {}, progress resumed {} after the crash",
        show(changes.first().map(|at| *at - started)),
        show(resumed.map(|pair| pair[1] - crashed)),
    );
    summary
}

/// Joins the job's cluster from the bridge's network namespace, and returns the times at which the
/// job's phase count changed. Teams publish that count every 100 ms.
fn observe(cluster: &Cluster, iterations: u64, is_done: &AtomicBool) -> Vec<Instant> {
    cluster.network.switch().enter();
    let line = format!("jacobi --iterations {iterations}");
    let mut app = parse_app(&line, Placement::new(HOSTS as u32));
    let (mut changes, mut done, mut station) = (Vec::new(), 0, None);
    while !is_done.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(20));
        station = station.or_else(|| join(cluster));
        let Some(joined) = &mut station else {
            continue;
        };
        if joined.latest().is_err() {
            station = None;
        } else if let Ok(progress) = app.progress(joined)
            && std::mem::replace(&mut done, progress.done) != progress.done
        {
            changes.push(Instant::now());
        }
    }
    changes
}

/// Joins with the address and the keys of any running station.
fn join(cluster: &Cluster) -> Option<Station> {
    let mut processes = (0..HOSTS).flat_map(|number| processes_using(&cluster.tmp(number)));
    processes.find_map(|(_, line)| {
        let address = line.iter().find_map(|it| it.strip_prefix("--join="))?;
        let keys = line.iter().skip_while(|it| *it != "--keys").nth(1)?;
        let mut options = Options::default();
        options.credentials = Credentials::from_dir(Path::new(keys)).ok()?;
        (options.observer, options.join_timeout) = (true, Duration::ZERO);
        options.connect_timeout = Duration::from_secs(2);
        Station::join(&address.parse().ok()?, options).ok()
    })
}

#[test]
#[ignore = "slow"]
fn slow_a_run_is_repeated_after_its_launcher_has_crashed_during_start_up() {
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let (network, line) = (&cluster.network, format!("--dir job {JACOBI} 10"));
    let _first = cluster.run(network.host(LEADER), &line);
    let entries = || std::fs::read_dir(network.dir().join("job")).map_or(0, Iterator::count);
    wait_until("the agents' leases", || entries() >= HOSTS);
    network.crash(LEADER);
    cluster.run(network.switch(), &line).summary();
}

#[test]
#[ignore = "slow"]
fn slow_a_job_survives_the_host_of_its_leader_and_launcher() {
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let network = &cluster.network;
    let (_first, line) = start_long_job(|line| cluster.run(network.host(LEADER), line));
    network.crash(LEADER);
    let mut second = cluster.run(network.switch(), &line);
    second.summary();
    assert_contains(&second.log(), "attaching");
    (1..HOSTS).for_each(|survivor| assert_clean(&cluster.tmp(survivor)));
}

/// `PLURIX_CRASH_RUNS` sets the number of runs (default 100), and `PLURIX_CRASH_SEED` the seed of
/// the first one. Use `--nocapture` to see the times.
#[test]
#[ignore = "takes about 15 minutes"]
fn a_job_survives_any_host_at_any_moment() {
    let variable = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let runs: u64 = variable("PLURIX_CRASH_RUNS", 100);
    let first = variable("PLURIX_CRASH_SEED", 0);
    let Some(sample) = undisturbed(200) else {
        return;
    };
    // Calibrate again with a longer run, because the team's start-up time distorts the first one.
    let sample = undisturbed(iterations_for(WORK, &sample)).unwrap();
    let iterations = iterations_for(WORK, &sample);
    let expected = undisturbed(iterations).unwrap();
    let duration = Duration::from_secs_f64(expected["wall_s"].as_f64().unwrap());
    for seed in first..first + runs {
        // Any 16 consecutive seeds cover all pairs of victim and launcher. Multiples of the golden
        // ratio spread the moments evenly over the whole run, start-up included.
        let fraction = (seed as f64 * 0.618_033_988_749_895).fract();
        let scenario = Scenario {
            victim: seed as usize % HOSTS,
            launcher: seed as usize / HOSTS % HOSTS,
            delay: duration.mul_f64(fraction),
        };
        print!("seed {seed}, ");
        let summary = run_scenario(scenario, iterations);
        assert_eq!(summary["facts"]["checksum"], expected["facts"]["checksum"]);
    }
}
