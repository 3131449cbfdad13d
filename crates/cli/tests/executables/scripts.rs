//! Scripts as jobs, and the reports of commands that cannot be protected.

use super::{RESTORED, Sandbox};
use crate::common::{assert_contains, concurrently, wait_until};

const JOB: &str = "$PLURIX run --dir ../heap --checkpoint-interval 1h";

#[test]
fn scripts_get_the_arguments_that_execvp_gives_them() {
    let sandbox = Sandbox::new();
    sandbox.native(
        r#"echo 'echo "$0" "$@"; cat /proc/$$/cmdline; readlink -f "$0"' >plain
        (echo '#! /bin/sh  -e '; cat plain; echo 'cat /proc/$$/comm') >direct
        (echo '#!/usr/bin/env bash'; cat plain) >indirect
        echo '#!./direct one  argument' >nested; chmod +x *"#,
    );
    let run = |prefix| {
        let scripts = "./plain direct ./indirect ./nested";
        sandbox.native(&format!(
            "PATH=$PWD:$PATH; for it in {scripts}; do {prefix} $it 'a b'; done"
        ))
    };
    run("$PLURIX run").assert_equals(&run("env"));
}

#[test]
fn changes_to_running_scripts_do_not_affect_the_job() {
    let overwrite = "for it in outer inner; do yes exit 9 | head -9999 >$it; done";
    let cases = [
        ("./outer", overwrite, "rm outer inner"),
        ("bash outer", "sed -i s/end/other/ inner", overwrite),
    ];
    concurrently(cases, |(command, while_running, while_stopped)| {
        let sandbox = Sandbox::new();
        // The padding exceeds the shells' buffers.
        let mut run = sandbox.start(&format!(
            r"write() {{ printf '#!/bin/%s\n%s\n%20000s\necho end of $0\n' $1 'eval $'$2 >$2; }}
            export outer=./inner inner='echo point 1 >&2; until test -e ../1; do :; done'
            write bash outer; write sh inner; chmod +x *; exec {JOB} {command}"
        ));
        run.wait_for_log("point 1");
        sandbox.run(while_running);
        run.preempt();
        sandbox.release(1);
        let outcome = sandbox.run(&format!("{while_stopped}; {JOB} {command}"));
        outcome.assert_fails(0, RESTORED);
        let outer = command.trim_start_matches("bash ");
        assert_eq!(outcome.text(), format!("end of ./inner\nend of {outer}\n"));
    });
}

#[test]
fn obstacles_are_reported_before_a_checkpoint_is_due() {
    // Without privileges, a known device under another name must stand in for an unknown one.
    let enter = r#"exec unshare -rm sh -c 'mount --bind /dev/zero /dev/tty; exec "$@"' sh"#;
    let device = "sh -c 'sleep 99 </dev/tty'";
    let remote = "sh -c 'sleep 99; :' ssh node1 orted -mca orte_hnp_uri 1.0";
    let cases = [(device, "state of a device"), (remote, "MPI across hosts")];
    concurrently(cases, |(command, remedy)| {
        let sandbox = Sandbox::new();
        let mut run = sandbox.start(&format!("{enter} {JOB} {command}"));
        let script = format!("{enter} $PLURIX run --require-checkpoints {command}");
        let required = sandbox.native(&script);
        required.assert_fails(1, remedy);
        run.wait_for_log(remedy);
        assert_contains(&run.log(), "warning: checkpoints are paused");
    });
}

/// Returns shell commands that wait at the hold point with this `number`.
pub(super) fn hold(number: u32) -> String {
    format!("echo point {number} >&2; until [ -e ../{number} ]; do sleep 0.05; done")
}

#[test]
fn a_rollback_names_the_requests_that_it_repeats() {
    let sandbox = Sandbox::new();
    // The open file prevents the early checkpoint.
    let request = "exec 9</proc/self/fdinfo/0; ../sbatch next";
    let (before, after) = (hold(1), hold(2));
    let mut run = sandbox.start(&format!(
        "cp /bin/true ../sbatch; exec {JOB} sh -c '{before}; {request}; {after}'"
    ));
    run.wait_for_log("point 1");
    run.checkpoint_and_release();
    run.wait_for_log("point 2");
    let warning = "may still be running: `sbatch next`";
    run.kill_and_finish().assert_fails(0, warning);
}

#[test]
fn tasks_outside_the_job_are_repeated_only_on_request() {
    let sandbox = Sandbox::new();
    let (before, during) = (hold(1), hold(2));
    let mut run = sandbox.start(&format!(
        "(echo '#!/usr/bin/env sh'; echo '{during}') >../srun; chmod +x ../srun
        exec {JOB} sh -c '{before}; ../srun step; :'"
    ));
    run.wait_for_log("point 1");
    run.checkpoint_and_release();
    run.wait_for_log("point 2");
    assert!(run.kill_program());
    let refused = run.finish();
    refused.assert_fails(1, "outside the job: `srun step`");
    refused.assert_logs(RESTORED, false);

    sandbox.release(2);
    let resume = |options| sandbox.run(&format!("$PLURIX resume ../heap {options}"));
    resume("").assert_fails(1, "--on-conflict keep");
    let resumed = resume("--on-conflict keep");
    resumed.assert_fails(0, RESTORED);
    resumed.assert_logs("may repeat a command", true);
}

#[test]
fn an_early_checkpoint_follows_tasks_outside_the_job() {
    let sandbox = Sandbox::new();
    let (before, after) = (hold(1), hold(2));
    let script = format!("exec {JOB} sh -c '{before}; ../srun step; {after}'");
    // A new job takes checkpoints of its own at first. A resumed one follows the interval.
    let mut run = sandbox.start(&format!("cp /bin/true ../srun; {script}"));
    run.wait_for_log("point 1");
    run.preempt();
    let mut run = sandbox.start(&script);
    run.wait_for_log(RESTORED);
    let log = run.log();
    let (_, rest) = log.split_once(RESTORED).unwrap();
    let restored: u64 = rest.lines().next().unwrap().trim().parse().unwrap();

    sandbox.release(1);
    run.wait_for_log("point 2");
    wait_until("an early checkpoint", || run.checkpoints() > restored);
    let outcome = run.kill_and_finish();
    outcome.assert_fails(0, &format!("{RESTORED} {}", restored + 1));
    outcome.assert_logs("may repeat", false);
}

#[test]
fn a_request_in_progress_at_the_checkpoint_is_reported() {
    let sandbox = Sandbox::new();
    let request = "../sbatch -c \"echo point 1 >&2; until [ -e ../2 ]; do :; done\"";
    let mut run = sandbox.start(&format!(
        "cp /bin/sh ../sbatch; exec {JOB} sh -c '{request}; :'"
    ));
    run.wait_for_log("point 1");
    run.checkpoint_and_release();
    let outcome = run.kill_and_finish();
    outcome.assert_fails(0, "sbatch was running at the checkpoint");
}
