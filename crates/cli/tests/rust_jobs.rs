//! Rust programs as jobs of `plurix run`. The job is this test executable, which then runs only the
//! test [`not_a_test_job`].

#![allow(clippy::unwrap_used, reason = "this is a test")]

use std::env::var;
use std::path::Path;
use std::process::Command;

use plurix::team::{self, Consistency, Phase, Program, Region, RegionOptions, Setup, Worker};
use rustix::process::{Pid, Signal, getpid, getppid, kill_process};

const WORKERS: u64 = 3;
const VALUES: u64 = 3000;

/// In every phase, each worker increments its chunk of the values and prints a line.
#[derive(Debug)]
struct Count {
    phases: u64,
}

/// Injects the fault that `JOB_FAULTS` names for `point`, such as `kill@result`. Processes are
/// killed only once for each entry.
fn fault(point: &str) -> Result<(), &'static str> {
    for entry in var("JOB_FAULTS").unwrap_or_default().split(' ') {
        let is_first = || std::fs::create_dir(format!("{entry}.done")).is_ok();
        match entry.strip_suffix(&format!("@{point}")) {
            Some("kill") if is_first() => kill_process(getpid(), Signal::KILL).unwrap(),
            Some(victim @ ("host" | "launcher")) if is_first() => {
                let launcher = std::fs::read_to_string("launcher").unwrap();
                let victim = match victim {
                    "host" => getppid(),
                    _ => Pid::from_raw(launcher.parse().unwrap()),
                };
                kill_process(victim.unwrap(), Signal::KILL).unwrap();
                loop {
                    std::thread::park();
                }
            }
            Some("stop") if is_first() => kill_process(getpid(), Signal::STOP).unwrap(),
            Some("warn") => team::warn("injected warning"),
            Some("panic") => panic!("injected panic"),
            Some("error") => return Err("injected error"),
            Some("exit75") => std::process::exit(75),
            _ => {}
        }
    }
    Ok(())
}

impl Program for Count {
    type Data = [Region<u64>; 2];
    type Output = usize;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Self::Data> {
        let transactional = RegionOptions::default().consistency(Consistency::Transactional);
        let values = setup.region(VALUES as usize)?;
        Ok([values, setup.region_with(1, &transactional)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        [values, steps]: &Self::Data,
        phase: u64,
    ) -> plurix::Result<Phase<usize>> {
        let index = worker.index();
        println!("job: phase {phase} worker {index}");
        fault(&format!("phase{phase}-worker{index}")).map_err(|reason| worker.abort(reason))?;
        worker.atomically(0, |worker| {
            worker.write(*steps, 0..1)?[0] += 1;
            Ok(())
        })?;
        if phase == self.phases {
            return Ok(Phase::Done(worker.count()));
        }
        let mut chunk = worker.write(*values, worker.chunk(values.len()))?;
        chunk.iter_mut().for_each(|value| *value += 1);
        Ok(Phase::Continue)
    }
}

fn job_main(phases: u64) -> Result<(), Box<dyn std::error::Error>> {
    println!("job: start");
    fault("start")?;
    let done = team::launch(Count { phases })?;
    println!("job: {} workers", done.output);
    fault("read")?;
    let sum_of = |region| done.read(region).unwrap().iter().sum::<u64>();
    let [sum, steps] = done.data.map(sum_of);
    println!("job: sum {sum}, steps {steps}");
    eprintln!("job: on stderr");
    Ok(fault("end")?)
}

#[test]
#[ignore = "not a test: the main function of the job"]
fn not_a_test_job() {
    let phases = match var("JOB_PHASES").unwrap().as_str() {
        "pid" => std::process::id().into(),
        number => number.parse().unwrap(),
    };
    if let Err(error) = job_main(phases) {
        eprintln!("job: {error}");
        std::process::exit(3);
    }
    std::process::exit(0);
}

struct Run {
    code: Option<i32>,
    /// The lines that the job printed.
    lines: Vec<String>,
    stderr: String,
}

/// Runs the job in `dir`. The argument `input` names a file there, if the test creates one.
fn run_in(dir: &Path, options: &str, phases: &str, faults: &str) -> Run {
    let output = Command::new("sh")
        .args(["-c", "printf $$ > launcher; exec \"$@\"", "sh"])
        .arg(env!("CARGO_BIN_EXE_plurix"))
        .args(options.contains("--model").then_some("demo"))
        .args(["run", "--timeout", "120s"])
        .args((!options.contains("--stations")).then(|| format!("--stations={WORKERS}")))
        .args(options.split_whitespace())
        .arg(std::env::current_exe().unwrap())
        .args(["--ignored", "--nocapture", "-q", "not_a_test_job", "input"])
        .envs([("JOB_PHASES", phases), ("JOB_FAULTS", faults)])
        .current_dir(dir)
        .output()
        .unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let lines = stdout.lines().filter_map(|line| line.strip_prefix("job: "));
    Run {
        code: output.status.code(),
        lines: lines.map(str::to_owned).collect(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

fn run(options: &str, phases: &str, faults: &str) -> Run {
    let dir = tempfile::tempdir().unwrap();
    let run = run_in(dir.path(), options, phases, faults);
    let entries = faults.split(' ');
    for entry in entries.filter(|it| it.starts_with(['k', 'h', 's'])) {
        let was_injected = dir.path().join(format!("{entry}.done")).exists();
        assert!(was_injected, "{entry}: {:?} {}", run.code, run.stderr);
    }
    run
}

/// Asserts that the job succeeded and printed each line exactly once, in the expected order.
#[track_caller]
fn assert_complete(run: Run, phases: u64) {
    assert_eq!(run.code, Some(0), "{}", run.stderr);
    assert_output_is_complete(run, phases);
}

fn assert_output_is_complete(mut run: Run, phases: u64) {
    let mut expected = vec!["start".to_owned()];
    for phase in 0..=phases {
        expected.extend((0..WORKERS).map(|worker| format!("phase {phase} worker {worker}")));
    }
    let (sum, steps) = (phases * VALUES, (phases + 1) * WORKERS);
    expected.push(format!("{WORKERS} workers"));
    expected.push(format!("sum {sum}, steps {steps}"));
    assert_eq!(run.lines.len(), expected.len(), "{:?}", run.lines);
    // Within a phase, the workers print in any order.
    let in_phases = run.lines[1..expected.len() - 2].chunks_mut(WORKERS as usize);
    in_phases.for_each(<[String]>::sort);
    assert_eq!(run.lines, expected);
    let count = run.stderr.matches("job: on stderr").count();
    assert_eq!(count, 1, "{}", run.stderr);
}

#[test]
#[ignore = "slow"]
fn slow_output_is_forwarded_once_whenever_a_process_or_its_host_fails() {
    let faults = "kill@start kill@phase3-worker1 host@phase5-worker2 kill@read host@end";
    for options in [
        "--checkpoint-interval 10ms",
        "--model sequential --on-failure shrink",
        "--model sequential",
        "--model transactional",
    ] {
        println!("{options}");
        assert_complete(run(options, "5", faults), 5);
    }
}

#[test]
fn warnings_of_a_repeated_phase_are_not_dropped() {
    let faults = "warn@phase1-worker1 kill@phase3-worker1";
    let run = run("--checkpoint-interval 1h", "3", faults);
    let warnings = run.stderr.matches("injected warning").count();
    assert_eq!(warnings, 2, "{}", run.stderr);
    assert_complete(run, 3);
}

#[test]
fn stopped_process_is_replaced() {
    assert_complete(run("", "3", "stop@phase2-worker1 stop@end"), 3);
}

#[test]
fn errors_and_panics_end_the_job_with_their_message() {
    let transactional = "--model transactional";
    for (options, fault, code, message) in [
        ("", "error@start", 3, "injected error"),
        ("", "error@phase1-worker2", 3, "injected error"),
        (transactional, "error@phase1-worker2", 3, "injected error"),
        ("", "panic@phase1-worker1", 101, "injected panic"),
        ("", "panic@end", 101, "injected panic"),
        // Exit code 75 normally requests a restart, but here it comes from the job itself.
        ("", "exit75@end", 75, "job: on stderr"),
    ] {
        let run = run(options, "2", fault);
        let outcome = (run.code, run.stderr.matches(message).count());
        assert_eq!(outcome, (Some(code), 1), "{fault}: {}", run.stderr);
        assert_eq!(run.lines.iter().filter(|line| *line == "start").count(), 1);
    }
}

#[test]
fn processes_that_build_different_programs_are_refused() {
    let run = run("", "pid", "");
    assert_eq!(run.code, Some(3), "{}", run.stderr);
    assert!(run.stderr.contains("different values"), "{}", run.stderr);
}

#[test]
fn an_interrupted_job_is_resumed_only_with_the_same_input() {
    let dir = tempfile::tempdir().unwrap();
    let write_input = |text| std::fs::write(dir.path().join("input"), text).unwrap();
    let fault = "launcher@phase3-worker0";
    let run = |phases| run_in(dir.path(), "--dir heap", phases, fault);
    let assert_refused = |run: Run, input: &str| {
        assert_eq!((run.code, run.lines.len()), (Some(1), 0), "{}", run.stderr);
        assert!(run.stderr.contains(input), "{}", run.stderr);
    };
    write_input("original");
    let killed = run("6");
    assert_eq!(killed.code, None);
    // The page server of the killed run holds the directory until it has synced its files.
    let is_unlocked = |run: &Run| !run.stderr.contains("is in use");
    let refused = (0..100).map(|_| run("2")).find(is_unlocked);
    assert_refused(refused.unwrap(), "JOB_PHASES");
    let resumed = run_in(dir.path(), "--dir heap --stations 2", "6", fault);
    let stderr = &resumed.stderr;
    assert!(stderr.contains("3 workers on 2 stations"), "{stderr}");
    // The finished job prints its whole output again. The two earlier runs must cover it, and may
    // overlap because the first one was killed.
    let whole = run("6");
    assert!(whole.lines.starts_with(&killed.lines) && whole.lines.ends_with(&resumed.lines));
    assert!(killed.lines.len() + resumed.lines.len() >= whole.lines.len());
    assert_eq!(whole.code, Some(1), "{}", whole.stderr);
    assert!(whole.stderr.contains("already finished"));
    assert_output_is_complete(whole, 6);
    write_input("modified");
    assert_refused(run("6"), "the file input");
}

#[test]
fn unsupported_options_are_refused() {
    let run = run("--hold-output", "1", "");
    assert_eq!(run.code, Some(2), "{}", run.stderr);
    assert!(run.stderr.contains("--hold-output"), "{}", run.stderr);
}
