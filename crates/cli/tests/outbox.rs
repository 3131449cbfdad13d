//! Tests exactly-once delivery from an outbox to a file, while the page server is killed and the
//! delivering station crashes.
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use plurix::outbox::{Delivery, Entry, Journal, Sink};
use plurix::{ErrorKind, Options, Station};
use rustix::process::Signal;

use crate::common::{Member, Scratch, wait_for};

const NAME: &str = "receipts";
const KILLS: u32 = 6;

/// A journal sink that panics after `remaining` entries, when the last entry is written but not yet
/// removed from the outbox.
struct CrashingSink {
    journal: Journal,
    remaining: u32,
}

impl Sink for CrashingSink {
    fn last_number(&self) -> u64 {
        self.journal.last_number()
    }

    fn accept(&mut self, entry: &Entry) -> std::io::Result<()> {
        self.journal.accept(entry)?;
        self.remaining -= 1;
        assert!(self.remaining > 0, "simulated crash");
        Ok(())
    }

    fn sync(&mut self) -> std::io::Result<()> {
        self.journal.sync()
    }
}

fn join(address: &str) -> Station {
    wait_for("a page server", || {
        Station::join(&address.parse().unwrap(), Options::default()).ok()
    })
}

/// Pushes entries until `stop` is set, and returns their number.
fn push(address: &str, stop: &AtomicBool) -> u64 {
    let mut station = join(address);
    loop {
        let pushed = station.transaction(|tx| {
            let mut outbox = tx.outbox(NAME)?;
            let next = outbox.pushed()? + 1;
            outbox.push(format!("entry {next}").as_bytes())
        });
        // The sleep only keeps the journal small.
        thread::sleep(Duration::from_micros(200));
        if stop.load(Ordering::Relaxed) {
            return pushed.unwrap();
        }
    }
}

/// Delivers entries, restarting after each crash, until `stop` is set and the outbox is empty.
fn deliver(address: &str, path: &Path, stop: &AtomicBool) {
    for incarnation in 1.. {
        let crashed = thread::scope(|scope| {
            let deliverer = scope.spawn(move || {
                let mut station = join(address);
                let journal = Journal::open(path).unwrap();
                let mut sink = CrashingSink {
                    journal,
                    remaining: 40 * incarnation,
                };
                loop {
                    let is_last = stop.load(Ordering::Relaxed);
                    station.latest().unwrap();
                    match station.deliver_to(NAME, &mut sink) {
                        Ok(Delivery::Done(_)) if is_last => break,
                        Ok(_) => {}
                        Err(error) => {
                            assert!(matches!(error.kind(), ErrorKind::OutcomeUnknown), "{error}");
                        }
                    }
                }
            });
            deliverer.join().is_err()
        });
        if !crashed {
            return;
        }
    }
}

#[test]
#[ignore = "slow"]
fn slow_entries_are_journaled_exactly_once_despite_crashes() {
    for durability in ["memory", "durable"] {
        let dir = Scratch::new();
        let heap = dir.join("heap");
        let path = dir.join("journal");
        let options = format!("--durability {durability}");
        let (mut server, address) = Member::server(&heap, &options);
        let (ended, drained) = (AtomicBool::new(false), AtomicBool::new(false));
        let pushed = thread::scope(|scope| {
            let pusher = scope.spawn(|| push(&address, &ended));
            let deliverer = scope.spawn(|| deliver(&address, &path, &drained));
            for _ in 0..KILLS {
                thread::sleep(Duration::from_millis(150));
                server.stop_with(Signal::KILL);
                (server, _) = Member::server(&heap, &options);
            }
            ended.store(true, Ordering::Relaxed);
            let pushed = pusher.join().unwrap();
            drained.store(true, Ordering::Relaxed);
            deliverer.join().unwrap();
            pushed
        });
        let journal = fs::read_to_string(&path).unwrap();
        let journal = journal.strip_prefix("plurix outbox journal 1\n").unwrap();
        assert_eq!(journal.lines().count() as u64, pushed, "{durability}");
        for (line, number) in journal.lines().zip(1..) {
            assert!(line.starts_with(&format!("{number} ")), "{line}");
            assert!(line.ends_with(&format!(" entry {number}")), "{line}");
        }
    }
}
