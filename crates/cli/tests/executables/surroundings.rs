//! What a job sees of other jobs, of its scheduler and of its queue.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use rustix::process::Signal;

use super::{Outcome, RESTORED, RESTRICT, Run, Sandbox};
use crate::common::signals::{process_tree, signal_all, signal_all_once};
use crate::common::{concurrently, require_root, wait_until};
use crate::launcher::script;

/// With this interval, only requested and final checkpoints are taken.
const JOB: &str = "$PLURIX run --dir ../heap --checkpoint-interval 1h";
/// Shell commands that wait at hold point 1.
const HOLD: &str = "echo point 1 >&2; until [ -e ../1 ]; do sleep 0.05; done";

/// Starts `command`, and stops it at hold point 1, which is then released.
fn stop_at_hold_point(sandbox: &Sandbox, command: &str) {
    let mut run = sandbox.start(command);
    run.wait_for_log("point 1");
    run.preempt();
    sandbox.release(1);
}

/// Starts a shell script as root in the subdirectory `job`.
fn start_as_root<'a>(sandbox: &'a Sandbox, script: &str) -> Run<'a> {
    let mut command = sandbox.shell("job", script);
    command.uid(0);
    sandbox.spawn(command)
}

#[test]
fn concurrent_jobs_get_different_process_ids_also_after_a_restore() {
    let program = format!(
        "echo $$; {HOLD}; for i in $(seq 50); do sh -c \"echo \\$\\$\"; done
        echo point 2 >&2; until [ -e ../2 ]; do sleep 0.05; done"
    );
    let command = format!("exec {JOB} sh -c '{program}' >>../ids");
    let sandboxes = [(); 3].map(|()| Sandbox::new());
    // The last job is not restored, so it takes its ids from the host.
    for sandbox in &sandboxes[..2] {
        stop_at_hold_point(sandbox, &command);
    }
    sandboxes[2].release(1);

    let mut runs = sandboxes.each_ref().map(|it| it.start(&command));
    runs.iter_mut().for_each(|run| run.wait_for_log("point 2"));
    let mut ids = BTreeSet::new();
    for run in runs {
        let sandbox = run.sandbox;
        sandbox.release(2);
        let is_restored = !std::ptr::eq(sandbox, &sandboxes[2]);
        let outcome = run.finish();
        outcome.assert_fails(0, "");
        outcome.assert_logs(RESTORED, is_restored);
        let text = fs::read_to_string(sandbox.0.join("ids")).unwrap();
        ids.extend(text.lines().map(str::to_owned));
    }
    assert_eq!(ids.len(), 3 * 51, "{ids:?}");
}

#[test]
fn a_fatal_signal_from_outside_gives_a_final_checkpoint() {
    let cases = [
        (Signal::USR1, false),
        (Signal::USR2, true),
        (Signal::XCPU, true),
    ];
    concurrently(cases, |(signal, reaches_all)| {
        let sandbox = Sandbox::new();
        let command = format!("exec {JOB} sh -c '{HOLD}; echo done'");
        let mut run = sandbox.start(&command);
        run.wait_for_log("point 1");
        if reaches_all {
            signal_all(&process_tree(run.pid()), signal);
        } else {
            run.signal(signal);
        }
        run.finish().assert_fails(85, "");

        sandbox.release(1);
        let outcome = sandbox.run(&command);
        outcome.assert_fails(0, RESTORED);
        outcome.assert_prints("done\n");
    });
}

#[test]
fn a_signal_to_all_processes_reaches_a_handler_once() {
    // Plurix forwards signals in order, so a second SIGUSR1 would arrive before SIGUSR2.
    let program = r#"$SIG{USR1} = sub { $count++; warn "handled\n" };
        $SIG{USR2} = sub { print $count; exit };
        warn "point 1\n"; select undef, undef, undef, 0.05 while 1"#;
    let sandbox = Sandbox::new();
    let mut run = sandbox.start(&format!("exec {JOB} perl -e '{program}'"));
    run.wait_for_log("point 1");
    signal_all_once(&process_tree(run.pid()), Signal::USR1);
    run.wait_for_log("handled");
    run.signal(Signal::USR2);
    run.finish().assert_prints("1");
}

#[test]
fn a_signal_to_all_processes_is_not_lost_while_it_is_blocked() {
    let program = r#"use POSIX; $SIG{USR1} = sub { $count++ };
        $set = POSIX::SigSet->new(SIGUSR1); sigprocmask(SIG_BLOCK, $set);
        $SIG{USR2} = sub { $is_done = 1 };
        warn "point 1\n"; select undef, undef, undef, 0.05 until $is_done;
        sigprocmask(SIG_UNBLOCK, $set); select undef, undef, undef, 0.05; print $count"#;
    let sandbox = Sandbox::new();
    let mut run = sandbox.start(&format!("exec {JOB} perl -e '{program}'"));
    run.wait_for_log("point 1");
    // The program gets the signal before `plurix run` forwards its copy.
    let mut processes = process_tree(run.pid());
    processes.reverse();
    signal_all(&processes, Signal::USR1);
    run.signal(Signal::USR2);
    run.finish().assert_prints("1");
}

#[test]
fn a_fatal_signal_that_a_wrapper_relays_gives_a_final_checkpoint() {
    let wrapper = format!("trap \"kill -USR1 \\$!\" USR1; ({HOLD}; echo done) & wait; wait");
    let command = format!("exec {JOB} sh -c '{wrapper}'");
    let sandbox = Sandbox::new();
    let mut run = sandbox.start(&command);
    run.wait_for_log("point 1");
    run.signal(Signal::USR1);
    run.finish().assert_fails(85, "");
    sandbox.release(1);
    let outcome = sandbox.run(&command);
    outcome.assert_fails(0, RESTORED);
    outcome.assert_prints("done\n");
}

#[test]
fn the_parent_of_a_restored_program_still_exists() {
    let command = format!("exec {JOB} sh -c '{HOLD}; kill -0 $PPID'");
    let sandbox = Sandbox::new();
    stop_at_hold_point(&sandbox, &command);
    sandbox.run(&command).assert_fails(0, RESTORED);
}

#[test]
fn a_forbidden_change_of_owner_fails_as_natively_after_a_restore() {
    let program = format!("sh -c '{HOLD}; touch file; ! chown 0 file 2>&1'");
    let (sandbox, command) = (Sandbox::new(), format!("exec {JOB} {program}"));
    stop_at_hold_point(&sandbox, &command);
    let outcome = sandbox.run(&command);
    outcome.assert_logs(RESTORED, true);
    outcome.assert_equals(&sandbox.native(&program));
}

#[test]
fn a_batch_job_ends_with_its_script() {
    let sandbox = Sandbox::new();
    let job = "JobState=RUNNING Requeue=1 BatchFlag=1 RunTime=00:00:00 TimeLimit=01:00:00";
    script(&sandbox.0, "scontrol", &format!("echo {job}"));
    let outcome = sandbox.run(&format!(
        "PATH=$PWD/..:$PATH SLURM_JOB_ID=7 {JOB} --requeue sh -c 'sleep 9999 & echo done; exit 3'"
    ));
    assert_eq!(outcome.code, Some(3), "{}", outcome.log);
    outcome.assert_prints("done\n");
}

#[test]
fn only_the_wall_clock_counts_the_time_in_the_queue() {
    const WAIT: Duration = Duration::from_secs(2);
    // The fields are the wall clock and the monotonic clock, whose ids are 0 and 1.
    let clocks = r#"perl -MTime::HiRes=clock_gettime -le "print clock_gettime(\$_) for 0, 1""#;
    let command = format!("exec {JOB} sh -c 'a=$({clocks}); {HOLD}; echo $a $({clocks})'");
    let sandbox = Sandbox::new();
    stop_at_hold_point(&sandbox, &command);
    std::thread::sleep(WAIT);

    let outcome = sandbox.run(&command);
    outcome.assert_logs(RESTORED, true);
    let fields = outcome.text().split_whitespace();
    let times = Vec::from_iter(fields.map(|it| it.parse::<f64>().unwrap()));
    assert_eq!(times.len(), 4, "{}", outcome.log);
    let (wall, monotonic) = (times[2] - times[0], times[3] - times[1]);
    assert!(monotonic > 0.0, "{times:?}");
    assert!(wall - monotonic > WAIT.as_secs_f64() / 2.0, "{times:?}");
}

#[test]
fn a_job_that_finishes_at_its_time_limit_succeeds_in_the_next_run() {
    let sandbox = Sandbox::new();
    let command = format!("exec {JOB} sh -c '{HOLD}; echo done'");
    let mut run = sandbox.start(&command);
    run.wait_for_log("point 1");
    // The launcher then learns of the job's end and of the signal at the same time.
    run.signal(Signal::STOP);
    sandbox.release(1);
    wait_until("the end of the program", || run.program().is_none());
    run.signal(Signal::TERM);
    run.signal(Signal::CONT);
    let interrupted = run.finish();

    let retried = sandbox.run(&command);
    assert_eq!(retried.code, Some(0), "{}", retried.log);
    // If the signal has ended the first run after its output, the retry prints only the rest.
    if retried.text().is_empty() {
        interrupted.assert_prints("done\n");
        retried.assert_logs("prints only the rest", true);
    } else {
        retried.assert_prints("done\n");
    }
    sandbox.run(&command).assert_fails(1, "may be out of date");
}

#[test]
fn a_stored_result_is_a_success_only_for_a_requeued_script_or_on_request() {
    let sandbox = Sandbox::new();
    let run = |job: u32, restarts: u32| -> Outcome {
        let slurm = format!("SLURM_JOB_ID={job} SLURM_RESTART_COUNT={restarts}");
        sandbox.run(&format!("{slurm} {JOB} sh -c 'cat ../in*'"))
    };
    fs::write(sandbox.0.join("input"), "old").unwrap();
    run(7, 0).assert_prints("old");
    fs::write(sandbox.0.join("input"), "new").unwrap();

    run(7, 0).assert_fails(1, "may be out of date");
    run(8, 1).assert_fails(1, "may be out of date");
    run(7, 1).assert_fails(0, "already finished");
    let accepted = sandbox.run("$PLURIX resume ../heap");
    accepted.assert_fails(0, "already finished");
    accepted.assert_prints("old");
}

#[test]
fn inherited_files_reach_the_program_and_roll_back() {
    let program = "sh -c 'read a <&4; echo $a >&3
        echo point 1 >&2; until [ -e ../1 ]; do sleep 0.05; done
        read b <&4; echo $b >&3; echo $b >&5
        echo point 2 >&2; until [ -e ../2 ]; do sleep 0.05; done' 3>>log 4<input 5>&1";
    let sandbox = Sandbox::new();
    let mut run = sandbox.start(&format!("seq 3 >input; {JOB} {program}"));
    run.wait_for_log("point 1");
    run.checkpoint_and_release();
    run.wait_for_log("point 2");
    let outcome = run.kill_and_finish();
    outcome.assert_equals(&sandbox.native(&format!("seq 3 >input; {program}")));

    let truncating = sandbox.run("$PLURIX run true 3>log");
    truncating.assert_fails(0, "use '3>>' instead");
    let deleted = sandbox.run("exec 3<input; rm input; $PLURIX run true");
    deleted.assert_fails(0, "does not inherit descriptor 3");
}

#[test]
fn a_job_keeps_its_host_name_and_warns_of_stale_credentials() {
    if !require_root("cannot change the host name") {
        return;
    }
    let sandbox = Sandbox::new();
    let program = script(&sandbox.0, "program", &format!("{HOLD}; uname -n"));
    let start_on = |host: &str| {
        let user = "setpriv --reuid 4242 --regid 4242 --clear-groups";
        let login = format!("hostname {host}; export KRB5CCNAME={host}");
        let line = format!("exec unshare --uts sh -c '{login}; exec {user} {JOB} {program}'");
        start_as_root(&sandbox, &line)
    };
    let mut run = start_on("first");
    run.wait_for_log("point 1");
    run.preempt();
    sandbox.release(1);

    let outcome = start_on("second").finish();
    outcome.assert_fails(0, "keeps its original KRB5CCNAME");
    outcome.assert_logs(RESTORED, true);
    outcome.assert_prints("first\n");
}

#[test]
fn supplementary_groups_can_be_assigned() {
    if !require_root("cannot join groups") {
        return;
    }
    let command = format!(
        "setpriv --reuid 4242 --regid 4242 --groups 5000,5001 {JOB} sh -c \
         'touch a; chgrp 5001 a; cp -a a b; stat -c %g b'"
    );
    let outcome = start_as_root(&Sandbox::new(), &command).finish();
    outcome.assert_prints("5001\n");
}

#[test]
fn a_stopped_job_repeats_no_work() {
    let program = "i=0; while [ $i -lt 300 ]; do i=$((i + 1)); date +%N
        [ $i != 50 ] || echo point 1 >&2; [ -e ../1 ] || sleep 0.05; done";
    // Through a pipe, output cannot be rolled back, so a repeated line would appear twice.
    let command = format!("exec {JOB} --page-servers 3 sh -c '{program}' >>out");
    let sandbox = Sandbox::new();
    stop_at_hold_point(&sandbox, &command);
    let outcome = sandbox.run(&command);
    outcome.assert_logs(RESTORED, true);
    outcome.assert_logs("warning", false);
    sandbox.native("wc -l <../job/out").assert_prints("300\n");
}

#[test]
fn a_job_starts_without_ignored_signals() {
    let outcome = Sandbox::new().native("$PLURIX run grep SigIgn /proc/self/status");
    outcome.assert_prints("SigIgn:\t0000000000000000\n");
}

#[test]
fn a_resume_uses_the_companion_that_it_has_started_in_advance() {
    let sandbox = Sandbox::new();
    let script = "echo point 1 >&2; until [ -e ../1 ]; do sleep 0.05; done
        tr \"\\0\" \" \" </proc/$PPID/cmdline";
    let mut run = sandbox.start(&format!("exec $PLURIX run --dir ../heap sh -c '{script}'"));
    run.wait_for_log("point 1");
    run.preempt();
    let resumed = sandbox.run("touch ../1; $PLURIX resume ../heap");
    resumed.assert_fails(0, RESTORED);
    resumed.assert_prints("plurix companion --held ");
}

#[test]
fn signaling_its_whole_session_affects_only_the_job() {
    let sandbox = Sandbox::new();
    for signal in ["TERM", "KILL", "STOP"] {
        let script = format!(
            "sleep 1000 & for pid in $(pgrep -s 0); do [ $pid = $$ ] || kill -{signal} $pid; done
            kill -KILL $!; sleep 1; echo done"
        );
        let outcome = sandbox.run(&format!("$PLURIX run sh -c '{script}'"));
        outcome.assert_prints("done\n");
        outcome.assert_logs("restarted", false);
    }
}

#[test]
fn a_restored_process_that_executes_its_replaced_file_gets_a_warning() {
    let tools = Sandbox::with_program(RESTRICT, "");
    let without_namespaces = format!("{} docker", tools.0.join("restrict"));
    for (host, replacement, warnings) in [
        ("", "true", 0),
        ("", "ln -f echo child", 1),
        (&without_namespaces, "true", 0),
        (&without_namespaces, "ln -f echo child", 1),
    ] {
        let sandbox = Sandbox::new();
        let child = "echo point 1 >&2; until [ -e ../1 ]; do sleep 0.05; done
            /proc/self/exe -c :; exec /proc/self/exe -c :";
        let mut run = sandbox.start(&format!(
            "cp /bin/sh ../child; cp /bin/echo ../echo; chmod go-w ../child
            exec {host} $PLURIX run --dir ../heap sh -c '../child -c \"{child}\"; true'"
        ));
        run.wait_for_log("point 1");
        run.preempt();
        let resume = format!("(cd ..; {replacement}; touch 1); {host} $PLURIX resume ../heap");
        let resumed = sandbox.run(&resume);
        resumed.assert_fails(0, RESTORED);
        let count = resumed.log.matches("may have been replaced").count();
        assert_eq!(count, warnings, "{host}: {}", resumed.log);
    }
}

#[test]
fn another_command_is_refused_without_a_promise_to_continue() {
    let sandbox = Sandbox::new();
    let mut run =
        sandbox.start("exec $PLURIX run --dir ../heap sh -c 'echo point 1 >&2; sleep 1000'");
    run.wait_for_log("point 1");
    run.preempt();
    let refused = sandbox.run("$PLURIX run --dir ../heap echo hello");
    refused.assert_fails(1, "differs from this command");
    refused.assert_logs("the job continues", false);
}
