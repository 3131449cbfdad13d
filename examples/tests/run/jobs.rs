//! End-to-end tests of the `jobs` example: retries, worker crashes and invalid input.

fn jobs(arguments: &[&str]) -> (Option<i32>, String, String) {
    super::run(env!("CARGO_BIN_EXE_jobs"), arguments, "")
}

#[test]
fn results_are_ordered_and_failed_jobs_are_retried() {
    let commands = ["seq 9", "echo \"so\" >&2; exit 3", "test $ATTEMPT = 2"];
    let options = ["--workers", "2", "--attempts", "2", "--json"];
    let (code, stdout, stderr) = jobs(&[&options[..], &commands].concat());
    assert_eq!(code, Some(1), "{stderr}");
    let lines: Vec<_> = stdout.lines().map(|it| it.trim_end_matches(',')).collect();
    let expected = [
        "[",
        r#"  {"job": 1, "command": "seq 9", "state": "done", "exit_code": 0, "attempts": 1, "results": 1, "output": "1\n2\n3\n4\n5"}"#,
        r#"  {"job": 2, "command": "echo \"so\" >&2; exit 3", "state": "failed", "exit_code": 3, "attempts": 2, "results": 1, "output": "so"}"#,
        r#"  {"job": 3, "command": "test $ATTEMPT = 2", "state": "done", "exit_code": 0, "attempts": 2, "results": 1, "output": ""}"#,
        "]",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn a_job_whose_worker_was_killed_is_run_by_another() {
    let kills_worker = "test $ATTEMPT -gt 1 || kill -9 $PPID; echo survived";
    let (code, stdout, stderr) =
        jobs(&["--workers", "2", "--json", kills_worker, "echo a", "echo b"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(
        stderr.contains("killed; starting a replacement"),
        "{stderr}"
    );
    let first = stdout.lines().nth(1).unwrap();
    let expected = r#""attempts": 2, "results": 1, "output": "survived""#;
    assert!(first.contains(expected), "{stdout}");
    assert_eq!(stdout.matches(r#""results": 1"#).count(), 3, "{stdout}");
}

#[test]
fn child_processes_are_killed_with_their_worker() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display();
    let kills_worker = format!(
        "test $ATTEMPT -gt 1 || {{ sleep 1000 & echo $$ $! > {path}; kill -9 $PPID; wait; }}"
    );
    let (code, _, stderr) = jobs(&["--workers", "1", &kills_worker]);
    assert_eq!(code, Some(0), "{stderr}");
    let processes = std::fs::read_to_string(&file).unwrap();
    assert_eq!(processes.split_whitespace().count(), 2);
    for process in processes.split_whitespace() {
        // Wait until the process is gone or is a zombie, which has an empty command line.
        let cmdline = format!("/proc/{process}/cmdline");
        while std::fs::read(&cmdline).is_ok_and(|cmdline| !cmdline.is_empty()) {
            std::thread::yield_now();
        }
    }
}

#[test]
fn job_that_kills_every_worker_eventually_fails() {
    let (code, stdout, stderr) =
        jobs(&["--workers", "2", "--attempts", "2", "kill -9 $PPID", "true"]);
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stdout.contains("job 1: killed, attempt 2"), "{stdout}");
    assert!(stdout.contains("its worker was killed"), "{stdout}");
    assert!(stdout.contains("job 2: exit 0, attempt 1"), "{stdout}");
}

#[test]
fn invalid_input_is_rejected_at_startup() {
    let (code, _, stderr) = jobs(&["--file", "/no/such/file"]);
    assert_eq!(code, Some(1));
    assert!(stderr.starts_with("Error: cannot read /no/such/file\n"));
    let (code, ..) = jobs(&["--workers", "0"]);
    assert_eq!(code, Some(2));
    let (code, _, stderr) = jobs(&["--file", "/dev/null"]);
    assert_eq!(code, Some(1));
    assert!(stderr.contains("no commands to run"), "{stderr}");
}
