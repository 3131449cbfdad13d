//! What a restored program observes of its process.

use std::fs;

use rustix::process::Signal;

use super::{RESTORED, RUN, Sandbox, kills};
use crate::common::assert_contains;

#[test]
fn static_executable_is_restored() {
    let sandbox = Sandbox::with_program("process.c", "-static");
    let outcome = sandbox.start(&format!("{RUN} ../process")).roll_back();
    outcome.assert_equals(&sandbox.native("../process"));
}

#[test]
fn host_with_a_lower_hard_limit_is_refused_and_the_job_remains() {
    let sandbox = Sandbox::with_program("high_descriptor.c", "");
    let start = |limit| sandbox.start(&format!("ulimit -n {limit}; exec {RUN} ../high_descriptor"));
    let mut run = start(256);
    run.wait_for_log("point 1");
    run.preempt();
    (1..=2).for_each(|point| sandbox.release(point));
    start(200).finish().assert_fails(1, "'ulimit -Hn' is 200");
    let outcome = start(256).finish();
    outcome.assert_fails(0, RESTORED);
}

#[test]
fn threads_survive_kills_at_arbitrary_moments() {
    let sandbox = Sandbox::with_program("process.c", "");
    let kills = kills(6, 370);
    // The wrapper replaces itself with the program.
    let script = format!("STEPS_DELAY=5000 {RUN}{kills} env A=1 ../process");
    let outcome = sandbox.run_freely(&script);
    outcome.assert_equals(&sandbox.native("../process"));
}

/// A station that is killed while it starts a worker cannot signal that worker.
#[test]
fn worker_of_a_station_that_has_exited_does_not_join() {
    let sandbox = Sandbox::new();
    let script = "PLURIX_JOIN=unix:socket PLURIX_PROGRAM=1 PLURIX_SLOT=0 PLURIX_PARENT=1 $PLURIX \
                  companion";
    assert_eq!(sandbox.native(script).code, Some(137));
}

#[test]
fn preempted_job_resumes_with_its_own_code_limits_and_clocks() {
    let sandbox = Sandbox::with_program("process.c", "");
    let native = sandbox.native("../process");
    let mut run =
        sandbox.start("exec $PLURIX run --dir ../heap --checkpoint-interval 1h ../process");
    run.wait_for_log("point 1");
    run.preempt();
    fs::copy("/bin/false", sandbox.0.join("process")).unwrap();
    (1..=2).for_each(|point| sandbox.release(point));
    // The time namespace stands in for a host that was booted at another time.
    let script = format!(
        "ulimit -s unlimited; unshare --map-current-user --time --fork --monotonic 9999999 \
         --boottime 7777777 {RUN} ../process"
    );
    let outcome = sandbox.run(&script);
    outcome.assert_equals(&native);
    assert_contains(&outcome.log, "continues with its stored copy");
}

#[test]
fn job_does_not_resume_on_a_cpu_without_its_features() {
    let sandbox = Sandbox::with_program("streams.c", "");
    // Start the job on a CPU that seems to have an extension that this one lacks.
    let start = "sed '/^flags/s/$/ avx9000/' /proc/cpuinfo >cpuinfo; exec unshare --map-root-user \
                 --mount sh -c 'mount --bind cpuinfo /proc/cpuinfo && exec $PLURIX run --dir \
                 ../heap ../streams count'";
    let mut run = sandbox.start(start);
    run.wait_for_log("point 1");
    run.preempt();
    let outcome = sandbox.run(&format!("{RUN} ../streams count"));
    outcome.assert_fails(1, "avx9000");
}

#[test]
fn crash_is_reported_and_not_retried() {
    let sandbox = Sandbox::with_program("streams.c", "");
    for signal in [Signal::SEGV, Signal::KILL, Signal::TERM].map(Signal::as_raw) {
        let script = format!("ulimit -c 0; $PLURIX run ../streams crash {signal}");
        let outcome = sandbox.native(&script);
        outcome.assert_fails(128 + signal, &format!("terminated by signal {signal}"));
        outcome.assert_logs("restarted", false);
    }
}

#[test]
fn environment_and_arguments_are_passed_unchanged() {
    let sandbox = Sandbox::new();
    for command in [
        "/usr/bin/env",
        "printf '[%s]' '' ' a ' --dir \"$(printf '\\377')\"",
        "sh -c 'umask; ulimit -a; exit 75'",
    ] {
        let run = |prefix| {
            sandbox.native(&format!(
                "umask 027; env -i Z=1 A=2 PATH=/usr/bin {prefix} {command}"
            ))
        };
        run("$PLURIX run").assert_equals(&run(""));
    }
}

#[test]
fn libraries_come_from_the_heap() {
    let sandbox = Sandbox::with_program("streams.c", "-Wl,-rpath,$ORIGIN/lib");
    // The job waits for a station until its executable and its own copy of libc are gone.
    let script = "mkdir ../lib; cp $(ldd ../streams | grep -o '/.*libc.so.6') ../lib; ../streams \
                  count; $PLURIX page-server --dir heap --listen unix:socket >/dev/null & until \
                  $PLURIX cluster submit --join unix:socket ../streams count >/dev/null; do sleep 0.05; \
                  done; echo broken >../lib/libc.so.6; rm ../streams; $PLURIX station --join \
                  unix:socket >/dev/null & $PLURIX cluster logs 1 --follow --join unix:socket; $PLURIX cluster \
                  shutdown --join unix:socket >&2; wait";
    let outcome = sandbox.native(script);
    outcome.assert_prints(&"0 items, sum 0\n".repeat(2));
}

/// Overwrites the library with its second version, but keeps its size and modification time.
const OVERWRITE_PLUGIN: &str = "touch -r plugin.so 2.so; cp -p 2.so plugin.so";

/// Compiles `plugin.c`, and two versions of its library. `plugin.so` is the first.
fn sandbox_with_plugin() -> Sandbox {
    let sandbox = Sandbox::with_program("plugin.c", "-ldl");
    let source = sandbox.0.join("plugin.c");
    fs::write(source, include_str!("programs/plugin.c")).unwrap();
    let build = "for n in 1 2; do cc -shared -fPIC -DVALUE=$n -o $n.so ../plugin.c; done";
    sandbox.native(&format!("{build}; chmod 755 *.so; cp 1.so plugin.so"));
    sandbox
}

#[test]
fn checkpoint_has_a_library_that_was_overwritten_with_the_same_time() {
    let sandbox = sandbox_with_plugin();
    let mut run = sandbox.start(&format!("{RUN} ../plugin reload"));
    run.wait_for_log("point 3");
    run.wait_for_checkpoint();
    sandbox.native(OVERWRITE_PLUGIN).assert_fails(0, "");
    sandbox.release(3);
    run.advance();
    sandbox.native("rm plugin.so");
    run.kill_and_finish().assert_prints("2 from a copy\n");
}

#[test]
fn restore_maps_a_library_of_the_host_only_if_it_is_identical() {
    for (change, expected) in [
        ("true", "1 from the file\n"),
        ("rm plugin.so; cp 1.so plugin.so", "1 from the file\n"),
        (OVERWRITE_PLUGIN, "1 from a copy\n"),
        ("chmod o+w plugin.so", "1 from a copy\n"),
        ("rm plugin.so; mkfifo plugin.so", "1 from a copy\n"),
        ("rm plugin.so", "1 from a copy\n"),
    ] {
        let sandbox = sandbox_with_plugin();
        let mut run = sandbox.start(&format!("{RUN} ../plugin"));
        run.advance();
        sandbox.native(change).assert_fails(0, "");
        run.kill_and_finish().assert_prints(expected);
    }
}

#[test]
fn unsupported_commands_are_refused_with_a_remedy() {
    let sandbox = Sandbox::new();
    for (script, code, text) in [
        ("cp /bin/true a; chmod u+s a; $PLURIX run ./a", 1, "setuid"),
        ("echo '#!/bin/sh' >b; $PLURIX run ./b", 1, "interpreter"),
        ("echo '#!/no' >c; chmod +x c; $PLURIX run ./c", 1, "\"/no\""),
        ("echo '#!d' >d; chmod +x d; $PLURIX run ./d", 1, "nested"),
        ("PMI_SIZE=2 $PLURIX run true", 0, "MPI across hosts"),
        ("$PLURIX run cat /dev/fd/63", 1, "process substitution"),
        ("$PLURIX demo run --model weak true", 2, "--invalidation"),
        ("$PLURIX run --dir heap ./missing", 1, "missing"),
    ] {
        sandbox.native(script).assert_fails(code, text);
    }
}
