//! Tests of page servers that checkpoint every few milliseconds while they are killed, copied or
//! short of memory. The heap must always match one commit, and no acknowledged commit may be lost.
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process};

use crate::common::ledger::{Ledger, mix, status, wait_for_checkpoint};
use crate::common::{
    Member, Scratch, assert_contains, copy_dir, json, members_of, server_args, socket_address,
    verified, wait_for, wait_until,
};

/// Close to the shortest supported checkpoint interval.
const FREQUENT_CHECKPOINTS: &str = "--checkpoint-interval 20ms";
const STRATEGIES: [&str; 3] = ["nonblocking", "blocking", "log"];
/// Base duration of the tests that inject faults in a loop.
const MIN_DURATION: Duration = Duration::from_millis(2500);
/// Minimum number of acknowledged changes before a kill loop ends.
const MIN_CHANGES: u64 = 10;

#[test]
fn acked_commits_survive_kills_at_any_time() {
    for (seed, strategy) in (0..).zip(STRATEGIES) {
        let heap = Scratch::heap();
        let line = format!("{FREQUENT_CHECKPOINTS} --checkpoint {strategy}");
        let (begin, mut kills, mut acked) = (Instant::now(), 0, 0);
        while begin.elapsed() < MIN_DURATION / 3 || acked < MIN_CHANGES {
            kills += 1;
            let delay = Duration::from_millis(mix(seed, kills) % 90);
            if kills % 3 == 0 {
                // This kill usually hits recovery, while the server reads its checkpoint and WAL.
                let server = Member::start(&format!("{} {line}", server_args(&heap)));
                std::thread::sleep(delay / 6);
                server.stop_with(Signal::KILL);
                continue;
            }
            let (server, address) = Member::server(&heap, &line);
            let work = std::thread::spawn(move || change_until_disconnected(&address, acked));
            std::thread::sleep(delay);
            server.signal(Signal::KILL);
            acked = work.join().unwrap();
        }
        let (_server, address) = Member::server(&heap, &line);
        let found = Ledger::join(&address).unwrap().check().unwrap();
        assert!(found >= acked, "{found} of {acked} changes");
        wait_for_checkpoint(&address);
    }
}

/// Commits changes until the page server fails. Returns the last acknowledged change.
fn change_until_disconnected(address: &str, acked: u64) -> u64 {
    let mut newest = acked;
    let Ok(mut ledger) = Ledger::join(address) else {
        return newest;
    };
    if let Ok(found) = ledger.check() {
        assert!(found >= acked, "{found} of {acked} changes");
    }
    while let Ok(number) = ledger.change() {
        newest = number;
    }
    newest
}

#[test]
#[ignore = "slow"]
fn slow_results_are_correct_despite_kills_during_checkpoints() {
    for (strategy, extra_args) in [
        ("nonblocking", "--compress lz4"),
        ("blocking", "--durability durable"),
        ("log", "--compress zstd"),
        ("nonblocking", "--cache-bytes 64KiB"),
    ] {
        let summary = verified(&format!(
            "demo bank --stations 2 --chaos 1s --chaos-interval 50ms --chaos-seed 5 --json \
             --timeout 60s {FREQUENT_CHECKPOINTS} --checkpoint {strategy} {extra_args}"
        ));
        assert_eq!(summary["facts"]["sum"], 1_000_000, "{strategy}");
        let kills = summary["chaos"]["faults"].as_array().unwrap().len();
        assert!(kills > 5, "{kills} kills");
    }
}

#[test]
#[ignore = "slow"]
fn slow_cluster_recovers_from_disk_after_all_processes_are_killed() {
    let heap = Scratch::heap();
    let line = format!(
        "demo bank --stations 2 --transfers 8000 --dir {heap} --json {FREQUENT_CHECKPOINTS}"
    );
    let mut kills = 0;
    for round in 0..10 {
        let run = Member::start(&line);
        std::thread::sleep(Duration::from_millis(30 + mix(9, round) % 250));
        let members = members_of(run.pid());
        // The run and its members may already have exited.
        let _ = kill_process(run.pid(), Signal::KILL);
        for (pid, _) in &members {
            let _ = kill_process(*pid, Signal::KILL);
        }
        if run.wait().0 == Some(0) {
            break;
        }
        kills += 1;
        for (pid, _) in members {
            wait_until("a member to exit", || {
                !Path::new(&format!("/proc/{}", pid.as_raw_nonzero())).exists()
            });
        }
    }
    verified(&line);
    assert!(kills >= 3, "the bank finished after only {kills} kills");
}

#[test]
fn clean_shutdown_leaves_nothing_to_replay() {
    for strategy in STRATEGIES {
        let heap = Scratch::heap();
        // With this interval, only the shutdown takes a checkpoint.
        let line = format!("--checkpoint-interval 60min --checkpoint {strategy}");
        let (server, address) = Member::server(&heap, &line);
        Ledger::join(&address).unwrap().change_until(200);
        assert_eq!(status(&address).checkpoint, None);
        server.terminate();
        let (_server, ready) = Member::start_ready(&server_args(&heap));
        let records = ready["records"].as_u64().unwrap();
        assert!(records <= 2, "{strategy}: {records} records replayed");
        assert_eq!(Ledger::join(&address).unwrap().check().unwrap(), 200);
    }
}

#[test]
fn copy_of_live_directory_is_consistent_or_rejected() {
    let dir = Scratch::new();
    let heap = dir.join("heap");
    let options = "--checkpoint-interval 20ms --segment-bytes 20MiB";
    let (_server, address) = Member::server(&heap, options);
    Ledger::join(&address).unwrap().change_until(10);
    wait_for_checkpoint(&address);
    let is_done = AtomicBool::new(false);
    let (mut usable, mut refused) = (0, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut ledger = Ledger::join(&address).unwrap();
            while !is_done.load(Ordering::Relaxed) {
                ledger.change().unwrap();
            }
        });
        let begin = Instant::now();
        // On a busy machine, most copies overlap with a checkpoint.
        while begin.elapsed() < 2 * MIN_DURATION || (usable == 0 && refused < 200) {
            let copy = dir.join("copy");
            copy_dir(&heap, &copy);
            match start_copy(&copy) {
                true => usable += 1,
                false => refused += 1,
            }
            fs::remove_dir_all(copy).unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert!(usable > 0, "all {refused} copies were rejected");
    eprintln!("{usable} copies were usable, {refused} were rejected");
}

/// Starts a page server on a copied directory. Returns `true` if the heap is consistent, and
/// `false` if the server rejects the copy.
fn start_copy(copy: &Path) -> bool {
    let address = socket_address(copy);
    let mut server = Member::start(&server_args(copy));
    let is_up = wait_for("a copy to start or to be refused", || {
        let is_up = plurix::status(&address.parse().unwrap(), None).is_ok();
        (is_up || server.has_exited()).then_some(is_up)
    });
    if !is_up {
        server.assert_fails(1, &[&copy.display().to_string()]);
        return false;
    }
    assert!(Ledger::join(&address).unwrap().check().unwrap() >= 10);
    true
}

#[test]
#[ignore = "slow"]
fn slow_results_are_correct_with_small_page_cache() {
    let dir = Scratch::new();
    let (text, out) = (dir.join("text"), dir.join("out"));
    let word = |n: u32| format!("word{}", n.wrapping_mul(n) % 9973);
    let words: Vec<_> = (0..40_000).map(word).collect();
    fs::write(&text, words.join(" ")).unwrap();
    let raytrace = format!("raytrace --size 2 --width 160 --height 160 --samples 1 --out {out}1");
    let wordcount = format!("wordcount {text} --chunk-bytes 4096 --out {out}2");
    for (app, cache, verified) in [
        ("bank --accounts 20000 --transfers 1000", 256, Some(true)),
        (&raytrace, 64, None),
        (&wordcount, 64, Some(true)),
    ] {
        let options = format!("{FREQUENT_CHECKPOINTS} --cache-bytes {cache}KiB");
        let line = format!("demo {app} --stations 2 --json --timeout 60s {options}");
        let summary = json(&line);
        assert_eq!(summary["verified"].as_bool(), verified, "{app}");
    }
}

#[test]
fn page_cache_stays_within_limit() {
    const CACHE_PAGES: u64 = 16;
    let heap = Scratch::heap();
    let options = format!("{FREQUENT_CHECKPOINTS} --cache-bytes 64KiB");
    let (server, address) = Member::server(&heap, &options);
    let mut ledger = Ledger::join(&address).unwrap();
    wait_for_checkpoint(&address);
    let mut peak = 0;
    for number in 1..=400 {
        ledger.change_until(number);
        peak = peak.max(status(&address).cached_pages);
        if number % 20 == 0 {
            Ledger::join(&address).unwrap().check().unwrap();
        }
    }
    // Allow 50% extra while a checkpoint is written, plus the pages of one commit.
    assert!(peak <= CACHE_PAGES * 3 / 2 + 8, "{peak} pages in memory");
    assert!(status(&address).pages >= 64, "the heap is too small");
    server.stop_with(Signal::KILL);
    let (_server, address) = Member::server(&heap, "--cache-bytes 64KiB");
    assert_eq!(Ledger::join(&address).unwrap().check().unwrap(), 400);
    let cached = status(&address).cached_pages;
    assert!(cached <= CACHE_PAGES * 3 / 2, "{cached} pages in memory");
}

#[test]
fn preload_reads_all_pages_at_startup() {
    let heap = Scratch::heap();
    let (server, address) = Member::server(&heap, "");
    Ledger::join(&address).unwrap().change_until(100);
    server.stop_with(Signal::TERM);
    let (server, address) = Member::server(&heap, "");
    let pages = status(&address).pages;
    assert_eq!((pages > 0, status(&address).cached_pages), (true, 0));
    server.stop_with(Signal::TERM);
    let (server, address) = Member::server(&heap, "--preload");
    wait_until("all pages to be in memory", || {
        status(&address).cached_pages == pages
    });
    assert_eq!(Ledger::join(&address).unwrap().check().unwrap(), 100);
    let (_, stderr) = server.stop_with(Signal::TERM);
    assert_contains(&stderr, &format!("preloaded {pages} pages"));
}
