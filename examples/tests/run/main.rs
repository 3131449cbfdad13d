//! End-to-end tests of the example binaries.

#![allow(
    clippy::unwrap_used,
    reason = "clippy does not recognize helper functions as test code"
)]

use std::io::Write;
use std::process::{Command, Stdio};

/// Runs a program and returns its exit code, stdout and stderr.
fn run(program: &str, arguments: &[&str], input: &str) -> (Option<i32>, String, String) {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).unwrap();
    drop(stdin);
    let output = child.wait_with_output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    (output.status.code(), stdout, stderr)
}

/// Runs a program, asserts that it succeeds, and returns its stdout.
#[track_caller]
fn output(program: &str, arguments: &[&str], input: &str) -> String {
    let (code, stdout, stderr) = run(program, arguments, input);
    assert_eq!(code, Some(0), "{stderr}");
    stdout
}

/// The output of a team program, which must be the same with one worker and with three.
fn output_of_team(program: &str, arguments: &[&str]) -> String {
    let [one, three] = ["1", "3"].map(|workers| {
        let mut command = Command::new(program);
        let command = command.args(arguments).env("PLURIX_WORKERS", workers);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    });
    assert_eq!(one, three);
    one
}

#[test]
fn life_counts_the_cells_of_the_last_generation() {
    let output = output_of_team(env!("CARGO_BIN_EXE_life"), &["32", "25"]);
    assert_eq!(output, "120 cells are alive after 25 generations\n");
}

#[test]
fn kv_sets_lists_by_prefix_and_deletes() {
    let input = "set a 1\nset ab 2 3\nset b 4\nlist a\ndel b\nget b\n";
    let stdout = output(env!("CARGO_BIN_EXE_kv"), &[], input);
    let lines: Vec<&str> = stdout.lines().skip(1).collect();
    let expected = ["ok", "ok", "ok", "a = 1", "ab = 2 3", "ok", "(none)"];
    assert_eq!(lines, expected);
}

#[test]
fn chat_prints_messages_in_order() {
    let arguments = ["--name", "Ada"];
    let stdout = output(env!("CARGO_BIN_EXE_chat"), &arguments, "hello\nbye\n");
    let lines = "Ada: has joined\nAda: hello\nAda: bye\nAda: has left\n";
    assert_eq!(stdout, lines);
}

#[test]
fn kmeans_matches_single_threaded_result() {
    let arguments = ["--count", "50000"];
    let stdout = output_of_team(env!("CARGO_BIN_EXE_kmeans"), &arguments);
    assert!(stdout.contains("bit-identical"), "{stdout}");
}

#[test]
fn collatz_finds_the_longest_sequence() {
    let arguments = ["--below", "2000000"];
    let stdout = output_of_team(env!("CARGO_BIN_EXE_collatz"), &arguments);
    assert_eq!(stdout, "1723519 takes 556 steps, the most below 2000000\n");
}

#[test]
fn kmeans_reads_points_from_a_file_and_names_a_bad_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("points.csv");
    let points: String = (0..50)
        .map(|i| format!("{}.5, -{}\n", i / 10 * 100, i / 10))
        .collect();
    std::fs::write(&path, &points).unwrap();
    let arguments = ["--points", path.to_str().unwrap()];
    let stdout = output(env!("CARGO_BIN_EXE_kmeans"), &arguments, "");
    let found: Vec<Vec<f64>> = stdout
        .lines()
        .filter_map(|line| line.strip_prefix("centroid "))
        .map(|line| line.split_whitespace().map(|x| x.parse().unwrap()))
        .map(Iterator::collect)
        .collect();
    let expected: Vec<Vec<f64>> = (0..5)
        .map(|i| vec![f64::from(i) * 100.0 + 0.5, -f64::from(i)])
        .collect();
    assert_eq!(found, expected);

    std::fs::write(&path, points + "7;8\n").unwrap();
    let (code, _, stderr) = run(env!("CARGO_BIN_EXE_kmeans"), &arguments, "");
    assert_eq!(code, Some(1));
    assert!(stderr.contains("points.csv:51: expected two"), "{stderr}");
}
