//! Standard input, output and signals across a rollback.

use rustix::process::Signal;

use super::{Outcome, RUN, Sandbox};
use crate::common::{assert_contains, concurrently};

const SUM: &str = "200000 items, sum 20000100000\n";

#[test]
fn a_change_to_the_stored_input_and_a_late_kill_are_reported() {
    let sandbox = Sandbox::with_program("streams.c", "");
    for (script, is_changed) in [("cat", false), ("echo 2 >>other; cat", true)] {
        let unnamed = "echo 1 >in; exec <in; ln -f in other; rm in";
        let command = format!("{unnamed}; $PLURIX run --kill 1@1h sh -c '{script}'");
        let outcome = sandbox.run(&command);
        outcome.assert_logs("standard input has changed", is_changed);
        assert_contains(&outcome.log, "ended before these kills");
    }
}

#[test]
fn a_job_that_changes_the_file_on_its_input_reads_the_change_and_resumes() {
    let sandbox = Sandbox::new();
    let script = "read a; echo 3 >>in; echo ready >&2; until [ -e ../1 ]; do sleep 0.05; done; cat";
    let command = format!("exec {RUN} sh -c '{script}' <in");
    let mut run = sandbox.start(&format!("seq 2 >in; {command}"));
    run.wait_for_log("ready");
    run.wait_for_checkpoint();
    run.preempt();
    sandbox.release(1);
    let outcome = sandbox.run(&command);
    assert_contains(&outcome.log, super::RESTORED);
    outcome.assert_prints("2\n3\n");
    for change in ["cp in other; exec <other", "sleep 0.1; seq 9 >in; exec <in"] {
        let run = sandbox.start(&format!("{change}; {RUN} sh -c '{script}'"));
        run.finish().assert_fails(1, "standard input");
    }
}

#[test]
fn a_restarted_program_reads_its_original_input_although_the_file_was_replaced() {
    concurrently(["mv in old; : >in", "rm in", "seq 9 >in"], |change| {
        let sandbox = Sandbox::new();
        let script = "echo ready >&2; until [ -e ../1 ]; do sleep 0.05; done; cat";
        let command =
            format!("seq 2 >in; $PLURIX run --checkpoint-interval 1h sh -c '{script}' <in");
        let mut run = sandbox.start(&command);
        run.wait_for_log("ready");
        assert!(sandbox.shell("job", change).status().unwrap().success());
        assert!(run.kill_program());
        run.wait_for_log("reads a copy");
        sandbox.release(1);
        assert_eq!(run.finish().text(), "1\n2\n");
    });
}

#[test]
fn input_can_be_writable_or_generated_by_the_kernel() {
    let script = "echo ab >in; $PLURIX run sh -c 'printf c >&0' <>in; cat in
        $PLURIX run grep -c ^Name: </proc/self/status";
    assert_eq!(Sandbox::new().native(script).text(), "cb\n1\n");
}

#[test]
fn input_is_read_exactly_once() {
    let inputs = ["(sleep 1; seq 200000) |", "seq 200000 >in; <in"];
    concurrently(inputs, |input| {
        let sandbox = Sandbox::with_program("streams.c", "");
        let start = |input| sandbox.start(&format!("{input} {RUN} ../streams read"));
        start(input).roll_back().assert_prints(SUM);
        let repeat = |input| start(input).finish();
        assert_eq!(repeat(input).text(), SUM);
        for other in ["seq 200001 |", "seq 2 200001 |", "seq 9 >in; <in", ""] {
            repeat(other).assert_fails(1, "standard input");
        }
    });
}

#[test]
fn input_that_a_power_failure_has_lost_is_taken_from_the_pipe_again() {
    let sandbox = Sandbox::new();
    let script = "read a; echo ready >&2; until [ -e ../1 ]; do sleep 0.05; done; cksum";
    let command = format!("seq 900000 | {RUN} sh -c '{script}'");
    let mut run = sandbox.start(&command);
    run.wait_for_log("ready");
    run.wait_for_checkpoint();
    sandbox.native("$PLURIX stop ../heap").assert_fails(0, "");
    run.finish();
    let resumed = sandbox.run(&format!(
        "rm ../heap/input.spool/* && touch ../1 && {command}"
    ));
    resumed.assert_logs(super::RESTORED, true);
    resumed.assert_equals(&sandbox.native("seq 2 900000 | cksum"));
}

#[test]
fn a_job_whose_producer_has_not_written_yet_needs_it_to_resume() {
    let sandbox = Sandbox::new();
    let run = "$PLURIX run --dir ../heap sh -c 'touch ../started; wc -l'";
    sandbox.native(&format!(
        "(until [ -e ../stopped ]; do sleep 0.1; done) | timeout 600 {run} &
         until [ -e ../started ] && $PLURIX status ../heap; do sleep 0.1; done
         $PLURIX stop ../heap; touch ../stopped; wait"
    ));
    (sandbox.native("$PLURIX resume ../heap")).assert_fails(1, "standard input is a pipe");
    let resumed = sandbox.native("seq 30 | $PLURIX resume ../heap");
    resumed.assert_prints("30\n");
}

#[test]
#[ignore = "slow"]
fn slow_large_output_passes_through_and_a_closed_pipe_ends_the_job() {
    let sandbox = Sandbox::new();
    let outcome = sandbox.native("head -c 100M /dev/zero | $PLURIX run --kill 1@200ms cat | cksum");
    outcome.assert_equals(&sandbox.native("head -c 100M /dev/zero | cksum"));
    let outcome = sandbox.native("($PLURIX run yes; echo $? >&2) | head -2");
    assert_eq!((outcome.text(), &*outcome.log), ("y\ny\n", "141\n"));
}

#[test]
fn spooled_output_moves_with_the_heap_and_is_verified() {
    let sandbox = Sandbox::new();
    let run = |before: &str, options: &str| {
        sandbox.native(&format!("{before} && $PLURIX run {options} seq 500000"))
    };
    let native = sandbox.native("seq 500000");
    let assert_repeats = |outcome: Outcome| {
        outcome.assert_fails(1, "its stored result may be out of date");
        assert!(outcome.output == native.output, "{}", outcome.log);
    };
    run(":", "--dir ../a").assert_equals(&native);
    assert_repeats(run("mv ../a ../b", "--dir ../b"));
    let corrupt = "cp -a ../b ../c; for f in ../c/output.spool/*; do echo x 1<>$f; done";
    run(corrupt, "--dir ../c").assert_fails(1, "checksum");
    assert_repeats(run(":", "--dir ../b --backup-to ../backup"));
    assert_repeats(run("rm -r ../b/output.spool", "--dir ../b"));
}

#[test]
fn lines_with_timings_appear_once_and_held_output_is_exact() {
    concurrently(["", "--hold-output"], |option| {
        let sandbox = Sandbox::with_program("streams.c", "");
        let mut run = sandbox.start(&format!("{RUN} {option} ../streams times"));
        let outcome = if option.is_empty() {
            run.roll_back()
        } else {
            // The second hold point is not announced, because its message is held too.
            run.wait_for_log("point 1");
            sandbox.release(1);
            run.wait_for_log("packet mode");
            run.kill_and_finish()
        };
        let text = outcome.text();
        let words = Vec::from_iter(text.lines().map(|it| Vec::from_iter(it.split(' '))));
        let numbers = |column: usize| {
            let lines = words[..200].iter();
            lines.map(move |it| it[column].parse::<u64>().unwrap())
        };
        assert!(numbers(1).eq(0..200) && words.len() == 201, "{text}");
        let is_exact = numbers(3).sum::<u64>().to_string() == words[200][3];
        assert_eq!(is_exact, !option.is_empty());
        outcome.assert_logs("--hold-output", !is_exact);
    });
}

#[test]
fn different_binary_output_fails_the_job() {
    let sandbox = Sandbox::with_program("streams.c", "");
    let mut run = sandbox.start(&format!("{RUN} ../streams binary"));
    run.advance();
    assert!(run.kill_program());
    run.finish().assert_fails(1, "--hold-output");
}

#[test]
fn job_waits_for_processes_that_outlive_the_program() {
    let outcome = Sandbox::new().native("$PLURIX run sh -c '(sleep 0.3; echo late) & exit 4'");
    assert_eq!((outcome.code, outcome.text()), (Some(4), "late\n"));
}

#[test]
fn paused_checkpoints_are_reported_and_signals_are_forwarded() {
    let sandbox = Sandbox::with_program("streams.c", "");
    sandbox.release(1);
    let mut run = sandbox.start(&format!("exec {RUN} ../streams signal"));
    run.wait_for_log("checkpoints are paused: the program has a pipe in packet mode open");
    sandbox.release(2);
    run.wait_for_log("checkpoints have resumed");
    run.signal(Signal::USR1);
    assert_contains(run.finish().text(), "0 items");
}

#[test]
fn a_program_with_the_name_of_a_demo_runs_and_is_reported_by_name() {
    let outcome = Sandbox::new().native("seq 3 >lines; $PLURIX run --json sort -r lines");
    let summary: serde_json::Value = serde_json::from_str(outcome.text()).expect(&outcome.log);
    assert_eq!(summary["program"], "sort");
    assert_eq!(summary["facts"]["output"], "3\n2\n1\n");
}

#[test]
fn the_summary_has_only_the_output_of_the_program() {
    let orphan = "(until grep -q warning log; do sleep 0.1; done; echo 1) &";
    let outcome = Sandbox::new().native(&format!("$PLURIX run --json sh -c '{orphan}' 2>log"));
    let summary: serde_json::Value = serde_json::from_str(outcome.text()).expect(&outcome.log);
    assert_eq!(summary["facts"]["output"], "1\n");
}
