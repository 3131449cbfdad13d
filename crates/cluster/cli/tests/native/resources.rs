//! Each kind of kernel state is either restored exactly, or refused by name while it exists. The
//! programs in `programs/resources` check themselves.

use super::{RESTORED, Run, Sandbox};
use crate::common::{assert_contains, concurrently};

/// Many of these jobs run concurrently, so they take fewer checkpoints than those of other tests.
const RUN: &str = "$PLURIX run --dir ../heap --checkpoint-interval 400ms";

/// Kills the program after a checkpoint at its hold point `point`, and lets it continue.
fn restore_at(run: &mut Run<'_>, point: u32) {
    run.wait_for_log(&format!("point {point}"));
    run.wait_for_checkpoint();
    assert!(run.kill_program(), "{}", run.log());
    run.sandbox.release(point);
}

fn assert_passes(run: Run<'_>) {
    let outcome = run.finish();
    assert_eq!(outcome.code, Some(0), "{}", outcome.log);
    assert_contains(&outcome.log, RESTORED);
}

#[test]
fn state_is_restored_twice() {
    concurrently(
        [
            "shared_memory",
            "mappings",
            "settings",
            "descriptors",
            "limits",
        ],
        |name| {
            let Some(sandbox) = Sandbox::with_program(&format!("resources/{name}.c"), "") else {
                return;
            };
            let native = sandbox.native(&format!("ulimit -n 256; ../{name}"));
            assert_eq!(native.code, Some(0), "{}", native.log);
            let mut run = sandbox.start(&format!("ulimit -n 256; exec {RUN} ../{name}"));
            (1..=2).for_each(|point| restore_at(&mut run, point));
            assert_passes(run);
        },
    );
}

#[test]
fn other_state_is_named_while_it_exists() {
    let names = [
        "System V semaphore",
        "POSIX message queue",
        "seccomp filter",
        "descriptor table",
        "working directory",
        "lease",
        "timer",
        "open files",
    ];
    concurrently(names, |name| {
        let Some(sandbox) = Sandbox::with_program("resources/obstacles.c", "") else {
            return;
        };
        let mut run = sandbox.start(&format!("ulimit -n 256; exec {RUN} ../obstacles '{name}'"));
        run.wait_for_log(name);
        assert_contains(&run.log(), "checkpoints are paused");
        sandbox.release(1);
        restore_at(&mut run, 2);
        assert_passes(run);
    });
}

#[test]
fn host_with_a_lower_hard_limit_is_refused_and_the_job_remains() {
    let Some(sandbox) = Sandbox::with_program("resources/limits.c", "") else {
        return;
    };
    let start = |limit| sandbox.start(&format!("ulimit -n {limit}; exec {RUN} ../limits"));
    let mut run = start(256);
    run.wait_for_log("point 1");
    run.signal(rustix::process::Signal::TERM);
    run.finish().assert_fails(85, "");
    (1..=2).for_each(|point| sandbox.release(point));
    start(200).finish().assert_fails(1, "'ulimit -Hn' is 200");
    assert_passes(start(256));
}
