//! The cost of a checkpoint does not grow with the age of its job.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use rustix::process::Pid;

use super::{RESTORED, Run, Sandbox};
use crate::common::{all_processes, proc_file, wait_until};

const CHECKPOINTS: u64 = 10_000;
const RESTORES: usize = 300;
/// The permitted growth from the second tenth of the checkpoints to the last.
const GROWTH_MAX: f64 = 1.2;
/// Maximum time without a new checkpoint.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two samples of the memory. Rare samples would find a brief peak only by chance, and
/// thus often in just one of the two tenths.
const SAMPLE_PERIOD: Duration = Duration::from_millis(10);

/// What Plurix uses during a series of checkpoints.
#[derive(Debug)]
struct Cost {
    /// The memory of each process at the time of the greatest total.
    memory_kib: Vec<f64>,
    disk_bytes: f64,
    cpu_ns_per_checkpoint: f64,
}

/// Returns the processes that run the sandbox's copy of Plurix.
fn own_processes(run: &Run<'_>) -> Vec<Pid> {
    let is_own = |pid: &Pid| {
        let executable = fs::read_link(format!("/proc/{}/exe", pid.as_raw_nonzero()));
        executable.is_ok_and(|it| it == *run.sandbox.0.join("plurix"))
    };
    // The test's own queries are not part of the job.
    let is_job = |pid: &Pid| !proc_file(*pid, "cmdline").contains("cluster");
    all_processes().filter(is_own).filter(is_job).collect()
}

fn cpu_ns(pid: Pid) -> f64 {
    // The user time and the system time, in ticks of 10 ms, follow 11 other fields after the name.
    let stat = proc_file(pid, "stat");
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    let ticks = fields.split(' ').skip(11).take(2);
    ticks.map(|it| it.parse::<f64>().unwrap() * 1e7).sum()
}

fn anonymous_kib(pid: Pid) -> f64 {
    let status = proc_file(pid, "status");
    let (_, rest) = status.split_once("RssAnon:").unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

fn sum(values: &[f64]) -> f64 {
    values.iter().sum()
}

fn disk_bytes(path: &std::path::Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| disk_bytes(&it.path())).sum(),
        Err(_) => path.metadata().map_or(0, |it| it.len()),
    }
}

/// Calls `sample` every second until the job has `count` checkpoints, and returns their number.
fn run_until(run: &mut Run<'_>, count: u64, mut sample: impl FnMut(&Run<'_>)) -> u64 {
    let mut latest = (0, Instant::now());
    loop {
        sample(run);
        std::thread::sleep(Duration::from_secs(1));
        assert!(!run.has_exited(), "{}", run.log());
        let reached = run.checkpoints();
        if reached >= count {
            return reached;
        }
        if reached > latest.0 {
            latest = (reached, Instant::now());
        }
        assert!(latest.1.elapsed() < STALL_TIMEOUT, "{}", run.log());
    }
}

/// Samples the memory of each of `processes` until `is_done`, and returns the greatest sample.
fn peak_memory_kib(processes: &[Pid], is_done: &AtomicBool) -> Vec<f64> {
    let mut peak = Vec::new();
    while !is_done.load(Relaxed) {
        let sample = Vec::from_iter(processes.iter().copied().map(anonymous_kib));
        if sum(&sample) > sum(&peak) {
            peak = sample;
        }
        std::thread::sleep(SAMPLE_PERIOD);
    }
    peak
}

/// Measures the tenth of the checkpoints that ends with number `end`.
fn measure_tenth(run: &mut Run<'_>, end: u64) -> Cost {
    let first = run_until(run, end - CHECKPOINTS / 10, |_| {});
    let processes = own_processes(run);
    let total_cpu_ns = || processes.iter().copied().map(cpu_ns).sum::<f64>();
    let cpu_before = total_cpu_ns();
    let mut disk_bytes_max = 0;
    let is_done = AtomicBool::new(false);
    let (last, memory_kib) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| peak_memory_kib(&processes, &is_done));
        // The sampler must also end if the job has failed.
        let last = catch_unwind(AssertUnwindSafe(|| {
            run_until(run, end.max(first + CHECKPOINTS / 20), |run| {
                disk_bytes_max = disk_bytes_max.max(disk_bytes(&run.sandbox.0.join("heap")));
            })
        }));
        is_done.store(true, Relaxed);
        (last.unwrap(), sampler.join().unwrap())
    });
    Cost {
        memory_kib,
        disk_bytes: disk_bytes_max as f64,
        cpu_ns_per_checkpoint: (total_cpu_ns() - cpu_before) / (last - first) as f64,
    }
}

#[test]
#[ignore = "takes ten minutes"]
fn soak_cost_of_a_checkpoint_stays_constant() {
    let sandbox = Sandbox::with_program("soak.c", "");
    let mut run =
        sandbox.start("exec $PLURIX run --dir ../heap --checkpoint-interval 10ms ../soak");
    let early = measure_tenth(&mut run, CHECKPOINTS / 5);

    // All restores come early, so that the last companion grows old too.
    fs::write(sandbox.0.join("started"), "").unwrap();
    for count in 1..=RESTORES {
        wait_until("the program", || run.kill_program());
        wait_until("a restore", || run.log().matches(RESTORED).count() >= count);
        run.wait_for_checkpoint();
    }
    let late = measure_tenth(&mut run, CHECKPOINTS);

    sandbox.release(1);
    run.finish().assert_prints("intact\n");
    println!("second tenth: {early:?}\nlast tenth: {late:?}");
    let growth = [
        sum(&late.memory_kib) / sum(&early.memory_kib),
        late.disk_bytes / early.disk_bytes,
        late.cpu_ns_per_checkpoint / early.cpu_ns_per_checkpoint,
    ];
    assert!(growth.iter().all(|it| *it <= GROWTH_MAX), "{growth:?}");
}
