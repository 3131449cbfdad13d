//! Random jobs with crashes, power cuts, I/O errors, containers and a second writer.
//!
//! The oracles are:
//!
//! - A job that is alone sees what it would see without the undo log, and each rollback returns
//!   exactly to the tree of its checkpoint, including times and extended attributes.
//! - Everything that the second writer can read of its own data before a rollback still exists
//!   afterwards. So does its data in files that the job has deleted since the checkpoint. A refusal
//!   changes nothing. A shared path is not rolled back.
//!
//! `PROPTEST_CASES` sets the number of jobs, and `PROPTEST_RNG_SEED` selects other ones.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::panic::catch_unwind;

use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;

use super::calls::{Call, Name, call, name};
use super::disk::{FAILS_NEXT_SYNC, Volatile};
use super::job::{Job, Rights, Tree, contains, directory, tree};
use crate::mutant::{ACTIVE, Mutant};
use crate::{Error, Files, OnConflict, Result};

const SHARED: Name = "shared";

/// An action of the second writer.
#[derive(Debug, Clone, Copy)]
enum Foreign {
    Append,
    Overwrite,
    /// An overwrite that leaves the size and the modification time, as `rsync --inplace` can.
    HiddenOverwrite,
    Replace,
    LinkToArchive,
    MoveToArchive,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Call(Call, Rights),
    Foreign(Foreign, Name),
    BecomeLazy,
    Flush,
    WriteShared,
    DeleteBackups,
    /// A checkpoint that is captured, but never commits.
    Capture,
    Commit {
        trims_log: bool,
    },
    /// A checkpoint whose files cannot be written to disk.
    FailedCommit,
}

#[derive(Debug, Clone, Copy)]
struct Crash {
    /// Number of crash points that are passed.
    after: Option<u32>,
    /// Number of changes to files that are lost, if the host is.
    lost: Option<usize>,
}

/// The events of one execution, the crash that ends it, and the crashes during the rollback.
type Execution = (Vec<Event>, Crash, Vec<Crash>);

#[derive(Debug, Clone)]
struct Scenario {
    /// The initial size of the file `d/a`.
    size: usize,
    /// If there is a second writer, how the user resolves conflicts.
    resolution: Option<OnConflict>,
    executions: Vec<Execution>,
}

fn event() -> impl Strategy<Value = Event> {
    (0..100, call(), foreign_event()).prop_map(|(kind, call, foreign)| match kind {
        0..60 => Event::Call(call, Rights::Same),
        60..72 => Event::Call(call, Rights::Container),
        72..76 if !call.needs_file() => Event::Call(call, Rights::ReadOnly),
        76..83 => foreign,
        83..85 => Event::Flush,
        85 => Event::WriteShared,
        86 => Event::DeleteBackups,
        87..90 => Event::Capture,
        90..94 => Event::Commit {
            trims_log: kind > 91,
        },
        94 => Event::FailedCommit,
        _ => Event::BecomeLazy,
    })
}

fn foreign_event() -> impl Strategy<Value = Event> {
    use Foreign::*;
    let actions = &[
        Append,
        Append,
        Overwrite,
        HiddenOverwrite,
        Replace,
        LinkToArchive,
        MoveToArchive,
    ];
    (select(actions), name()).prop_map(|(action, name)| Event::Foreign(action, name))
}

/// Generates jobs with up to `events_max` of `event` in each execution. A share of
/// `second_writer_probability` of them has a second writer.
fn scenario(
    event: impl Strategy<Value = Event>,
    events_max: usize,
    second_writer_probability: f64,
) -> impl Strategy<Value = Scenario> {
    let crash = |probability, points| {
        (weighted(probability, 0..points), weighted(0.4, 0..6_usize))
            .prop_map(|(after, lost)| Crash { after, lost })
    };
    let execution = (
        vec(event, 0..events_max),
        crash(0.5, 3 * events_max as u32),
        vec(crash(0.99, 25), 0..3),
    );
    // The old contents of a large file are saved in a backup instead of the log.
    let size = prop_oneof![9 => Just(20), 1 => Just(200_000)];
    let resolution = weighted(
        second_writer_probability,
        prop_oneof![Just(OnConflict::Keep), Just(OnConflict::RollBack)],
    );
    (size, resolution, vec(execution, 1..4)).prop_map(|(size, resolution, executions)| Scenario {
        size,
        resolution,
        executions,
    })
}

struct Model<'a> {
    scenario: &'a Scenario,
    job: Job,
    /// The calls that have not been rolled back. `None` closes the file.
    calls: Vec<Option<Call>>,
    /// The tree at the latest checkpoint, and the number of `calls` before it.
    checkpoint: (Tree, usize),
    /// Whether a later checkpoint is captured, but not committed.
    is_checkpoint_pending: bool,
    volatile: Vec<Volatile>,
    /// The unique strings that the second writer has written.
    tokens: Vec<String>,
    /// The tokens whose files the job has deleted or replaced since the checkpoint.
    deleted_tokens: Vec<String>,
}

fn without_times(mut tree: Tree) -> Tree {
    tree.values_mut().for_each(|it| it.modified = None);
    tree
}

impl Model<'_> {
    fn is_alone(&self) -> bool {
        self.scenario.resolution.is_none()
    }

    fn readable_tokens(&self) -> Vec<String> {
        let mut tokens = self.tokens.clone();
        tokens.retain(|it| contains(self.job.top.path(), it.as_bytes()));
        tokens
    }

    fn deleted_tokens_in_open_file(&self) -> Vec<String> {
        let path = self.job.open.as_ref().map(crate::procfs::path_of);
        let bytes = path.and_then(|it| fs::read(it).ok()).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let mut tokens = self.deleted_tokens.clone();
        tokens.retain(|it| text.contains(it));
        tokens
    }

    fn private_tree(&self) -> Tree {
        let mut tree = tree(&self.job.work);
        tree.remove(std::path::Path::new(SHARED));
        tree
    }

    fn run(&mut self, events: &[Event]) -> Result<()> {
        for event in events {
            self.on_event(*event)?;
            self.job.log.crash_point()?;
        }
        if self.is_alone() {
            let (native, mut open) = (directory(self.scenario.size), None);
            let work = native.path().join("work");
            for call in &self.calls {
                match call {
                    Some(it) if it.needs_file() && it.prepare(&work, open.as_ref()).is_none() => {}
                    Some(it) => _ = it.execute(&work, &mut open),
                    None => open = None,
                }
            }
            assert_eq!(
                without_times(self.private_tree()),
                without_times(tree(&work))
            );
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) -> Result<()> {
        match event {
            // Nothing reveals other writers of a file that is mapped.
            Event::Call(Call::Store(_), _) if !self.is_alone() => {}
            Event::Call(call, rights) => {
                self.volatile.push(Volatile::before(
                    call,
                    &self.job.work,
                    self.job.open.as_ref(),
                ));
                let mut tokens = match call {
                    Call::Unlink(_) | Call::Rename(..) => self.readable_tokens(),
                    _ => Vec::new(),
                };
                let mut overwritten = self.deleted_tokens_in_open_file();
                let result = self.job.call(call, rights);
                // As in a file with a name, the job may itself overwrite the second writer's data.
                let remaining = self.deleted_tokens_in_open_file();
                overwritten.retain(|it| call.needs_file() && !remaining.contains(it));
                self.deleted_tokens.retain(|it| !overwritten.contains(it));
                tokens.retain(|it| !contains(self.job.top.path(), it.as_bytes()));
                self.deleted_tokens.extend(tokens);
                result?;
                self.calls
                    .extend((rights != Rights::ReadOnly).then_some(Some(call)));
            }
            Event::Foreign(..) if self.is_alone() => {}
            Event::Foreign(action, name) => _ = self.interfere(action, name),
            Event::BecomeLazy => self.job.become_lazy(),
            Event::Flush => self.job.recorder().flush()?,
            Event::WriteShared => {
                let open = self.job.open.take();
                self.job.call(Call::Open(SHARED, 0), Rights::Same)?;
                self.job.call(Call::Write(None, 1, 1), Rights::Same)?;
                self.job.open = open;
            }
            Event::DeleteBackups => {
                for directory in self.job.recorder().backups.all() {
                    for entry in Vec::from_iter(directory.path("".as_ref()).read_dir().unwrap()) {
                        let path = directory.location.path().join(entry.unwrap().file_name());
                        let path = path.display().to_string().leak();
                        self.job.call(Call::Unlink(path), Rights::Same)?;
                        assert!(self.job.work.join(&*path).symlink_metadata().is_ok());
                    }
                }
            }
            Event::Capture => {
                self.is_checkpoint_pending = true;
                self.job.capture()?;
            }
            Event::Commit { trims_log } => self.commit(trims_log)?,
            Event::FailedCommit => {
                FAILS_NEXT_SYNC.set(true);
                let result = self.commit(false);
                assert!(
                    FAILS_NEXT_SYNC.take() || result.is_err(),
                    "the checkpoint lacks data"
                );
                result?;
            }
        }
        Ok(())
    }

    fn interfere(&mut self, action: Foreign, name: Name) -> std::io::Result<()> {
        let token = format!("<foreign {}>", self.tokens.len());
        let (path, archived) = (
            self.job.work.join(name),
            self.job.top.path().join("archive").join(&token),
        );
        self.tokens.push(token.clone());
        // The second writer syncs its changes.
        self.volatile.clear();
        let write = |file: File, offset| {
            file.write_all_at(token.as_bytes(), offset)?;
            // Before Linux 6.13, two writes in one clock tick get the same time.
            file.set_modified(std::time::SystemTime::now())
        };
        match action {
            Foreign::Append => write(File::options().create(true).append(true).open(path)?, 0),
            Foreign::Overwrite => write(File::options().write(true).open(path)?, 1),
            Foreign::HiddenOverwrite => {
                let file = File::options().write(true).open(path)?;
                let before = file.metadata()?;
                // The guide lists these two exceptions.
                let is_exception = before.nlink() > 1 || self.is_checkpoint_pending;
                if is_exception || before.len() < token.len() as u64 {
                    return write(file, 1);
                }
                // The status change time must differ from that of the job's latest rename.
                std::thread::sleep(std::time::Duration::from_millis(15));
                file.write_all_at(token.as_bytes(), 0)?;
                file.set_modified(before.modified()?)
            }
            Foreign::Replace => {
                fs::write(&archived, &token).and_then(|()| fs::rename(archived, path))
            }
            Foreign::LinkToArchive => fs::hard_link(path, archived),
            Foreign::MoveToArchive => fs::rename(path, archived),
        }
    }

    fn commit(&mut self, trims_log: bool) -> Result<()> {
        (self.job.open, self.is_checkpoint_pending) = (None, true);
        let snapshot = self.job.capture()?;
        self.is_checkpoint_pending = false;
        if trims_log {
            Files::delete_backups(self.job.recorder().take_backups(snapshot.log_position));
            self.job.log.state().trimmed = snapshot.log_position as usize;
        }
        self.calls.push(None);
        self.volatile.clear();
        self.deleted_tokens.clear();
        (self.job.snapshot, self.checkpoint) =
            (Some(snapshot), (self.private_tree(), self.calls.len()));
        Ok(())
    }

    fn roll_back(&mut self) -> Result<()> {
        let (before, shared) = (
            tree(&self.job.work),
            fs::read(self.job.work.join(SHARED)).unwrap(),
        );
        self.job.policy.on_conflict = OnConflict::Stop;
        let mut result = self.job.roll_back();
        if let (Err(Error::Incompatible(_)), Some(resolution)) = (&result, self.scenario.resolution)
        {
            assert_eq!(tree(&self.job.work), before, "a refusal has changed files");
            self.job.policy.on_conflict = resolution;
            result = self.job.roll_back();
        }
        result?;
        self.is_checkpoint_pending = false;
        assert_eq!(fs::read(self.job.work.join(SHARED)).unwrap(), shared);
        if self.is_alone() {
            assert_eq!(self.private_tree(), self.checkpoint.0);
        }
        self.calls.truncate(self.checkpoint.1);
        self.calls.push(None);
        Ok(())
    }

    fn crash_in(&mut self, crash: Crash, action: impl FnOnce(&mut Self) -> Result<()>) {
        self.job.log.state().crash_after = crash.after;
        let result = action(self);
        assert!(
            matches!(result, Ok(()) | Err(Error::Host(_) | Error::WritesLost(_))),
            "{result:?}"
        );
        self.job.log.state().crash_after = None;
        let volatile = std::mem::take(&mut self.volatile);
        if let Some(count) = crash.lost {
            self.job.lose_host();
            Volatile::lose(volatile, count);
        }
    }
}

fn check(scenario: &Scenario) {
    let mut job = Job::start(scenario.size);
    fs::write(job.work.join(SHARED), "").unwrap();
    job.policy.shared.push(SHARED.into());
    job.roll_back().unwrap();
    let top = job.top.path().to_owned();
    let mut model = Model {
        scenario,
        job,
        calls: Vec::new(),
        checkpoint: Default::default(),
        is_checkpoint_pending: false,
        volatile: Vec::new(),
        tokens: Vec::new(),
        deleted_tokens: Vec::new(),
    };
    model.checkpoint.0 = model.private_tree();
    let mut has_lost_host = false;
    for (events, crash, later_crashes) in &scenario.executions {
        model.crash_in(*crash, |it| it.run(events));
        let mut readable = model.readable_tokens();
        readable.append(&mut model.deleted_tokens);
        for crash in later_crashes {
            model.crash_in(*crash, Model::roll_back);
        }
        model.roll_back().unwrap();
        readable.retain(|it| !contains(&top, it.as_bytes()));
        assert_eq!(readable, [""; 0], "data of another process is lost");
        has_lost_host |= later_crashes
            .iter()
            .chain([crash])
            .any(|it| it.lost.is_some());
    }
    if model.is_alone() {
        model.job.clean_up();
        let has_stores = scenario
            .executions
            .iter()
            .flat_map(|it| &it.0)
            .any(|it| matches!(it, Event::Call(Call::Store(_), _)));
        let is_expected = |it: &String| {
            it.contains("to disk") || (has_lost_host || has_stores) && it.contains("keeps a copy")
        };
        assert_eq!(
            model
                .job
                .log
                .state()
                .warnings
                .iter()
                .find(|it| !is_expected(it)),
            None
        );
    }
}

/// Sequences that random jobs rarely contain, with a crash at each point of their rollback.
#[test]
fn rare_sequences_are_rolled_back() {
    let (capture, commit) = (Event::Capture, Event::Commit { trims_log: false });
    let call = |call| Event::Call(call, Rights::Same);
    let open = |name| call(Call::Open(name, 0));
    let unlink = |name| call(Call::Unlink(name));
    let rename = |from, to| call(Call::Rename(from, to, 0));
    let exchange = |from, to| call(Call::Rename(from, to, libc::RENAME_EXCHANGE));
    let (link, publish) = (call(Call::Link("b", "a")), call(Call::Link("b", "c")));
    let (write, cut) = (call(Call::Write(Some(20), 20, 0)), call(Call::Resize(9)));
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
        vec![
            Event::BecomeLazy,
            unlink("d/a"),
            call(Call::Rmdir("d")),
            call(Call::Mkdir("d")),
        ],
        vec![open("a"), first, cut, write, second, third, cut, write],
    ] {
        for (after, lost) in (0..20).flat_map(|it| [(Some(it), None), (Some(it), Some(0))]) {
            let [kill, failure] = [None, lost].map(|lost| Crash { after: None, lost });
            // Deleting a file reveals whether the rollback took it for that of another process.
            let deletions = (vec![unlink("a"), unlink("b")], kill, vec![]);
            let executions = vec![
                (events.clone(), failure, vec![Crash { after, lost }]),
                deletions,
            ];
            check(&Scenario {
                size: 20,
                resolution: None,
                executions,
            });
        }
    }
}

/// Sequences with a second writer that have once lost its data.
#[test]
fn rare_sequences_preserve_the_data_of_the_second_writer() {
    use Foreign::{Append, HiddenOverwrite, Replace};
    let call = |call| Event::Call(call, Rights::Same);
    let foreign = Event::Foreign;
    let (create, write) = (
        call(Call::Open("c", libc::O_CREAT)),
        call(Call::Write(Some(0), 20, 0)),
    );
    let unlink = call(Call::Unlink("a"));
    let failed_rename = Event::Call(Call::Rename("c", "b", 0), Rights::ReadOnly);
    for events in [
        vec![
            call(Call::Link("a", "c")),
            foreign(Replace, "a"),
            foreign(Append, "c"),
        ],
        vec![unlink, foreign(Append, "a"), unlink],
        vec![
            call(Call::Link("a", "c")),
            foreign(Append, "a"),
            foreign(Replace, "a"),
            call(Call::Chmod("a", 0o700)),
        ],
        vec![create, write, failed_rename, foreign(HiddenOverwrite, "c")],
    ] {
        for lost in [None, Some(0)] {
            for resolution in [OnConflict::Keep, OnConflict::RollBack] {
                check(&Scenario {
                    size: 20,
                    resolution: Some(resolution),
                    executions: vec![(events.clone(), Crash { after: None, lost }, vec![])],
                });
            }
        }
    }
}

#[test]
fn the_oracles_detect_a_violation_of_each_invariant() {
    use Event::{BecomeLazy, DeleteBackups, FailedCommit, WriteShared};
    use Mutant::*;
    let call = |call| Event::Call(call, Rights::Same);
    let [a, b] = ["a", "b"].map(|it| call(Call::Open(it, 0)));
    let [write, other] = [0, 15].map(|it| call(Call::Write(Some(it), 5, 7)));
    let extend = call(Call::Write(Some(30), 5, 7));
    let foreign = Event::Foreign(Foreign::Overwrite, "a");
    let forbidden = Event::Call(Call::Unlink("a"), Rights::ReadOnly);
    let crashes = [None, Some(0)].map(|lost| Crash { after: None, lost });
    for (mutant, events) in [
        (
            UnsyncedBeforeImage,
            vec![
                BecomeLazy,
                a,
                write,
                call(Call::Open("d/a", 0)),
                write,
                call(Call::Write(Some(190_000), 5, 7)),
            ],
        ),
        (
            UnannouncedLaziness,
            vec![
                BecomeLazy,
                a,
                write,
                extend,
                extend,
                call(Call::Mkdir("c")),
                call(Call::Mkdir("c/a")),
            ],
        ),
        (UncheckedVersion, vec![a, write, foreign, other]),
        (
            NoSalvage,
            vec![BecomeLazy, a, write, Event::Foreign(Foreign::Append, "a")],
        ),
        (
            NoSalvage,
            vec![a, write, Event::Foreign(Foreign::HiddenOverwrite, "a")],
        ),
        (LateConflict, vec![a, write, b, write, foreign]),
        (UnrecordedRollback, vec![a, write, b, write]),
        (IgnoredExemption, vec![WriteShared]),
        (RetriedSync, vec![a, write, FailedCommit]),
        (OwnRights, vec![forbidden]),
        (
            UnprotectedBackups,
            vec![call(Call::Unlink("a")), DeleteBackups],
        ),
    ] {
        let is_shared = events.iter().any(|it| matches!(it, Event::Foreign(..)));
        let interruptions = (0..20).map(|it| Crash {
            after: Some(it),
            lost: None,
        });
        let mut scenarios = interruptions.flat_map(|later| {
            crashes.map(|crash| Scenario {
                size: 200_000,
                resolution: is_shared.then_some(OnConflict::Keep),
                executions: vec![(events.clone(), crash, vec![later])],
            })
        });
        ACTIVE.set(Some(mutant));
        let failing = scenarios.find(|it| catch_unwind(|| check(it)).is_err());
        ACTIVE.set(None);
        check(&failing.unwrap_or_else(|| panic!("{mutant:?} has survived")));
    }
}

proptest! {
    #[test]
    fn files_match_the_model_after_any_crashes(scenario in scenario(event(), 40, 0.4)) {
        check(&scenario);
    }

    /// Short jobs are more likely to end while the second writer's data is still at risk.
    #[test]
    fn data_of_a_busy_second_writer_survives(
        scenario in scenario(prop_oneof![4 => event(), 1 => foreign_event()], 14, 0.999),
    ) {
        check(&scenario);
    }
}
