//! Tests that each task-based application gives the same result on one to three stations, with and
//! without a station failure.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use plurix::{Cluster, ErrorKind, Station};
use plurix_apps::app::parse_options;
use plurix_apps::bank::{self, BankApp};
use plurix_apps::raytrace::Raytrace;
use plurix_apps::wordcount::{self, Wordcount};
use plurix_apps::{App, AppError, Report, register_all, run_local};

/// Runs `app` on `stations` stations. When a quarter of the work is done, interrupts the first
/// station and starts a replacement.
fn run_with_failure(app: &mut dyn App, stations: usize) -> Report {
    let cluster = Cluster::local(0).unwrap();
    let mut coordinator = cluster.join().unwrap();
    app.setup(&mut coordinator).unwrap();
    let done = AtomicBool::new(false);
    let work = |mut station: Station| station.serve(|_| Ok(done.load(Ordering::Relaxed)));
    let join = || {
        let mut station = cluster.join().unwrap();
        register_all(&mut station);
        station
    };
    thread::scope(|scope| {
        let victim = join();
        let interrupt = victim.interrupt_handle();
        let victim = scope.spawn(move || work(victim));
        for _ in 1..stations {
            let station = join();
            scope.spawn(move || work(station).unwrap());
        }
        wait_for(app, &mut coordinator, 4);
        interrupt.interrupt();
        let error = victim.join().unwrap().unwrap_err();
        use ErrorKind::{Interrupted, OutcomeUnknown};
        assert!(matches!(error.kind(), Interrupted | OutcomeUnknown));
        let successor = join();
        scope.spawn(move || work(successor).unwrap());
        wait_for(app, &mut coordinator, 1);
        done.store(true, Ordering::Relaxed);
    });
    app.finish(&mut coordinator).unwrap()
}

/// Runs the application built by `make` on one to three stations, with and without a failure. Every
/// report must pass verification and `check`.
fn run_all_configurations<A: App>(make: impl Fn() -> A, mut check: impl FnMut(&Report)) {
    for (stations, fails) in (1..=3).flat_map(|stations| [(stations, false), (stations, true)]) {
        let report = match fails {
            true => run_with_failure(&mut make(), stations),
            false => run_local(&mut make(), stations).unwrap(),
        };
        assert_ne!(report.verified, Some(false), "{report:?}");
        check(&report);
    }
}

/// Waits until 1 / `divisor` of the work is done.
fn wait_for(app: &mut dyn App, coordinator: &mut Station, divisor: u64) {
    loop {
        let progress = app.progress(coordinator).unwrap();
        if progress.done * divisor >= progress.total {
            return;
        }
        thread::sleep(Duration::from_millis(1));
    }
}

fn raytracer(out: PathBuf) -> Raytrace {
    let image = parse_options("--size 2 --width 200 --height 150 --tile 8");
    Raytrace::new(image, out).unwrap()
}

#[test]
fn image_is_independent_of_stations_and_failures() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().join("picture.png");
    let mut files = Vec::new();
    let make = || raytracer(out.clone());
    run_all_configurations(make, |report| {
        assert_eq!(*report.fact("pixels"), 200 * 150);
        files.push(std::fs::read(&out).unwrap());
    });
    assert!(files.iter().all(|file| *file == files[0]));
}

#[test]
fn bank_preserves_total_balance() {
    let options = bank::Options {
        accounts: 20,
        clients: 5,
        transfers: Some(1500),
        seconds: None,
        amount_max: 600,
    };
    let make = || BankApp::new(options.clone()).unwrap();
    run_all_configurations(make, |report| {
        assert_eq!(*report.fact("transfers"), 5 * 1500);
        assert_eq!(*report.fact("sum"), 20 * 1000);
    });
}

#[test]
fn time_limited_bank_terminates() {
    let options = bank::Options {
        seconds: Some(Duration::from_millis(100)),
        ..bank::Options::default()
    };
    let report = run_local(&mut BankApp::new(options).unwrap(), 2).unwrap();
    assert_ne!(report.verified, Some(false), "{report:?}");
    assert!(report.fact("transfers").as_u64() > Some(0));
    assert_eq!(*report.fact("sum"), 1000 * 1000);
}

/// Runs the reference shell pipeline on `files`. Returns `None` if a tool is missing.
fn pipeline(files: &[PathBuf]) -> Option<Vec<u8>> {
    let script = r#"set -o pipefail
        cat "$@" | tr -s '[:space:]' '\n' | sed '/^$/d' | sort | uniq -c"#;
    let output = Command::new("bash")
        .args(["-c", script, "bash"])
        .args(files)
        .env("LC_ALL", "C")
        .stderr(Stdio::null())
        .output()
        .ok()?;
    output.status.success().then_some(output.stdout)
}

/// Writes three input files: source code of this crate, words of many lengths, and an empty file.
fn texts(directory: &Path) -> Vec<PathBuf> {
    let mut sources = Vec::new();
    let source_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for name in ["raytrace/app", "raytrace/render", "wordcount/mod"] {
        sources.extend(std::fs::read(source_dir.join(format!("{name}.rs"))).unwrap());
    }
    let lengths: String = (0..4000usize)
        .map(|n| "x\u{e9}".repeat(n * n % 211) + "\t\n" + &n.to_string() + " ")
        .collect();
    let texts = [sources, lengths.into_bytes(), Vec::new()];
    let file = |(index, text): (usize, Vec<u8>)| {
        let path = directory.join(index.to_string());
        std::fs::write(&path, text).unwrap();
        path
    };
    texts.into_iter().enumerate().map(file).collect()
}

#[test]
fn word_count_matches_shell_pipeline() {
    let directory = tempfile::tempdir().unwrap();
    let files = texts(directory.path());
    let out = directory.path().join("out");
    let options = wordcount::Options {
        out: Some(out.clone()),
        chunk_bytes: 4096,
        ..wordcount::Options::new(files.clone())
    };
    let mut outputs = Vec::new();
    let make = || Wordcount::new(options.clone()).unwrap();
    run_all_configurations(make, |_| outputs.push(std::fs::read(&out).unwrap()));
    assert!(outputs.iter().all(|result| *result == outputs[0]));
    if let Some(expected) = pipeline(&files) {
        assert!(outputs[0] == expected, "differs from the shell pipeline");
    }
}

#[test]
fn same_run_resumes_and_different_run_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().join("picture.png");
    let mut cluster = Cluster::local(1).unwrap();
    let station = &mut cluster.stations()[0];
    register_all(station);
    raytracer(out.clone()).setup(station).unwrap();
    for _ in 0..10 {
        assert!(station.run_next_task().unwrap());
    }
    let mut successor = raytracer(out.clone());
    let early = successor.finish(station);
    assert!(matches!(early, Err(AppError::Unfinished(_))));
    successor.setup(station).unwrap();
    assert_eq!(successor.progress(station).unwrap().done, 10);
    station.wait_all().unwrap();
    assert_eq!(successor.finish(station).unwrap().verified, None);
    assert!(out.exists());

    let other = Raytrace::new(parse_options("--size 1"), out);
    let other = other.unwrap().setup(station);
    assert!(matches!(other, Err(AppError::RunMismatch(_))));
}
