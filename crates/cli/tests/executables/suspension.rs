//! Failures after which a job keeps its checkpoint, and the same command resumes it.

use std::fs;

use rustix::process::{Signal, kill_process};

use super::{RESTORED, RUN, Sandbox};
use crate::common::signals::parent;
use crate::common::{assert_contains, concurrently, wait_until};

const SUM: &str = "549755289600\n";

#[test]
#[ignore = "slow"]
fn slow_failure_after_a_restore_returns_to_the_restored_checkpoint() {
    concurrently([(11, 139), (0, 7)], |(signal, code)| {
        let sandbox = Sandbox::with_program("fragile.c", "");
        let start = || sandbox.start(&format!("ulimit -c 0; exec {RUN} ../fragile {signal}"));
        let mut run = start();
        run.wait_for_log("point 1");
        run.preempt();

        fs::write(sandbox.0.join("unsuitable"), "").unwrap();
        sandbox.release(1);
        let mut run = start();
        run.wait_for_log("point 2");
        run.wait_for_checkpoint();
        // Neither checkpoints of the damage nor another restore displace the good checkpoint.
        assert!(run.kill_program());
        run.wait_for_checkpoint();
        sandbox.release(2);
        run.finish().assert_fails(code, "the same command");
        start().finish().assert_fails(code, "the same command");

        fs::remove_file(sandbox.0.join("unsuitable")).unwrap();
        let outcome = start().finish();
        let log = &outcome.log;
        assert_eq!((outcome.code, outcome.text()), (Some(0), SUM), "{log}");
        let files = Vec::from_iter(outcome.files.values().map(|it| &it.1[..]));
        assert_eq!(files, [SUM.as_bytes()]);
    });
}

#[test]
#[ignore = "takes over a minute"]
fn frequent_restores_replace_an_old_fallback() {
    let last_restore = |log: &str| {
        let (_, rest) = log.rsplit_once(RESTORED).unwrap();
        rest.lines().next().unwrap().to_owned()
    };
    let sandbox = Sandbox::with_program("fragile.c", "");
    let start = || sandbox.start(&format!("exec {RUN} ../fragile 0"));
    let mut run = start();
    run.wait_for_log("point 1");
    // No execution lasts long enough for its fallback to expire, but two of them together do.
    for (earlier_restores, seconds) in [0, 35, 35].into_iter().enumerate() {
        std::thread::sleep(std::time::Duration::from_secs(seconds));
        run.wait_for_checkpoint();
        assert!(run.kill_program());
        wait_until("a restore", || {
            run.log().matches(RESTORED).count() > earlier_restores
        });
    }
    let expected = last_restore(&run.log());

    fs::write(sandbox.0.join("unsuitable"), "").unwrap();
    sandbox.release(1);
    run.wait_for_log("point 2");
    run.wait_for_checkpoint();
    sandbox.release(2);
    run.finish().assert_fails(7, "the same command");

    fs::remove_file(sandbox.0.join("unsuitable")).unwrap();
    let outcome = start().finish();
    assert_eq!(outcome.text(), SUM, "{}", outcome.log);
    assert_eq!(last_restore(&outcome.log), expected);
}

#[test]
fn crash_of_the_worker_keeps_the_checkpoint() {
    let sandbox = Sandbox::with_program("fragile.c", "");
    let start = || sandbox.start(&format!("ulimit -c 0; exec {RUN} ../fragile 0"));
    let mut run = start();
    run.wait_for_log("point 1");
    run.wait_for_checkpoint();
    let worker = run.program().and_then(parent).and_then(parent).unwrap();
    kill_process(worker, Signal::ABORT).unwrap();
    run.finish().assert_fails(134, "the same command");
    (1..=2).for_each(|point| sandbox.release(point));
    let outcome = start().finish();
    assert_contains(&outcome.log, RESTORED);
    assert_eq!(outcome.text(), SUM);
}

#[test]
fn a_new_station_retries_a_submitted_job_that_has_crashed() {
    let sandbox = Sandbox::with_program("fragile.c", "");
    let script = r"ulimit -c 0; to='--join unix:socket'
        $PLURIX page-server --dir ../heap --listen unix:socket >&2 &
        until $PLURIX cluster submit $to ../fragile 11 >&2; do sleep 0.1; done
        $PLURIX station $to >&2 &
        until $PLURIX cluster logs 1 $to 2>&1 | grep -q 'point 1'; do sleep 0.1; done
        kill $!; wait $!; touch ../1 ../2 ../unsuitable; $PLURIX station $to >&2 &
        $PLURIX cluster logs 1 --follow $to; echo $?; rm ../unsuitable; $PLURIX station $to >&2 &
        while $PLURIX cluster jobs $to 2>&1 | grep -q 'new station'; do sleep 0.1; done
        $PLURIX cluster logs 1 --follow $to; $PLURIX cluster shutdown $to >&2; wait";
    let outcome = sandbox.run(script);
    outcome.assert_prints(&format!("139\n{SUM}"));
}
