//! Programs whose threads run on several stations.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::CpuSet;

use super::{HOSTS, Outcome, RESTORED, RUN, Run, Sandbox};
use crate::common::cgroup::Cgroup;
use crate::common::{
    all_processes, assert_contains, concurrently, proc_file, proc_status, wait_for,
};
use crate::launcher::sshd::Cluster;

/// Most programs here communicate so much that their threads would soon return to one station.
const ON: &str = "--always-distribute --stations";
const STENCIL: &str = "-fopenmp -cpp -DSTEPS=200";

/// Returns whether `pid` is a shadow process in which at least two threads have been started.
fn runs_threads(pid: Pid) -> bool {
    proc_file(pid, "comm").trim() == "plurix-threads" && proc_status(pid, "Threads:") > Some(2)
}

fn context_switches(pid: Pid) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()));
    let count = |task: fs::DirEntry| {
        let tid = Pid::from_raw(task.file_name().to_str()?.parse().ok()?)?;
        proc_status(tid, "voluntary_ctxt_switches:")
    };
    tasks.map_or(0, |tasks| tasks.flatten().filter_map(count).sum())
}

impl Run<'_> {
    /// After the first checkpoint, makes a host that runs threads vanish: the one that has the
    /// process itself if `is_home` is set, and otherwise another one.
    fn crash_host_with_threads(&mut self, cluster: &Cluster, is_home: bool) {
        self.wait_for_remote_checkpoint(cluster);
        let victim = wait_for("threads on the host", || {
            assert!(!self.has_exited(), "{}", self.log());
            let program = self.program()?;
            cluster.network.hosts().iter().position(|host| {
                let processes = host.processes();
                processes.contains(&program) == is_home && processes.into_iter().any(runs_threads)
            })
        });
        cluster.network.crash(victim);
    }

    /// Kills the shadow process of one of two stations, and waits for the end of the program.
    fn kill_shadow_and_finish(mut self, victim: usize) -> Outcome {
        kill_process(self.shadows(2)[victim], Signal::KILL).unwrap();
        self.wait_for_log(RESTORED);
        self.sandbox.release(2);
        self.finish()
    }

    /// Waits until `count` stations of a local job run threads, and returns their shadow processes.
    fn shadows(&mut self, count: usize) -> Vec<Pid> {
        let plurix = self.sandbox.0.join("plurix");
        let is_own = |pid: &Pid| {
            let worker = proc_status(*pid, "PPid:").unwrap_or(0);
            fs::read_link(format!("/proc/{worker}/exe")).is_ok_and(|it| it == *plurix)
        };
        let mut before = u64::MAX;
        wait_for("threads on every station", || {
            assert!(!self.has_exited(), "{}", self.log());
            let own = all_processes().filter(is_own);
            let shadows = Vec::from_iter(own.filter(|it| runs_threads(*it)));
            // The shadows also exist while the threads are gathered, but are idle then.
            let switches = shadows.iter().map(|it| context_switches(*it)).sum();
            let is_active = std::mem::replace(&mut before, switches) < switches;
            (shadows.len() == count && is_active).then_some(shadows)
        })
    }
}

#[test]
#[ignore = "slow"]
fn slow_threads_roll_back_when_one_station_loses_its_memory() {
    let cases = [
        ("openmp.c", "-fopenmp", 0),
        ("pipeline.cc", "-fopenmp", 1),
        ("process.c", "-DSHARING=MAP_PRIVATE -static", 1),
    ];
    concurrently(cases, |(source, flags, victim)| {
        let Some(sandbox) = Sandbox::with_any_program(source, flags) else {
            return;
        };
        let program = format!("../{}", source.split('.').next().unwrap());
        let mut run = sandbox.start(&format!("OMP_NUM_THREADS=4 exec {RUN} {ON} 2 {program}"));
        run.advance();
        let outcome = run.kill_shadow_and_finish(victim);
        let native = sandbox.native(&format!("OMP_NUM_THREADS=4 {program}"));
        outcome.assert_equals(&native);
    });
}

#[test]
#[ignore = "slow"]
fn slow_threads_survive_kills_of_any_station_at_arbitrary_moments() {
    let cases = [("openmp.c", "-fopenmp"), ("stencil.f90", STENCIL)];
    concurrently(cases, |(source, flags)| {
        let Some(sandbox) = Sandbox::with_any_program(source, flags) else {
            return;
        };
        let program = format!("../{}", source.split('.').next().unwrap());
        let kill = |it| format!(" --kill {}@{}ms", it % 4 + 1, it * 570);
        let kills = String::from_iter((1..=4).map(kill));
        let prefix = "ulimit -s unlimited; OMP_NUM_THREADS=8";
        let script = format!("{prefix} STEPS_DELAY=5000 {RUN} {ON} 4 {kills} {program}");
        let outcome = sandbox.run_freely(&script);
        outcome.assert_equals(&sandbox.native(&format!("{prefix} {program}")));
    });
}

#[test]
#[ignore = "slow"]
fn slow_threads_survive_the_silent_loss_of_a_host() {
    let static_stencil = format!("{STENCIL} -fno-automatic -w");
    // Each case has the number of stations, and whether the host of the process itself is lost.
    for (source, flags, stations, loses_home) in [
        ("openmp.c", "-fopenmp", 4, true),
        ("pipeline.cc", "-fopenmp", 2, false),
        ("stencil.f90", &static_stencil, 4, false),
    ] {
        let (Some(sandbox), Some(cluster)) = (
            Sandbox::with_any_program(source, flags),
            Cluster::start(None),
        ) else {
            return;
        };
        let program = format!("../{}", source.split('.').next().unwrap());
        let threads = 2 * stations;
        let line = format!("{ON} {stations} {program}");
        let mut command = sandbox.command_on(&cluster, "node0,node1,node2,node3", &line);
        command.env("OMP_NUM_THREADS", threads.to_string());
        let mut run = sandbox.spawn(command);
        run.crash_host_with_threads(&cluster, loses_home);
        (1..=2).for_each(|point| sandbox.release(point));
        let outcome = run.finish();
        outcome.assert_equals(&sandbox.native(&format!("OMP_NUM_THREADS={threads} {program}")));
        assert_contains(&outcome.log, RESTORED);
    }
}

#[test]
#[ignore = "slow"]
fn slow_readme_example_prints_its_native_result_although_a_host_crashes() {
    let source = "../../../../../examples/openmp/nbody.c";
    for options in [ON, "--stations"] {
        let sandbox = Sandbox::with_program(source, "-fopenmp");
        let Some(cluster) = Cluster::start(None) else {
            return;
        };
        let line = format!("{options} 3 ../nbody 2048 600");
        let mut command = sandbox.command_on(&cluster, HOSTS, &line);
        command.env("OMP_NUM_THREADS", "6");
        let mut run = sandbox.spawn(command);
        if options == ON {
            run.crash_host_with_threads(&cluster, false);
        } else {
            // With default settings, only the program's own host is certain to run threads.
            run.wait_for_remote_checkpoint(&cluster);
            run.crash_host(&cluster);
        }
        let outcome = run.finish();
        outcome.assert_equals(&sandbox.native("../nbody 2048 600"));
        assert_contains(&outcome.log, RESTORED);
    }
}

#[test]
#[ignore = "slow"]
fn slow_atomics_have_no_forbidden_outcomes() {
    let sandbox = Sandbox::with_program("litmus.c", "");
    let native = sandbox.native("../litmus");
    assert_eq!(native.text().matches(": 0 forbidden").count(), 6);
    for options in [
        "2",
        "4",
        "2 --invalidation delayed",
        "2 --invalidation immediate",
    ] {
        let outcome = sandbox.native(&format!("$PLURIX demo run {ON} {options} ../litmus"));
        outcome.assert_equals(&native);
        outcome.assert_logs("one station", false);
    }
}

#[test]
fn openmp_constructs_work_with_the_replaced_synchronization() {
    let sandbox = Sandbox::with_program("constructs.c", "-fopenmp");
    assert_eq!(sandbox.native("../constructs").text(), "replaced: 0\n");
    for options in [format!("{ON} 3"), "--stations 2".to_owned()] {
        let line = format!("$PLURIX run {options} --checkpoint-interval 500ms ../constructs");
        let outcome = sandbox.native(&line);
        outcome.assert_prints("replaced: 1\n");
    }
}

#[test]
fn openmp_constructs_work_with_llvm_and_its_runtime() {
    if !plurix_skip::require_program("clang", &["--version"]) {
        return;
    }
    let sandbox = Sandbox::compile("clang", "constructs.c", "-fopenmp -w");
    assert_eq!(sandbox.native("../constructs").text(), "replaced: 0\n");
    let line = format!("$PLURIX run {ON} 3 --checkpoint-interval 500ms ../constructs");
    sandbox.native(&line).assert_prints("replaced: 1\n");
}

#[test]
fn a_renamed_runtime_that_is_loaded_later_is_replaced() {
    let sandbox = Sandbox::with_program("plugin_host.c", "-ldl");
    let library = Sandbox::with_program("constructs.c", "-fopenmp -shared -fPIC");
    fs::copy(library.0.join("constructs"), sandbox.0.join("original.so")).unwrap();
    // Python wheels give their copies of libgomp other names. This name has the same length.
    let rename = "LC_ALL=C sed 's/libgomp.so.1/libgomp-1.so/g'";
    let script = format!(
        "{rename} $(cc -print-file-name=libgomp.so) >libgomp-1.so; {rename} ../original.so >wheel.so
        LD_LIBRARY_PATH=. $PLURIX run {ON} 2 ../plugin_host ./wheel.so ../original.so"
    );
    // Only the first of two runtimes is replaced.
    let outcome = sandbox.native(&script);
    outcome.assert_prints("replaced: 1\nreplaced: 0\n");
}

#[test]
fn posix_barriers_are_messages_and_roll_back() {
    let sandbox = Sandbox::with_program("barriers.c", "");
    assert_eq!(sandbox.native("../barriers").text(), "bypassed: 0\n");
    let mut run = sandbox.start(&format!("STEPS_DELAY=5000 exec {RUN} {ON} 2 ../barriers"));
    run.advance();
    let outcome = run.kill_shadow_and_finish(1);
    outcome.assert_prints("bypassed: 1\n");
}

#[test]
fn threads_of_a_job_script_are_distributed_and_roll_back() {
    let sandbox = Sandbox::with_program("large_stencil.c", "-fopenmp");
    let script =
        "sh -c '(unset STEPS_CONTROL; ../large_stencil 1); ../large_stencil 8 20; echo $?'";
    let mut run = sandbox.start(&format!("OMP_NUM_THREADS=4 exec {RUN} {ON} 2 {script}"));
    run.advance();
    // The second station has uploaded its own pages.
    assert_ne!(sandbox.native("find ../heap -name '*-1.shard'").text(), "");
    let outcome = run.kill_shadow_and_finish(1);
    outcome.assert_equals(&sandbox.native(script));
}

#[test]
fn serial_code_follows_its_pages_and_rolls_back() {
    let sandbox = Sandbox::with_program("serial.c", "-fopenmp");
    let native = sandbox.native("../serial 4");
    // The sweeps dominate the computation, and half of each is on the second station.
    let follows_pages = |_| {
        let profiled = sandbox.native("$PLURIX run --stations 2 --profile ../serial 4");
        assert_eq!(profiled.text(), native.text(), "{}", profiled.log);
        let computed = |station| -> Option<f64> {
            let row = profiled.log.lines().find(|it| it.contains(station))?;
            row.split_whitespace().next()?.parse().ok()
        };
        let [home, other] = ["worker 0 on", "worker 1 on"].map(|it| computed(it).unwrap());
        eprintln!("{}", profiled.log);
        other > home / 4.0
    };
    // On a busy machine, a move can appear not to pay, which keeps the thread at home for a while.
    assert!((0..3).any(follows_pages));

    let mut run = sandbox.start(&format!("OMP_NUM_THREADS=4 exec {RUN} {ON} 2 ../serial 4"));
    run.advance();
    let outcome = run.kill_shadow_and_finish(1);
    outcome.assert_equals(&native);
}

#[test]
#[ignore = "slow"]
fn slow_program_that_fits_on_no_host_survives_the_loss_of_one() {
    let create = |host| Cgroup::create(&format!("host{host}"), 512 << 20);
    let cgroups: Result<Vec<_>, _> = (0..4).map(create).collect();
    let cgroups = plurix_skip::or_skip("cgroups", cgroups);
    let sandbox = Sandbox::with_program("large_stencil.c", "-fopenmp");
    let (Some(cgroups), Some(cluster)) = (&cgroups, Cluster::start(None)) else {
        return;
    };
    for (host, cgroup) in cluster.network.hosts().iter().zip(cgroups) {
        for pid in host.processes() {
            fs::write(cgroup.0.join("cgroup.procs"), pid.to_string()).unwrap();
        }
    }
    let start = || {
        let line = "--checkpoint-interval 1h --stations 4 ../large_stencil 600";
        let mut command = sandbox.command_on(&cluster, "node0,node1,node2,node3", line);
        command.env("OMP_NUM_THREADS", "8");
        sandbox.spawn(command)
    };
    // The final checkpoint is certain to have all pages.
    let mut run = start();
    run.wait_for_log("point 1");
    run.signal(Signal::TERM);
    let stopped = run.finish();
    assert_eq!(stopped.code, Some(85), "{}", stopped.log);
    fs::write(sandbox.0.join("started"), "").unwrap();
    sandbox.release(1);
    let mut run = start();
    run.wait_for_log("point 2");
    run.crash_host_with_threads(&cluster, false);
    sandbox.release(2);
    let mut outcome = run.finish();
    outcome.output.splice(..0, stopped.output);
    outcome.assert_equals(&sandbox.native("../large_stencil 600"));
    assert_eq!(outcome.log.matches(RESTORED).count(), 2, "{}", outcome.log);
}

#[test]
fn interrupted_writes_and_cpu_timers_behave_as_in_a_native_run() {
    let sandbox = Sandbox::with_program("deputies.c", "");
    let script = format!("$PLURIX run {ON} 2 --server-option checkpoint=none ../deputies");
    let outcome = sandbox.native(&script);
    outcome.assert_equals(&sandbox.native("../deputies"));
    assert_contains(&outcome.log, "has a timer for CPU time");
}

#[test]
fn handlers_run_on_the_stations_of_their_threads() {
    let sandbox = Sandbox::with_program("handlers.c", "-lm");
    let outcome = sandbox.native(&format!("$PLURIX run {ON} 2 ../handlers"));
    outcome.assert_prints("handled\n");
}

/// Restricts a command to the last of the shell's CPUs.
const ONE_CORE: &str = "taskset -c $(taskset -cp $$ | sed 's/.*[ ,-]//')";

#[test]
fn spin_loops_yield_on_a_station_with_one_core() {
    let sandbox = Sandbox::with_program("spinning.c", "");
    let outcome = sandbox.native(&format!("{ONE_CORE} $PLURIX run --stations 2 ../spinning"));
    outcome.assert_prints("changed\n");
}

#[test]
fn threads_that_mostly_communicate_return_to_one_station() {
    // Without an OpenMP team, threads that take turns would not be distributed.
    // A short run can end before the threads are distributed.
    for (options, rounds, returns) in [("--stations", 5000, true), (ON, 1000, false)] {
        let sandbox = Sandbox::with_program("sharing.c", &format!("-DROUNDS={rounds} -fopenmp"));
        let outcome = sandbox.native(&format!("$PLURIX run {options} 2 ../sharing"));
        outcome.assert_prints(&format!("{}\n", 8 * rounds));
        outcome.assert_logs("one station is faster", returns);
    }
}

#[test]
fn threads_that_only_wait_at_barriers_return_to_one_station() {
    // Every sample finds such a thread with the same registers, as in a spin loop.
    let sandbox = Sandbox::with_program("sharing.c", "-DIDLE_ROUNDS=200000 -fopenmp");
    let outcome = sandbox.native(&format!("{ONE_CORE} $PLURIX run --stations 2 ../sharing"));
    outcome.assert_prints("800\n");
    outcome.assert_logs("one station is faster", true);
}

#[test]
fn status_explains_why_a_second_station_brings_no_gain() {
    let cases = [
        ("sleep 600", "no process has several threads"),
        ("../sharing", "the threads wait for"),
    ];
    for (program, bottleneck) in cases {
        let flags = "-DROUNDS=500000000 -fopenmp";
        let sandbox = Sandbox::with_program("sharing.c", flags);
        let run = sandbox.start(&format!(
            "exec $PLURIX run --dir ../heap --stations 2 {program}"
        ));
        sandbox.wait_for_status(bottleneck, |status| {
            let reported = status["distribution"]["bottleneck"].as_str();
            reported.is_some_and(|it| it.starts_with(bottleneck))
        });
        run.preempt();
        let status = sandbox.native("$PLURIX status ../heap");
        assert_contains(status.text(), "of one station), because");
    }
}

#[test]
#[ignore = "slow"]
fn slow_threads_that_exit_concurrently_cause_no_rollback() {
    let sandbox = Sandbox::with_program("joins.c", "");
    let outcome = sandbox.native(&format!("$PLURIX run {ON} 2 ../joins"));
    outcome.assert_prints("600 joined\n");
    outcome.assert_logs("the program from", false);
    outcome.assert_logs("restarted", false);
}

#[test]
fn only_a_hard_limit_on_the_address_space_prevents_distribution() {
    let sandbox = Sandbox::new();
    for (option, warns) in [("-Sv", false), ("-v", true)] {
        let script = format!("ulimit {option} 8000000; $PLURIX run --stations 2 echo ok");
        let outcome = sandbox.native(&script);
        outcome.assert_prints("ok\n");
        outcome.assert_logs("runs on one station", warns);
    }
}

#[test]
fn threads_that_access_shared_memory_have_their_native_result() {
    let sandbox = Sandbox::with_program("process.c", "");
    let outcome = sandbox.native(&format!("STEPS_DELAY=2000 $PLURIX run {ON} 2 ../process"));
    outcome.assert_prints(sandbox.native("../process").text());
}

#[test]
fn sockets_an_idle_semaphore_and_a_mapped_input_leave_the_threads_distributed() {
    let sandbox = Sandbox::with_program("ordinary_io.c", "");
    // A file in memory can change without a trace, so the nodes do not cache it.
    if sandbox.native("stat -f -c %T .").text() == "tmpfs\n" {
        return plurix_skip::skip("disk", "the temporary directory is in memory");
    }
    let mut run = sandbox.start(&format!("DISTRIBUTED=1 exec {RUN} {ON} 2 ../ordinary_io"));
    run.advance();
    assert!(!run.log().contains("one station"), "{}", run.log());
    let outcome = run.kill_shadow_and_finish(1);
    outcome.assert_equals(&sandbox.native("../ordinary_io"));
    assert_contains(&outcome.log, "maps a file that changes");
    outcome.assert_logs("MAP_SHARED", false);
}

#[test]
fn child_processes_and_new_shared_mappings_leave_the_threads_distributed() {
    let sandbox = Sandbox::with_program("children.c", "");
    let run_all = |prefix: &str, actions: &str| {
        let each =
            format!("for action in {actions}; do {prefix} ../children $action || exit; done");
        sandbox.native(&format!("rm -f fifo; {each}; cat greeting"))
    };
    let distributed = format!("DISTRIBUTED=1 $PLURIX run {ON} 2");
    let outcome = run_all(&distributed, "0 1 2 3 4");
    outcome.assert_logs("one station", false);
    outcome.assert_prints(run_all("", "0 1 2 3 4").text());

    // A child that may block needs the other threads to run.
    let outcome = run_all(&distributed, "5");
    outcome.assert_prints("jello\n");
    assert_contains(&outcome.log, "starts a child process");

    let outcome = run_all(&distributed, "6");
    outcome.assert_prints("jello\n");
    assert_contains(&outcome.log, "mapped with MAP_SHARED frequently");
}

#[test]
fn the_blocks_of_different_workers_get_separate_pages() {
    for flags in ["", "-fno-pie -no-pie"] {
        let sandbox = Sandbox::with_program("isolation.c", flags);
        let outcome = sandbox.native("../isolation; $PLURIX run --stations 2 ../isolation");
        outcome.assert_prints("separate: 0, packed: 1\nseparate: 1, packed: 1\n");
    }
}

#[test]
fn a_double_free_of_an_isolated_block_aborts_the_program() {
    let sandbox = Sandbox::with_program("isolation.c", "-DFREE_TWICE");
    let outcome = sandbox.native("$PLURIX run --stations 2 ../isolation");
    assert_contains(&outcome.log, "double free detected");
    assert_eq!(outcome.code, Some(128 + Signal::ABORT.as_raw()));
}

#[test]
fn each_thread_has_its_own_buffers_in_openblas() {
    let sandbox = Sandbox::with_program("blas.c", "-ldl");
    let libraries = sandbox.native("PATH=$PATH:/sbin ldconfig -p");
    if !libraries.text().contains("libopenblas.so.0") {
        return plurix_skip::skip("openblas", "the library is not installed");
    }
    let native = sandbox.native("../blas");
    assert_contains(native.text(), "separate: 0");

    let mut run = sandbox.start(&format!("exec {RUN} {ON} 2 ../blas"));
    run.advance();
    let outcome = run.kill_shadow_and_finish(1);
    outcome.assert_prints(&native.text().replace("separate: 0", "separate: 1"));
}

#[test]
fn a_sanitized_program_runs_and_its_leak_check_is_refused_with_advice() {
    let sandbox = Sandbox::with_program("sharing.c", "-fsanitize=address");
    for stations in ["", "--stations 2"] {
        let run = format!("$PLURIX run {stations} ../sharing");
        let outcome = sandbox.native(&format!(
            "! {run} >/dev/null && LSAN_OPTIONS=detect_leaks=0 {run}"
        ));
        outcome.assert_prints("800\n");
        assert_contains(&outcome.log, "set LSAN_OPTIONS=detect_leaks=0");
    }
}

/// Returns two of the CPUs that the test may use, or `None` after reporting a skip.
fn two_cpus() -> Option<[usize; 2]> {
    let allowed = rustix::thread::sched_getaffinity(None).unwrap();
    let mut cpus = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
    let pair = cpus.next().zip(cpus.next());
    plurix_skip::or_skip("cpus", pair.ok_or("the test needs two CPUs")).map(Into::into)
}

#[test]
fn a_busy_thread_moves_to_an_idle_station() {
    let Some([first, second]) = two_cpus() else {
        return;
    };
    let sandbox = Sandbox::with_program("unbalanced.c", "");
    let script = format!("taskset -c {first},{second} $PLURIX run {ON} 2 ../unbalanced");
    sandbox.native(&script).assert_prints("balanced\n");
}

#[test]
fn a_job_sees_the_cpus_of_all_its_hosts_also_after_a_resume() {
    let Some(cpus) = two_cpus() else {
        return;
    };
    let (sandbox, Some(cluster)) = (Sandbox::new(), Cluster::start(None)) else {
        return;
    };
    for (host, cpu) in cluster.network.hosts().iter().zip(cpus) {
        let mut only = CpuSet::new();
        only.set(cpu);
        for pid in host.processes() {
            rustix::thread::sched_setaffinity(Some(pid), &only).unwrap();
        }
    }
    // Binding itself to all CPUs must not let the job escape from those of its host.
    let script = "unset OMP_NUM_THREADS; nproc; echo waiting >&2
        until [ -e ../resumed ]; do sleep 0.1; done
        taskset -p $(taskset -p $$ | sed 's/.* //') $$ >/dev/null; nproc
        ! grep -c 'Cpus_allowed_list.*[-,]' /proc/self/status";
    fs::write(sandbox.0.join("count.sh"), script).unwrap();
    let start = || {
        let line = "--stations 2 sh ../count.sh";
        sandbox.spawn(sandbox.command_on(&cluster, "node0,node1", line))
    };
    let mut run = start();
    run.wait_for_log("waiting");
    run.signal(Signal::TERM);
    assert_eq!(run.finish().text(), "2\n");
    fs::write(sandbox.0.join("resumed"), "").unwrap();
    start().finish().assert_prints("2\n0\n");
}
