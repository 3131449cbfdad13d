//! Steps of `srun` inside a job. Their allocation exists only in the environment, and the real
//! `srun` is `false`, so any step that succeeds has run in the stand-in.

use std::fs;

use rustix::process::{Signal, kill_process};

use super::scripts::hold;
use super::{RESTORED, Run, Sandbox};
use crate::common::signals::parent;
use crate::common::{all_processes, proc_file, wait_until};

/// Starts `script` as a job in an allocation of two CPUs.
fn start<'a>(sandbox: &'a Sandbox, script: &str) -> Run<'a> {
    let variables = "SLURM_JOB_ID=$(stat -c %i ..) SLURM_JOB_NODELIST=node SLURMD_NODENAME=node \
                     SLURM_JOB_NUM_NODES=1 SLURM_JOB_CPUS_PER_NODE=2 SLURM_MPI_TYPE=none";
    fs::write(sandbox.0.join("job.sh"), script).unwrap();
    sandbox.start(&format!(
        "[ -e ../srun ] || cp /bin/false ../srun
        exec $PLURIX run --dir ../heap --checkpoint-interval 1h \
        env PATH=$PWD/..:$PATH {variables} bash ../job.sh"
    ))
}

/// Returns a step of two tasks, which each write a line before, between and after two hold points.
fn step_with_two_hold_points() -> String {
    let (first, second) = (hold(1), hold(2));
    format!(
        "srun -n 2 --label sh -c 'log=log-$SLURM_PROCID; echo a >>$log; {first}
            echo b >>$log; {second}; echo c >>$log'"
    )
}

/// Takes a checkpoint at the first hold point of both tasks, and lets them reach the second.
fn advance(run: &mut Run<'_>) {
    run.wait_for_log("0: point 1");
    run.wait_for_log("1: point 1");
    run.checkpoint_and_release();
    run.wait_for_log("0: point 2");
    run.wait_for_log("1: point 2");
}

#[test]
fn the_job_recovers_from_the_loss_of_a_task_and_runs_further_steps() {
    let sandbox = Sandbox::new();
    let step = step_with_two_hold_points();
    let mut run = start(&sandbox, &format!("{step}; srun cat log-0 log-1"));
    advance(&mut run);

    let is_task = |pid: &_| {
        let environment = proc_file(*pid, "environ");
        environment.contains(&format!("TMPDIR={}\0", sandbox.0))
            && environment.contains("SLURM_PROCID=1")
            && parent(*pid).is_some_and(|it| proc_file(it, "comm") == "srun\n")
    };
    wait_until("a task", || {
        let mut tasks = all_processes().filter(is_task);
        tasks.any(|pid| kill_process(pid, Signal::KILL).is_ok())
    });
    run.wait_for_log(RESTORED);
    sandbox.release(2);
    let outcome = run.finish();
    outcome.assert_prints("a\nb\nc\na\nb\nc\n");
    outcome.assert_logs("restarted", false);
}

#[test]
fn a_stopped_job_resumes_its_running_and_its_waiting_steps() {
    let sandbox = Sandbox::new();
    let step = step_with_two_hold_points();
    let waiting = "until [ -e log-0 ]; do sleep 0.05; done; srun -n 1 --exact cat log-0 log-1";
    let script = format!("{step} & {waiting}; wait");
    let mut run = start(&sandbox, &script);
    advance(&mut run);
    run.preempt();
    sandbox.release(2);
    let outcome = start(&sandbox, &script).finish();
    outcome.assert_prints("a\nb\nc\na\nb\nc\n");
    outcome.assert_logs(RESTORED, true);
}

#[test]
fn concurrent_steps_do_not_exceed_the_allocation() {
    let sandbox = Sandbox::new();
    let task = "echo start >>log; until [ $(grep -c start log) -ge 2 ]; do sleep 0.05; done
        sleep 0.1; echo end >>log";
    let script =
        format!("for i in 1 2 3 4 5; do srun -n 1 -c 1 sh -c '{task}' & done; wait; cat log");
    let outcome = start(&sandbox, &script).finish();
    let running = outcome.text().lines().scan(0, |running, line| {
        *running += if line == "start" { 1 } else { -1 };
        Some(*running)
    });
    let running = Vec::from_iter(running);
    assert_eq!((running.len(), running.iter().max()), (10, Some(&2)));
}

#[test]
fn a_step_ends_all_its_processes() {
    let sandbox = Sandbox::new();
    let script = "srun sh -c 'setsid sleep 1000 & echo left'; echo $?
        srun -n 2 -K sh -c '[ $SLURM_PROCID = 0 ] && exit 3; sleep 1000'; echo $?
        srun sh -c 'touch started; sleep 1000' &
        until [ -e started ]; do sleep 0.05; done; kill $!; wait $!; echo $?";
    let outcome = start(&sandbox, script).finish();
    outcome.assert_prints("left\n0\n3\n137\n");
    outcome.assert_logs(
        "killing the processes that the tasks have left running",
        true,
    );
}

#[test]
fn a_process_substitution_finishes_after_its_task() {
    let sandbox = Sandbox::new();
    let script = "srun bash -c 'exec > >(sleep 0.3; tee copy); echo text'; cat copy";
    start(&sandbox, script)
        .finish()
        .assert_prints("text\ntext\n");
}

#[test]
fn a_step_with_an_unknown_option_is_left_to_slurm_with_a_warning() {
    let sandbox = Sandbox::new();
    // This "real" srun takes the unknown option for its own.
    sandbox.native("cp /bin/bash ../srun");
    let run = start(&sandbox, &format!("srun --norc -c '{}; :'; :", hold(1)));
    wait_until("a warning", || {
        run.log()
            .contains("with srun, because Plurix does not implement its option --norc")
    });
    sandbox.release(1);
    run.finish().assert_prints("");
}
