//! Tests of submitted jobs: restart limits and failure causes, reporting of waits, reclamation of
//! memory, and clients that follow a job across a leader change.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::common::cgroup::Cgroup;
use crate::common::job::program;
use crate::common::signals::children;
use crate::common::{
    Member, Scratch, TestPath, after_shell_setup, assert_contains, assert_fails, concurrently,
    items, join, json, json_of, output, plurix, proc_status, status_json, stderr_text, text,
    wait_for, wait_until,
};
use crate::replication::Servers;

fn submit(address: &str, arguments: &str) -> u64 {
    let number = text(&format!("cluster submit --join {address} {arguments}"));
    number.trim().parse().unwrap()
}

fn job(address: &str, number: u64) -> Value {
    let jobs = json(&format!("cluster jobs --join {address} --json"));
    let mut jobs = items(&jobs);
    jobs.find(|job| job["number"] == number).unwrap().clone()
}

/// Returns the output of a job after waiting for its end.
fn logs(address: &str, number: u64) -> String {
    text(&format!("cluster logs {number} --follow --join {address}"))
}

fn wait_for_progress(address: &str, number: u64) {
    let phases = || job(address, number)["checkpoints"].as_u64().unwrap();
    let before = phases();
    wait_until("progress", || phases() > before + 1);
}

fn wait_for_checkpoint(address: &str) {
    wait_until("a checkpoint", || {
        status_json(address)["shards"]["min_copies"] == 1
    });
}

fn wait_for_reason(address: &str, number: u64, part: &str) {
    let reason = || job(address, number)["waiting_for"].to_string();
    wait_until(part, || reason().contains(part));
}

/// Starts `plurix cluster logs --follow`, with its standard output and error redirected to files in
/// `dir`.
fn follow(dir: &TestPath, address: &str, number: u64) -> (Member, [TestPath; 2]) {
    let files = ["out", "err"].map(|name| dir.join(name));
    let [out, err] = &files;
    let setup = format!("exec >{out} 2>{err}");
    let line = format!("cluster logs {number} --follow --join {address}");
    (Member::spawn(after_shell_setup(&setup, &line)), files)
}

/// Checks the output of the job `count`: no line is missing or repeated.
#[track_caller]
fn assert_counted(printed: &str) {
    let numbers = printed.strip_suffix("end\n").unwrap().lines();
    for (line, number) in numbers.zip(0..) {
        assert_eq!(line.parse(), Ok(number), "{printed}");
    }
}

/// Submits the job `count`, which runs until the file `stop` exists.
fn submit_count(address: &str, options: &str, stop: &TestPath) -> u64 {
    let job = format!("--checkpoint-interval 20ms {} count {stop}", program());
    submit(address, &format!("{options} {job}"))
}

#[test]
fn worker_startup_failure_fails_job_with_cause() {
    let program = program();
    // The `ulimit -v` below lets the station map the 16 GiB heap once. A worker needs three more
    // mappings of it, so the worker fails to start.
    let line = format!("run --stations 1 --server-option heap-bytes=16GiB {program} fill 4 x");
    let run = after_shell_setup("ulimit -v 20000000", &line).output();
    let run = run.unwrap();
    assert_eq!(run.status.code(), Some(1));
    assert_contains(&stderr_text(&run), "ulimit -v");
}

#[test]
fn job_reports_waiting_for_station() {
    let dir = Scratch::new();
    let (_server, address) = Member::server(&dir.join("heap"), "");
    let stop = dir.join("stop");
    let first = submit_count(&address, "", &stop);
    let (follower, [out, err]) = follow(&dir, &address, first);
    assert!(text(&format!("cluster jobs --join {address}")).contains("waiting for a station"));
    wait_until("a report", || {
        fs::read_to_string(&err).is_ok_and(|text| text.contains("waiting for a station"))
    });
    let _station = Member::station(&address);
    wait_for_progress(&address, first);
    fs::write(stop, "").unwrap();
    assert_eq!(follower.wait().0, Some(0));
    assert_counted(&fs::read_to_string(out).unwrap());
}

#[test]
fn stopped_worker_is_replaced_and_failed_station_taken_over() {
    let dir = Scratch::new();
    let (_server, address) = Member::server(&dir.join("heap"), "");
    let (survivor, victim) = (Member::station(&address), Member::station(&address));
    let stop = dir.join("stop");
    let number = submit_count(&address, "--workers 3", &stop);
    wait_for_progress(&address, number);
    let workers = || [children(survivor.pid()), children(victim.pid())].concat();
    let stopped = workers()[0];
    kill_process(stopped, Signal::STOP).unwrap();
    wait_until("the worker's end", || !workers().contains(&stopped));
    wait_for_progress(&address, number);
    drop(victim);
    wait_until("the takeover", || children(survivor.pid()).len() == 3);
    fs::write(stop, "").unwrap();
    assert_counted(&logs(&address, number));
}

#[test]
fn job_survives_the_loss_of_all_stations() {
    concurrently(["update", "invalidate"], |coherence| {
        let (_server, address) = Member::temporary_server(&format!("--coherence {coherence}"));
        let start = || [Member::station(&address), Member::station(&address)];
        let (stations, dir) = (start(), Scratch::new());
        let stop = dir.join("stop");
        let number = submit_count(&address, "--workers 2", &stop);
        wait_for_checkpoint(&address);
        drop(stations);
        let _stations = start();
        fs::write(stop, "").unwrap();
        assert_counted(&logs(&address, number));
    });
}

#[test]
#[ignore = "slow"]
fn slow_job_without_its_shards_waits_until_they_return_or_it_is_cancelled() {
    let program = program();
    concurrently([true, false], |shards_return| {
        let dir = Scratch::new();
        let [heap, stop, away] = ["heap", "stop", "away"].map(|name| dir.join(name));
        let start = || Member::server(&heap, "--failure-timeout 1s");
        let (server, address) = start();
        let station = Member::station(&address);
        let number = submit_count(&address, "--workers 2", &stop);
        wait_for_checkpoint(&address);
        station.stop_with(Signal::TERM);
        server.terminate();
        fs::rename(heap.join("shards"), &away).unwrap();
        let (server, _) = start();
        let _station = Member::station(&address);
        wait_for_reason(&address, number, "start the missing page servers");
        wait_for_reason(&address, number, &format!("plurix cluster cancel {number}"));
        if shards_return {
            server.stop_with(Signal::KILL);
            fs::rename(&away, heap.join("shards")).unwrap();
            let _server = start();
            fs::write(&stop, "").unwrap();
            assert_counted(&logs(&address, number));
        } else {
            text(&format!("cluster cancel {number} --join {address}"));
            let next = submit(&address, &format!("{program} fill 4 next"));
            assert_eq!(logs(&address, next), "filled\nnext\n");
        }
    });
}

#[test]
#[ignore = "slow"]
fn slow_clients_continue_when_the_leader_fails() {
    let program = program();
    let dir = Scratch::new();
    let mut servers = Servers::start(&dir, "");
    let address = servers.addresses();
    let _station = Member::station(&address);
    let stop = dir.join("stop");
    let number = submit_count(&address, "", &stop);
    let (follower, [out, err]) = follow(&dir, &address, number);
    let mut top = Member::start(&format!("cluster top {address} --json --interval 250ms"));
    top.next_json();
    for signal in [Signal::KILL, Signal::STOP, Signal::TERM] {
        let length = || fs::metadata(&out).map_or(0, |file| file.len());
        let before = length();
        wait_until("more output", || length() > before);
        let leader = servers.leader();
        servers.members[leader].as_ref().unwrap().signal(signal);
        // This job is submitted during the election.
        let other = submit(&address, &format!("{program} fill 4 other"));
        assert_eq!(logs(&address, other), "filled\nother\n");
        servers.members[leader] = None;
        servers.launch(leader);
        servers.wait_for_catch_up();
    }
    fs::write(stop, "").unwrap();
    assert_eq!(follower.wait().0, Some(0), "{:?}", fs::read_to_string(err));
    assert_counted(&fs::read_to_string(out).unwrap());
    assert!(!top.has_exited());
}

#[test]
fn only_the_programs_output_is_printed_unless_verbose() {
    let program = program();
    for (option, has_summary) in [("", false), ("--verbose", true)] {
        let line = format!("run --stations 1 {option} {program} fill 4 --json");
        let run = output(&line);
        let errors = stderr_text(&run);
        assert_eq!(run.stdout, b"filled\n--json\n", "{errors}");
        assert_eq!(!errors.is_empty(), has_summary, "{errors}");
    }
}

#[test]
fn crashed_job_is_not_reported_as_verified() {
    let program = program();
    let run = output(&format!("run --verbose --stations 1 {program} crash"));
    assert_eq!(run.status.code(), Some(134));
    let errors = stderr_text(&run);
    assert!(!errors.contains("verified"), "{errors}");
    let summary = json("demo jacobi --side 20 --iterations 2 --no-verify --json");
    assert_eq!(summary.get("verified"), None);
}

#[test]
#[ignore = "slow"]
fn slow_any_directory_name_works_also_from_another_working_directory() {
    let program = program();
    let long = "x".repeat(95);
    for (name, servers) in [
        (&b"caf\xe9,./b:1 %2C"[..], 3),
        (b"\xff", 1),
        (long.as_bytes(), 1),
    ] {
        let dir = Scratch::new();
        let (heap, stop) = (Path::new(OsStr::from_bytes(name)), dir.join("stop"));
        let line = format!("run --page-servers {servers} --checkpoint-interval 20ms");
        let run = |cwd: &Path, heap: &Path, extra_args: &str| {
            let mut command = plurix(&format!("{line} {extra_args} --dir"));
            command.arg(heap).args([program, "count"]).arg(&stop);
            command.current_dir(cwd);
            command
        };
        let mut first = Member::spawn(run(&dir, heap, ""));
        assert_eq!(first.next_json(), 0);
        first.stop_with(Signal::INT);
        fs::write(&stop, "").unwrap();
        let (parent, inner) = (dir.parent().unwrap(), dir.file_name().unwrap());
        let summary = json_of(run(parent, &Path::new(inner).join(heap), "--json"));
        assert_counted(summary["facts"]["output"].as_str().unwrap());
    }
}

#[test]
fn socket_path_may_be_long_and_non_utf8() {
    let dir = Scratch::new();
    let name = OsStr::from_bytes(b"caf\xe9,x");
    let heap = dir.join("x".repeat(200)).join(name);
    fs::create_dir_all(&heap).unwrap();
    let socket = heap.join("socket");
    let mut server = plurix("page-server --dir");
    server.arg(heap.join("heap")).arg("--listen").arg(&socket);
    let _server = Member::spawn_ready(server);
    let mut checkpoint = plurix("cluster checkpoint now --json --join");
    checkpoint.arg(&socket);
    json_of(checkpoint);
    let mut list = plurix("cluster checkpoint list --json --dir");
    list.arg(heap.join("heap"));
    json_of(list);
}

#[test]
#[ignore = "slow"]
fn slow_run_over_memory_limit_stops_and_reports_limit() {
    let cgroup = Cgroup::create("oom", 200 << 20);
    let Some(cgroup) = plurix_skip::or_skip("cgroups", cgroup) else {
        return;
    };
    let enter = format!("echo $$ >{}/cgroup.procs", cgroup.0.display());
    let job = format!("run --stations 1 {} fill 400000 x", program());
    for line in ["jacobi --side 4000", &job] {
        let run = after_shell_setup(&enter, &format!("demo --quiet --timeout 120s {line}"));
        let run = { run }.output().unwrap();
        assert!(!run.status.success());
        assert_contains(&stderr_text(&run), "limit is 200 MiB");
    }
}

/// Resource usage of the cluster while no job is running, in bytes.
#[derive(Debug)]
struct ResourceUsage {
    heap: u64,
    server_memory: u64,
    station_memory: u64,
    disk: u64,
}

fn resident_bytes(process: &Member) -> u64 {
    proc_status(process.pid(), "RssAnon:").unwrap() << 10
}

fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| disk_bytes(&it.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// Runs batches of jobs in sequence that each fill `kib` KiB, and measures after each batch.
fn run_jobs<const N: usize>(batches: [u64; N], kib: u64, options: &str) -> [ResourceUsage; N] {
    let program = program();
    let heap = Scratch::heap();
    let (server, address) = Member::server(&heap, options);
    let station = Member::station(&address);
    let mut observer = join(&address);
    let mut last = 0;
    let usages = batches.map(|count| {
        for remaining in (0..count).rev() {
            last += 1;
            // Reusing a large region takes a second, so only the last jobs of a batch have one.
            let mib = if remaining < 8 { 512 } else { 16 };
            let job = format!("{program} fill {kib} {last} {mib}");
            let line = format!("--workers 1 --checkpoint-interval 1ms {job}");
            assert_eq!(submit(&address, &line), last);
            assert_eq!(logs(&address, last), format!("filled\n{last}\n"));
        }
        let allocated = wait_for("the collection of the last job", || {
            observer.latest().unwrap();
            Some(observer.usage().unwrap().allocated_bytes).filter(|bytes| *bytes < 512 << 20)
        });
        // The two newest checkpoints, and the log since the older one, are always retained.
        for _ in 0..3 {
            observer.transaction(|tx| tx.alloc(0_u64)).unwrap();
            text(&format!("cluster checkpoint now --join {address}"));
        }
        ResourceUsage {
            heap: allocated,
            server_memory: resident_bytes(&server),
            station_memory: resident_bytes(&station),
            disk: disk_bytes(&heap),
        }
    });
    let first = output(&format!("cluster logs 1 --join {address}"));
    if last > plurix_jobs::RETAINED_JOBS as u64 {
        assert_fails(&first, 1, &["expired"]);
    } else {
        assert_eq!(first.stdout, b"filled\n1\n");
    }
    observer.check_heap().unwrap();
    usages
}

#[test]
#[ignore = "slow"]
fn slow_more_jobs_run_in_sequence_than_fit_into_the_heap() {
    for coherence in ["update", "invalidate"] {
        // The heap's address space fits only three jobs, so running eight requires reclaiming it.
        let options = format!("--heap-bytes 2GiB --coherence {coherence}");
        run_jobs([8], 256, &options);
    }
}

#[test]
#[ignore = "slow; PLURIX_JOBS sets the number of jobs (default 2200)"]
fn jobs_run_in_constant_space() {
    let count: u64 = std::env::var("PLURIX_JOBS").map_or(2200, |count| count.parse().unwrap());
    let [before, after] = run_jobs([count / 2, count - count / 2], 1024, "");
    println!("after {} jobs: {before:?}", count / 2);
    println!("after {count} jobs: {after:?}");
    // The slack covers the last job's executable, retained records, and bounded caches.
    assert!(after.heap <= before.heap + (32 << 20));
    assert!(after.server_memory <= before.server_memory + (48 << 20));
    assert!(after.station_memory <= before.station_memory + (32 << 20));
    assert!(after.disk <= before.disk + (128 << 20));
}
