//! Compares a job that crashes with a model: a second directory, in which the calls that have not
//! been rolled back run without an undo log.
//!
//! A power failure loses unsynced changes to the log, while all changes to files have reached the
//! disk. `PROPTEST_CASES` sets the number of jobs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::iter::empty;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use tempfile::TempDir;

use super::calls::{Call, call};
use super::log::Log;
use crate::location::has_name_prefix;
use crate::{
    BACKUP_PREFIX, Checkpoint, Error, Files, GrantTable, History, Host as _, LoadPages, Result,
    Root, Snapshot,
};

#[derive(Debug, Clone, Copy)]
enum Event {
    Call(Call),
    /// Consecutive writes from an offset on, or appends. They lead to reserve copies and grants.
    Burst(Option<u64>),
    /// Creates and deletes a file repeatedly, which leads to a batch.
    Churn(&'static str),
    /// A checkpoint that is captured, but never commits.
    Capture,
    Commit {
        trims_log: bool,
    },
}

#[derive(Debug, Clone, Copy)]
struct Crash {
    /// Number of crash points that are passed.
    after: Option<u32>,
    /// Number of changes to the log that are lost, if the power fails.
    lost: Option<usize>,
}

/// The events of one execution, the crash that ends it, and the crashes during the rollback.
type Execution = (Vec<Event>, Crash, Vec<Crash>);

fn execution() -> impl Strategy<Value = Execution> {
    let event = (0..1000_u64, call()).prop_map(|(kind, call)| match kind {
        0..820 => Event::Call(call),
        820..860 => Event::Burst(Some(kind % 20)),
        860..885 => Event::Burst(None),
        885..900 => Event::Churn("b"),
        900..930 => Event::Capture,
        930..985 => Event::Commit {
            trims_log: kind > 960,
        },
        _ => Event::Churn("c/a"),
    });
    let crash = |probability, points| {
        (weighted(probability, 0..points), weighted(0.4, 0..20_usize))
            .prop_map(|(after, lost)| Crash { after, lost })
    };
    let later_crashes = vec(crash(0.99, 40), 0..4);
    (vec(event, 0..30), crash(0.6, 200_u32), later_crashes)
}

/// The mode, size, checksum and first name of each entry.
type Tree = BTreeMap<PathBuf, (u32, usize, u32, PathBuf)>;

fn tree(root: &Path, shows_backups: bool) -> Tree {
    let (mut tree, mut inodes, mut pending) = (Tree::new(), BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata().unwrap();
        let bytes = if metadata.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|it| it.unwrap().path()));
            pending.retain(|it| shows_backups || !has_name_prefix(it, BACKUP_PREFIX));
            pending.sort();
            Vec::new()
        } else if let Ok(target) = path.read_link() {
            target.into_os_string().into_encoded_bytes()
        } else {
            fs::read(&path).unwrap()
        };
        let name = path.strip_prefix(root).unwrap().to_owned();
        let first = inodes.entry(metadata.ino()).or_insert(name.clone()).clone();
        let crc = crc32fast::hash(&bytes);
        tree.insert(name, (metadata.mode(), bytes.len(), crc, first));
    }
    tree
}

/// Returns a new directory in which `calls` have run without an undo log. `None` closes the file.
fn replay(calls: &[Option<Call>]) -> TempDir {
    let (directory, mut open) = (super::directory(), None);
    for call in calls {
        match call {
            Some(it) if it.prepare(directory.path(), open.as_ref()).is_none() => {}
            Some(it) => _ = it.execute(directory.path(), &mut open),
            None => open = None,
        }
    }
    directory
}

struct Job {
    directory: TempDir,
    log: Log,
    calls: Vec<Option<Call>>,
    /// The latest checkpoint, and the number of `calls` before it.
    checkpoint: (Option<Snapshot>, usize),
}

impl Job {
    fn new(size: u64) -> Self {
        let calls = [
            Call::Mkdir("d"),
            Call::Open("a", libc::O_CREAT),
            Call::Write(Some(0), 30, 1),
            Call::Open("d/a", libc::O_CREAT),
            Call::Write(Some(0), size, 1),
        ];
        let calls = Vec::from_iter(calls.into_iter().map(Some).chain([None]));
        Self {
            directory: replay(&calls),
            log: Log::default(),
            checkpoint: (None, calls.len()),
            calls,
        }
    }

    fn root(&self) -> Root {
        let job = self.directory.path().metadata().unwrap().ino();
        let log_end = self.log.end;
        super::root(self.directory.path()).with_history(History { job, log_end })
    }

    #[track_caller]
    fn assert_matches_model(&self, shows_backups: bool) {
        let model = tree(replay(&self.calls).path(), true);
        assert_eq!(tree(self.directory.path(), shows_backups), model);
    }

    fn run(&mut self, mut files: Files, events: &[Event]) -> Result<()> {
        let (files, open) = (&mut files, &mut None);
        for event in events {
            match *event {
                Event::Call(call) => self.call(files, open, call)?,
                Event::Burst(start) => (0..24).try_for_each(|it| {
                    self.call(files, open, Call::Write(start.map(|at| at + it), 1, 0xff))
                })?,
                Event::Churn(name) => {
                    self.call(files, open, Call::Mkdir("c"))?;
                    // A batch cannot start in the clock tick of a checkpoint or a rename.
                    std::thread::sleep(std::time::Duration::from_millis(10));
                    let create = Call::Open(name, libc::O_CREAT);
                    let cycle = [Call::Unlink(name), create, Call::Write(Some(0), 3, 7)];
                    for call in cycle.repeat(20) {
                        self.call(files, open, call)?;
                    }
                }
                Event::Capture => _ = self.capture(files)?,
                Event::Commit { trims_log } => {
                    *open = None;
                    self.commit(files, trims_log)?;
                }
            }
        }
        self.assert_matches_model(false);
        Ok(())
    }

    fn call(&mut self, files: &mut Files, open: &mut Option<File>, call: Call) -> Result<()> {
        super::perform(files, &mut self.log, self.directory.path(), open, call)?;
        self.calls.push(Some(call));
        self.log.crash_point()
    }

    fn capture(&mut self, files: &mut Files) -> Result<Snapshot> {
        files.settle(&mut self.log)?;
        files.update_inventory(empty(), empty(), empty(), empty());
        Ok(files.checkpoint(&mut self.log, empty(), None)?.0)
    }

    fn commit(&mut self, files: &mut Files, trims_log: bool) -> Result<()> {
        let snapshot = self.capture(files)?;
        self.log.sync_log()?;
        if trims_log {
            Files::delete_backups(files.take_backups(snapshot.log_position));
            self.log.records = self.log.records.split_off(&snapshot.log_position);
        }
        self.calls.push(None);
        self.checkpoint = (Some(snapshot), self.calls.len());
        Ok(())
    }

    fn roll_back(&mut self) -> Result<Files> {
        let pages: &mut LoadPages<'_> = &mut |_, _| panic!("the rollback has lost a file");
        let checkpoint = self.checkpoint.0.as_ref().map(|snapshot| Checkpoint {
            snapshot,
            open: &[],
            writable: &[],
            pages,
        });
        let files = Files::roll_back(self.root(), &mut self.log, checkpoint, &[])?;
        self.calls.truncate(self.checkpoint.1);
        self.assert_matches_model(false);
        Ok(files)
    }

    fn crash_in(&mut self, crash: Crash, action: impl FnOnce(&mut Self) -> Result<()>) {
        self.log.crash_after = crash.after;
        let result = action(self);
        assert!(matches!(result, Ok(()) | Err(Error::Host(_))), "{result:?}");
        self.log.crash_after = None;
        // A temporary job loses its host instead of its power.
        if crash.lost.is_some() && !self.log.ends_with_host {
            GrantTable::remove(&self.root());
        }
        if let Some(count) = crash.lost.filter(|_| !self.log.is_temporary) {
            self.log.lose_power(count);
        }
    }
}

/// Runs a job whose file `d/a` initially has `size` bytes.
fn check(size: u64, [is_temporary, is_local]: [bool; 2], executions: &[Execution]) {
    let mut job = Job::new(size);
    (job.log.is_temporary, job.log.ends_with_host) = (is_temporary, is_temporary && is_local);
    let mut files = job.roll_back().unwrap();
    for (events, crash, later_crashes) in executions {
        job.crash_in(*crash, |job| job.run(files, events));
        for crash in later_crashes {
            job.crash_in(*crash, |job| job.roll_back().map(drop));
        }
        files = job.roll_back().unwrap();
    }
    // The calls are not repeated, so the quarantined bytes would become conflict copies.
    let mut crashes = executions.iter().flat_map(|it| it.2.iter().chain([&it.1]));
    if crashes.any(|it| it.lost.is_some()) {
        let _ = fs::remove_file(crate::quarantine::Quarantine::path(&job.root()));
    }
    Files::clean_up(job.root(), &mut |end| job.log.last_record(0..end), true).unwrap();
    job.assert_matches_model(true);
    assert_eq!(job.log.warnings, [""; 0]);
}

/// Sequences that random jobs rarely contain, with a crash at each point of their rollback.
#[test]
fn rare_sequences_are_rolled_back() {
    let (capture, commit) = (Event::Capture, Event::Commit { trims_log: false });
    let open = |name| Event::Call(Call::Open(name, 0));
    let unlink = |name| Event::Call(Call::Unlink(name));
    let rename = |from, to| Event::Call(Call::Rename(from, to, 0));
    let exchange = |from, to| Event::Call(Call::Rename(from, to, libc::RENAME_EXCHANGE));
    let link = Event::Call(Call::Link("b", "a"));
    let publish = Event::Call(Call::Link("b", "c"));
    let write = Event::Call(Call::Write(Some(20), 20, 0));
    let cut = Event::Call(Call::Resize(9));
    let [first, second, third] = [rename("a", "c"), rename("b", "a"), rename("c", "b")];
    for events in [
        vec![exchange("a", "b")],
        vec![rename("a", "b"), exchange("b", "a")],
        vec![unlink("d/a"), exchange("a", "d"), commit],
        vec![rename("a", "b"), capture, link, commit, open("a"), cut],
        vec![open("a"), write, capture, write],
        vec![open("b"), write, publish, unlink("b"), write, unlink("c")],
        vec![publish, open("c"), write, unlink("b")],
        vec![publish, exchange("a", "c"), unlink("b")],
        vec![publish, capture, commit, unlink("b")],
        vec![open("a"), Event::Burst(Some(0))],
        vec![open("a"), first, cut, write, second, third, cut, write],
    ] {
        for (after, lost) in (0..40).flat_map(|it| [(Some(it), None), (Some(it), Some(9))]) {
            let kill = Crash {
                after: None,
                lost: None,
            };
            // Deleting a file reveals whether the rollback took it for that of another process.
            let deletions = (vec![unlink("a"), unlink("b")], kill, vec![]);
            let crashes = vec![Crash { after, lost }, kill];
            let executions = [(events.clone(), kill, crashes), deletions];
            check(20, [false; 2], &executions);
        }
    }
}

#[test]
fn a_sequential_overwrite_is_undone_without_the_grant_table() {
    let events = vec![Event::Call(Call::Open("a", 0)), Event::Burst(Some(0))];
    let (after, lost) = (None, Some(0));
    let execution = (events, Crash { after, lost }, vec![]);
    check(20, [true, false], &[execution]);
}

proptest! {
    #[test]
    fn files_match_the_model_after_any_crashes(
        // The old contents of a large file are saved in a backup instead of the log.
        size in prop_oneof![15 => Just(20), 1 => Just(1_100_000)],
        is_temporary in prop::bool::weighted(0.4),
        is_local in any::<bool>(),
        executions in vec(execution(), 1..4),
    ) {
        check(size, [is_temporary, is_local], &executions);
    }
}
