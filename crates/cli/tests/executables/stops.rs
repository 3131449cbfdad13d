//! Stop signals to any process of a job, and the output of the resumed job.

use std::fs;

use rustix::process::Signal;

use super::{Cluster, RESTORED, Run, Sandbox};
use crate::common::signals::{parent, process_tree, signal_all};
use crate::common::{assert_contains, concurrently, proc_file, wait_for_members, wait_until};

/// With this interval, only a final checkpoint keeps any work.
const JOB: &str = "$PLURIX run --dir ../heap --checkpoint-interval 1h";
/// Makes the output pass through the heap, as it does on several hosts.
const RELAYED: &str = "--page-servers 3";
/// Appends the stored output of a finished job to the file `out`.
const RESUME_TO_OUT: &str = "$PLURIX resume ../heap >>out";

fn steps() -> String {
    Vec::from_iter((0..200).map(|it| format!("step {it}\n"))).concat()
}

fn release_all(sandbox: &Sandbox) {
    (1..=2).for_each(|point| sandbox.release(point));
}

fn read_output(sandbox: &Sandbox) -> String {
    fs::read_to_string(sandbox.0.join("job/out")).unwrap_or_default()
}

/// Kills `plurix run`, and waits for its page servers, which still write while they shut down.
fn kill_and_await_members(run: Run<'_>) {
    let launcher = run.pid();
    run.signal(Signal::KILL);
    run.finish();
    wait_for_members(launcher, 0);
}

#[test]
fn a_signal_to_any_process_gives_a_final_checkpoint() {
    let distributed = "--stations 2 --always-distribute ../stops sigwait";
    let cases = [
        ("../stops default", "all", Signal::TERM),
        ("../stops default", "all", Signal::HUP),
        ("../stops default", "launcher", Signal::INT),
        ("../stops default", "companion", Signal::TERM),
        ("../stops default", "page-server", Signal::TERM),
        ("../stops handler", "program", Signal::TERM),
        ("../stops sigwait", "program", Signal::TERM),
        ("../stops signalfd", "program", Signal::TERM),
        ("../stops blocked", "program", Signal::TERM),
        (distributed, "all", Signal::TERM),
    ];
    concurrently(cases, |(program, target, signal)| {
        let sandbox = Sandbox::with_program("stops.c", "");
        let script = format!("exec env --default-signal {JOB} {program} >out");
        let mut run = sandbox.start(&script);
        run.wait_for_log("point ");
        let mut all = process_tree(run.pid());
        all.retain(|pid| match target {
            "all" => true,
            "program" => Some(*pid) == run.program(),
            "companion" => Some(*pid) == run.program().and_then(parent),
            _ => proc_file(*pid, "cmdline").contains(target),
        });
        match target {
            "launcher" => run.signal(signal),
            _ => signal_all(&all, signal),
        }
        sandbox.release(0);
        let stopped = run.finish();
        stopped.assert_fails(85, "the final checkpoint is stored");
        stopped.assert_logs("restarted", false);
        release_all(&sandbox);
        sandbox.run(&script).assert_fails(0, RESTORED);
        assert_eq!(read_output(&sandbox), steps());
    });
}

#[test]
#[ignore = "slow"]
fn slow_the_shutdown_of_one_host_moves_the_job_and_that_of_all_stops_it() {
    let sandbox = Sandbox::with_program("stops.c", "");
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let start = || sandbox.start_on(&cluster, "--checkpoint-interval 1h ../stops handler");
    let shut_down = |run: &Run<'_>, is_all: bool| {
        let program = run.program().unwrap();
        for host in cluster.network.hosts() {
            let mut processes = host.processes();
            processes.retain(|it| {
                let line = proc_file(*it, "cmdline");
                *it == program || line.split('\0').next().unwrap().ends_with("plurix")
            });
            if is_all || processes.contains(&program) {
                signal_all(&processes, Signal::TERM);
            }
        }
    };
    let mut run = start();
    run.wait_for_log("point 1");
    shut_down(&run, false);
    run.wait_for_log(RESTORED);
    shut_down(&run, true);
    signal_all(&process_tree(run.pid()), Signal::TERM);
    let first = run.finish();
    first.assert_fails(85, "the final checkpoint is stored");
    release_all(&sandbox);
    let second = start().finish();
    second.assert_fails(0, RESTORED);
    assert_eq!([first.text(), second.text()].concat(), steps());
}

#[test]
#[ignore = "slow"]
fn slow_resumed_output_is_complete_whatever_happened_to_its_file() {
    let padded = "truncate -s +8 out; echo step 61 >>out";
    let torn = "printf 'other\\nstep 60\\nstep 6' >>out";
    let cases = [
        (Signal::TERM, "true", ">>out"),
        (Signal::TERM, "true", "1<>out"),
        (Signal::TERM, "true", "| cat >>out"),
        (Signal::TERM, "yes header | head -999 >out", ">>out 2>&1"),
        (Signal::TERM, "truncate -s 100 out", ">>out"),
        (Signal::KILL, "truncate -s 100 out", ">>out"),
        (Signal::KILL, "truncate -s +99 out", ">>out 2>&1"),
        (Signal::KILL, padded, ">>out"),
        (Signal::KILL, torn, ">>out"),
    ];
    concurrently(cases, |(signal, change, redirection)| {
        let sandbox = Sandbox::with_program("stops.c", "");
        let mut run = sandbox.start(&format!("exec {JOB} {RELAYED} ../stops default >out"));
        run.wait_for_log("point 1");
        let launcher = run.pid();
        run.signal(signal);
        run.finish();
        wait_for_members(launcher, 0);
        release_all(&sandbox);
        // The last two commands repeat the finished job, which is an error.
        let commands = [
            (change, redirection, 0),
            ("true", ">>out", 1),
            ("true", ">out", 1),
        ];
        for (change, redirection, code) in commands {
            let script = format!("{change}; {JOB} {RELAYED} ../stops default {redirection}");
            sandbox.run(&script).assert_fails(code, "");
            let output = read_output(&sandbox);
            let lines = output.split_inclusive('\n');
            let lines = lines.filter(|it| it.contains("step"));
            assert_eq!(String::from_iter(lines), steps(), "{script}");
        }
    });
}

#[test]
fn a_write_error_loses_neither_work_nor_output() {
    let sandbox = Sandbox::with_program("stops.c", "");
    let run = |rest| sandbox.run(&format!("{JOB} ../stops default {rest}"));
    run(">/dev/full").assert_fails(1, "No space left");
    release_all(&sandbox);
    let resumed = run("| cat");
    assert_contains(&resumed.log, RESTORED);
    assert_eq!(resumed.text(), steps());
    run(">out; truncate -s 100 out; truncate -s 200 out");
    sandbox.run(RESUME_TO_OUT).assert_fails(0, "");
    assert_eq!(read_output(&sandbox), steps());
    for command in ["--help", "completions bash", "run --json true"] {
        let outcome = sandbox.native(&format!("$PLURIX {command} >/dev/full"));
        outcome.assert_fails(1, "No space left");
    }
}

#[test]
fn an_older_copy_of_the_heap_repeats_no_output_in_a_shared_file() {
    // `sed -i` drops extended attributes, and `--quiet` omits the report of the restore.
    let cases = [
        ("", "sed -i 's/step 99/step 9other\\n9/' out"),
        ("--quiet", "true"),
    ];
    concurrently(cases, |(option, change)| {
        let sandbox = Sandbox::with_program("stops.c", "");
        let job = format!("{JOB} {RELAYED} {option} ../stops default >>out 2>&1");
        let run = sandbox.start(&format!("exec {job}"));
        wait_until("point 1", || read_output(&sandbox).contains("point 1"));
        run.preempt();
        release_all(&sandbox);
        let script = format!(
            "cp -a ../heap ../old; echo requeued >>out; {job}; {change}; cp out ../expected; \
             rm -r ../heap; mv ../old ../heap; {job} && ! diff out ../expected | grep step >&2"
        );
        sandbox.run(&script).assert_fails(0, "");
    });
}

#[test]
fn an_older_copy_of_the_heap_fails_if_its_output_differs() {
    let sandbox = Sandbox::new();
    let program = "echo first; echo ready >&2; until [ -e ../1 ]; do :; done; cat ../result";
    let job = format!("exec {JOB} {RELAYED} sh -c '{program}'");
    let start = |change: &str| sandbox.start(&format!("{change}; {job} >>out"));
    let mut run = start("echo one >../result");
    run.wait_for_log("ready");
    run.preempt();
    sandbox.release(1);
    start("cp -a ../heap ../old").finish().assert_fails(0, "");
    for change in ["rm -r ../heap; mv ../old ../heap; echo two >../result", ":"] {
        start(change).finish().assert_fails(1, "job/out also has");
    }
    start("rm out").finish().assert_fails(0, "");
    assert_eq!(read_output(&sandbox), "first\ntwo\n");
}

#[test]
fn a_copy_from_the_middle_of_a_run_is_recognized_without_extended_attributes() {
    let sandbox = Sandbox::new();
    let wait = |point| format!("until [ -e ../{point} ]; do sleep 0.1; done");
    let program = format!("echo first; {}; cat ../result; {}", wait(1), wait(2));
    let start = |change: &str| {
        sandbox.start(&format!(
            "{change}; exec {JOB} {RELAYED} sh -c '{program}' >>out"
        ))
    };
    let checksum = "cat $XDG_STATE_HOME/plurix/outputs/* | cksum";
    let revision = || sandbox.native(checksum).output;
    let run = start("echo one >../result");
    wait_until("output", || read_output(&sandbox) == "first\n");
    sandbox.native("cp -a ../heap ../old");
    let copied = revision();
    sandbox.release(1);
    wait_until("the result", || read_output(&sandbox).contains("one"));
    wait_until("a revision", || revision() != copied);
    kill_and_await_members(run);
    sandbox.release(2);
    let change = "mv ../heap ../new; mv ../old ../heap; echo two >../result; cp out t; mv t out";
    start(change).finish().assert_fails(1, "job/out also has");
}

#[test]
fn a_final_checkpoint_does_not_create_a_moved_directory_again() {
    let sandbox = Sandbox::new();
    let mut run = sandbox.start(&format!("exec {JOB} sh -c 'echo ready >&2; sleep 600'"));
    run.wait_for_log("ready");
    let heap = sandbox.0.join("heap");
    fs::rename(&heap, sandbox.0.join("moved")).unwrap();
    kill_and_await_members(run);
    // The launcher, which may still have been writing its status, creates no page server files.
    assert!(!heap.join("images").exists());
}

#[test]
fn a_stop_signal_to_the_writer_of_a_pipe_does_not_end_the_input() {
    let sandbox = Sandbox::new();
    let program = "while read n; do echo got $n >&2; last=$n; done; echo $last";
    let job = format!("{JOB} sh -c '{program}'");
    // The second writer is stopped while its data is compared with that of the first.
    for (count, condition) in [(5, "grep -q 'got 5' err"), (2, "[ -S ../heap/socket ]")] {
        let writer = format!("seq {count}; until {condition}; do sleep 0.1; done; exec >&-");
        let script =
            format!("mkfifo in; ({writer}; sleep 0.1; kill $$) >in & exec {job} <in 2>err");
        sandbox.run(&script).assert_fails(85, "");
    }
    let resumed = sandbox.run(&format!("seq 9 | {job}"));
    resumed.assert_fails(0, RESTORED);
    assert_eq!(resumed.text(), "9\n");
}

#[test]
fn a_job_that_has_seen_the_end_of_its_input_refuses_more() {
    let sandbox = Sandbox::new();
    let job = format!("{JOB} sh -c 'while read n; do :; done; echo end >&2; while :; do :; done'");
    let mut run = sandbox.start(&format!("mkfifo in; seq 5 >in & exec {job} <in"));
    run.wait_for_log("end\n");
    run.preempt();
    let resumed = sandbox.run(&format!("seq 9 | {job}"));
    resumed.assert_fails(1, "longer than the 10 bytes");
}

#[test]
fn truncation_during_a_run_is_an_error_unless_the_file_is_appended_to() {
    concurrently([(">out", 1), (">>out", 0)], |(redirection, code)| {
        let sandbox = Sandbox::with_program("stops.c", "");
        let start = |rest| sandbox.start(&format!("{JOB} {RELAYED} ../stops default {rest}"));
        let mut run = start(redirection);
        run.wait_for_log("point 1");
        fs::write(sandbox.0.join("job/out"), "").unwrap();
        release_all(&sandbox);
        run.finish().assert_fails(code, "was truncated");
        sandbox.run(RESUME_TO_OUT).assert_fails(0, "");
        assert_eq!(read_output(&sandbox) == steps(), code == 1);
    });
}

#[test]
fn a_truncation_is_noticed_while_the_job_writes_continuously() {
    let sandbox = Sandbox::new();
    let program = "i=0; until [ -e ../1 ]; do echo $((i += 1)); done; echo $i >count";
    let run = sandbox.start(&format!("exec {JOB} sh -c '{program}' >out"));
    wait_until("output", || read_output(&sandbox).contains("\n20000\n"));
    fs::write(sandbox.0.join("job/out"), "").unwrap();
    wait_until("more output", || !read_output(&sandbox).is_empty());
    sandbox.release(1);
    let outcome = run.finish();
    outcome.assert_fails(0, "was truncated");
    let expected = sandbox.native("seq $(cat ../job/count)");
    assert!(read_output(&sandbox) == expected.text(), "{}", outcome.log);
}

#[test]
fn standard_error_is_complete_after_it_leaves_a_shared_file() {
    let sandbox = Sandbox::with_program("stops.c", "");
    let job = format!("exec {JOB} {RELAYED} ../stops default >out");
    let run = sandbox.start(&format!("{job} 2>&1"));
    wait_until("point 1", || read_output(&sandbox).contains("point 1"));
    run.preempt();
    release_all(&sandbox);
    sandbox.run(&job).assert_fails(0, "point 1");
    assert_eq!(read_output(&sandbox), steps());
}

#[test]
fn output_is_exact_if_a_run_starts_before_its_predecessor_has_ended() {
    concurrently([">>out", ">out", ">>out 2>&1", ">out 2>&1"], |to| {
        let sandbox = Sandbox::new();
        let program = "echo 1; until [ -e ../1 ]; do sleep 0.1; done; seq 2 200";
        let start = || sandbox.start(&format!("exec {JOB} sh -c '{program}' {to}"));
        let first = start();
        wait_until("output", || read_output(&sandbox).contains("1\n"));
        let mut second = start();
        // A run measures its output file when it opens the file for reading.
        let reader = format!("ls -l /proc/{}/fd | grep '^lr.*/out$'", second.pid());
        wait_until("the second run", || {
            sandbox.native(&reader).code == Some(0) || second.has_exited()
        });
        sandbox.release(1);
        first.finish();
        // The second run gives up if the first takes too long.
        let finds_result =
            |run: Run<'_>| (run.finish().log + &read_output(&sandbox)).contains("already finished");
        assert!(finds_result(second) || finds_result(start()));
        let output = read_output(&sandbox);
        let numbers = output.lines().flat_map(str::parse::<u32>);
        assert!(numbers.eq(1..=200) && !output.contains('\0'), "{output}");
    });
}

#[test]
fn a_users_file_with_the_name_of_the_lock_is_preserved() {
    let script = "mkdir -m 700 d; echo mine >d/lock; $PLURIX run --dir d true; cat d/lock";
    assert_eq!(Sandbox::new().native(script).text(), "mine\n");
}
