//! Team programs in C recover their external state through the callbacks of `plurix.h`.

use std::fs;
use std::process::Output;

use crate::common::{
    Scratch, assert_contains, assert_fails, concurrently, job, output, stderr_text,
};

/// Runs `data/team.c` with a checkpoint after every phase. Also returns the phases at which its
/// workers have started.
fn run(program: &str, fault: &str) -> (Output, String) {
    let dir = Scratch::new();
    let options = "--workers 2 --checkpoint blocking --checkpoint-interval 10ms";
    let output = output(&format!("demo run {options} {program} {fault} {dir}"));
    let starts = fs::read_to_string(dir.join("starts")).unwrap_or_default();
    (output, starts)
}

#[test]
#[ignore = "slow"]
fn slow_callbacks_recover_the_state_or_report_their_error() {
    let dir = Scratch::new();
    let program = job::compile_c_team("tests/data/team.c", &dir, &[]);
    let sum = |index| (0..=8).fold(0, |sum, phase| 3 * sum + phase + index);
    let phases = String::from_iter((0..=8).map(|phase| format!("phase {phase}\n")));
    let expected = format!("before\n{phases}sums {} {}\nafter\n", sum(0), sum(1));
    // A failed save leaves the checkpoint before phase 2 as the latest.
    let recovered = [("kill", "5"), ("lost", "5"), ("save", "2")];
    concurrently(recovered, |(fault, checkpoint)| {
        let (output, starts) = run(&program, fault);
        let errors = stderr_text(&output);
        assert!(output.status.success(), "{errors}");
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
        assert!(starts.starts_with("00"), "{starts}");
        assert!(starts.ends_with(&checkpoint.repeat(2)), "{starts}");
        if fault == "save" {
            assert_contains(&errors, "checkpoint canceled, because worker 1");
            assert_contains(&errors, "the device is busy");
        }
    });
    let failed = [("restore", "callback returned 42"), ("bounds", "region 1")];
    concurrently(failed, |(fault, message)| {
        assert_fails(&run(&program, fault).0, 1, &[message]);
    });
}
