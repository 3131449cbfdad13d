//! Regular files on standard output and standard error, which the job writes itself.

use super::{RESTORED, Run, Sandbox};
use crate::common::{concurrently, wait_until};

const RUN: &str = "$PLURIX run --dir ../heap --checkpoint-interval 1h";

/// Returns a command that runs the three `steps`, with a hold point after the first two.
fn job(steps: [&str; 3]) -> String {
    let [first, second, third] = steps;
    format!(
        "{RUN} sh -ec 'hold() {{ touch ../at$1; until [ -e ../$1 ]; do sleep 0.05; done; }}
        mkdir ../started; {first}; hold 1; {second}; hold 2; {third}'"
    )
}

/// Starts `script`, and takes its job to the second hold point, with a checkpoint at the first.
fn advance<'a>(sandbox: &'a Sandbox, script: &str) -> Run<'a> {
    let run = sandbox.start(script);
    wait_until("the first step", || sandbox.0.join("at1").exists());
    let saved = sandbox.native("$PLURIX checkpoint ../heap && touch ../1");
    saved.assert_fails(0, "");
    wait_until("the second step", || sandbox.0.join("at2").exists());
    run
}

/// Ends the run and its job without a checkpoint, as a scheduler's SIGKILL does.
fn kill(sandbox: &Sandbox, run: Run<'_>) {
    run.signal(rustix::process::Signal::KILL);
    wait_until("the end of the program", || run.program().is_none());
    drop(run);
    sandbox.release(2);
}

/// Returns the lines of `file` that do not come from Plurix, separated by spaces.
fn lines(sandbox: &Sandbox, file: &str) -> String {
    let script = format!("grep -av -e ^plurix -e ^resuming -e ^warning -e ^station {file} | xargs");
    sandbox.run(&script).text().trim_end().to_owned()
}

#[test]
fn the_job_reads_and_seeks_its_output() {
    let program = "perl -e '$| = 1; print qq(rows 0\\n); print STDERR qq(x\\n);
        system q(cp out copy; cat copy); seek STDOUT, 0, 0; print qq(rows 3\\n)'";
    let script = |prefix| format!("{{ {prefix} {program}; echo after; }} >out 2>&1");
    let sandbox = Sandbox::new();
    sandbox
        .run(&script(RUN))
        .assert_equals(&sandbox.native(&script("")));
}

#[test]
fn output_that_differs_after_a_failure_is_rolled_back() {
    concurrently([">", ">>"], |redirection| {
        let sandbox = Sandbox::new();
        let random = "head -c 100000 /dev/urandom | tee random";
        let program = job(["seq 3", random, "seq 500"]);
        let run = advance(
            &sandbox,
            &format!("{{ echo a; {program}; echo z; }} {redirection}out"),
        );
        run.kill_and_finish().assert_fails(0, RESTORED);
        let compared = sandbox.run("{ echo a; seq 3; cat random; seq 500; echo z; } | cmp - out");
        compared.assert_fails(0, "");
    });
}

#[test]
fn the_messages_of_plurix_do_not_prevent_a_rollback() {
    let sandbox = Sandbox::new();
    let program = job(["seq 3", "seq 100 | shuf -n 9 | tee random", "seq 7 9"]);
    kill(
        &sandbox,
        advance(&sandbox, &format!("exec {program} >out 2>&1")),
    );
    sandbox
        .run(&format!("{program} >>out 2>&1"))
        .assert_fails(0, "");
    let random = lines(&sandbox, "random");
    assert_eq!(lines(&sandbox, "out"), format!("1 2 3 {random} 7 8 9"));
    sandbox
        .run("grep -c -e resuming -e warning out")
        .assert_prints("1\n");
}

#[test]
fn the_lines_of_other_writers_are_kept_and_none_is_repeated() {
    let sandbox = Sandbox::new();
    let program = job(["seq 3", "seq 4 6", "seq 7 9"]);
    let sibling = "(until [ -e ../at2 ]; do sleep 0.05; done; echo other; touch ../written)";
    let run = advance(&sandbox, &format!("{{ {sibling} & {program}; }} >out"));
    wait_until("the other writer", || sandbox.0.join("written").exists());
    run.kill_and_finish().assert_fails(0, RESTORED);
    assert_eq!(lines(&sandbox, "out"), "1 2 3 4 5 6 other 7 8 9");
}

#[test]
fn a_resumed_job_ends_with_its_complete_output() {
    let cases = [
        (":", ">>out", "start 1 2 3 4 5 6 again 7 8 9"),
        (":", ">out", "start 1 2 3 again 4 5 6 7 8 9"),
        ("rm out", ">>out", "start 1 2 3 again 4 5 6 7 8 9"),
        ("mv out out.1", ">out", "start 1 2 3 again 4 5 6 7 8 9"),
        ("mv out moved", ">>moved", "start 1 2 3 4 5 6 again 7 8 9"),
    ];
    concurrently(cases, |(change, redirection, expected)| {
        let sandbox = Sandbox::new();
        let program = job(["seq 3", "seq 4 6", "seq 7 9"]);
        let run = advance(
            &sandbox,
            &format!("exec >out 2>&1; echo start; exec {program}"),
        );
        kill(&sandbox, run);
        let script = format!("{change}; exec {redirection} 2>&1; echo again; exec {program}");
        sandbox.run(&script).assert_fails(0, "");
        assert_eq!(
            lines(&sandbox, redirection.trim_start_matches('>')),
            expected
        );
    });
}

#[test]
fn a_job_that_is_resumed_into_a_pipe_prints_the_rest_there() {
    let sandbox = Sandbox::new();
    let program = job(["seq 3", "seq 4 6", "seq 7 9"]);
    kill(&sandbox, advance(&sandbox, &format!("exec {program} >out")));
    let resumed = sandbox.run("$PLURIX resume ../heap | xargs");
    resumed.assert_prints("4 5 6 7 8 9\n");
    resumed.assert_logs("only the rest", true);
    assert_eq!(lines(&sandbox, "out"), "1 2 3");
}

#[test]
fn a_truncation_during_the_run_is_repaired() {
    let sandbox = Sandbox::new();
    let run = advance(
        &sandbox,
        &format!("{} >out", job(["seq 3", "seq 4 6", "seq 7 9"])),
    );
    sandbox.run(": >out; touch ../2");
    run.finish().assert_fails(0, RESTORED);
    assert_eq!(lines(&sandbox, "out"), "1 2 3 4 5 6 7 8 9");
}

#[test]
fn a_finished_job_prints_its_output_again_unless_the_file_has_it() {
    let program = format!("{RUN} sh -ec 'mkdir once; seq 3'");
    let script = format!(
        "{program} >out; {program} >>out; xargs <out; {program} >out; xargs <out; {program} | xargs
        $PLURIX logs ../heap | xargs"
    );
    Sandbox::new()
        .run(&script)
        .assert_prints(&"1 2 3\n".repeat(4));
}

#[test]
fn an_older_copy_of_the_heap_does_not_repeat_output_silently() {
    let sandbox = Sandbox::new();
    let program = job(["seq 3", ":", "seq 4 6"]);
    advance(&sandbox, &format!("exec {program} >>out")).preempt();
    let script = format!(
        "touch ../2; cp -a ../heap ../old; {program} >>out; rm -r ../heap; mv ../old ../heap
        {program} >>out"
    );
    sandbox.run(&script).assert_fails(1, "an older copy");
    assert_eq!(lines(&sandbox, "out"), "1 2 3 4 5 6");
}
