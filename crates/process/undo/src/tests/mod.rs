//! Tests on real directories, with a log in memory. This file has the cases with one expected
//! outcome, which the [model] test does not prescribe.

mod calls;
pub(crate) mod disk;
mod job;
mod large;
mod log;
mod model;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use libc::{O_APPEND, O_CREAT};
use plurix_wire::envelope::FormatError;

use crate::log::grant_table::slot;
use crate::log::record::Record;
use crate::recorder::FORFEITED_NODES_MAX;
use crate::{Durability, Error, FileId, Files, GrantTable, Host as _, OnConflict};
use calls::Call;
use job::{Job, contains, tree};

/// Appends to a file, as another process would.
fn append_foreign(path: PathBuf) {
    let file = File::options().create(true).append(true).open(path);
    std::io::Write::write_all(&mut file.unwrap(), b"foreign").unwrap();
}

#[test]
fn records_and_markers_of_another_version_are_refused() {
    for name in ["undo record", "undo marker"] {
        let (mut job, bytes) = (Job::start(0), format!("plurix {name} 99\n"));
        match name {
            "undo record" => {
                let appended = job.log.append(bytes.as_bytes(), Durability::Immediate);
                appended.unwrap();
            }
            _ => fs::write(job.work.join(job.root().history.marker().path()), bytes).unwrap(),
        }
        assert!(matches!(
            job.roll_back(),
            Err(Error::Format(FormatError::Version { found: 99, .. }))
        ));
    }
}

#[test]
fn a_rollback_finds_older_backups_without_reading_the_log_before_its_checkpoint() {
    let mut job = Job::start(0);
    job.run([Call::Unlink("a")]);
    job.snapshot = Some(job.capture().unwrap());
    let checkpoint = tree(&job.work);
    // The last entry identifies the execution that has written the log.
    for entry in job.log.state().entries.iter_mut().rev().skip(1) {
        *entry = b"unreadable".to_vec();
    }
    job.run([Call::Unlink("b")]);

    job.roll_back().unwrap();
    assert_eq!(tree(&job.work), checkpoint);
    let [backups] = &job.recorder().take_backups(u64::MAX)[..] else {
        panic!("expected the backup directory of the first epoch");
    };
    let backup = backups.read_dir().unwrap().next().unwrap().unwrap();
    assert_eq!(fs::read(backup.path()).unwrap(), [1; 30]);
}

#[test]
fn each_execution_has_an_empty_grant_table_that_no_other_one_uses() {
    let mut job = Job::start(0);
    let table = |job: &Job| Arc::clone(&job.recorder().journal.table);
    let inode = |table: &GrantTable| table.file.metadata().unwrap().ino();
    let survivor = table(&job);
    job.roll_back().unwrap();
    assert_ne!(inode(&table(&job)), inode(&survivor));

    table(&job).slot(slot::COUNT - 1).set(slot::SIZE, 1);
    job.roll_back().unwrap();
    assert_eq!(table(&job).slot(slot::COUNT - 1).get(slot::SIZE), 0);
}

#[test]
fn a_consumed_file_that_the_repeated_work_would_miss_is_a_conflict() {
    use Call::{Mkdir, Open, Rename, Rmdir, Unlink};
    let create = Open("c", O_CREAT | libc::O_TRUNC);
    for (before, supplied, after) in [
        (vec![create, Unlink("c")], "c", vec![Rename("c", "d/b", 0)]),
        (vec![Unlink("a")], "a", vec![Unlink("a")]),
        (
            vec![Mkdir("c")],
            "c/a",
            vec![Rename("c/a", "d/b", 0), Rmdir("c")],
        ),
    ] {
        let mut job = Job::start(0);
        job.run(before);
        append_foreign(job.work.join(supplied));
        job.run(after);
        assert!(
            matches!(job.roll_back(), Err(Error::Incompatible(_))),
            "{supplied}"
        );
        job.policy.on_conflict = OnConflict::RollBack;
        job.roll_back().unwrap();
        assert!(contains(job.top.path(), b"foreign"), "{supplied}");
    }
}

#[test]
fn a_lock_file_or_journal_of_another_process_is_no_conflict() {
    for (name, flags, contents) in [
        ("b-journal", O_CREAT, "foreign"),
        ("c", O_CREAT, ""),
        ("c", O_CREAT | libc::O_EXCL | libc::O_TRUNC, "foreign"),
    ] {
        let mut job = Job::start(0);
        job.run([Call::Open(name, flags), Call::Unlink(name)]);
        fs::write(job.work.join(name), contents).unwrap();
        job.roll_back().unwrap();
        assert_eq!(fs::read_to_string(job.work.join(name)).unwrap(), contents);
    }
}

#[test]
fn a_file_that_the_repeated_work_would_open_and_delete_is_a_conflict() {
    for flags in [O_CREAT, O_CREAT | O_APPEND, O_CREAT | libc::O_TRUNC] {
        let mut job = Job::start(0);
        let calls = [Call::Open("c", flags), Call::Unlink("c")];
        job.run(calls);
        append_foreign(job.work.join("c"));
        assert!(matches!(job.roll_back(), Err(Error::Incompatible(_))));
        job.policy.on_conflict = OnConflict::RollBack;
        job.roll_back().unwrap();
        job.run(calls);
        assert!(contains(&job.work, b"foreign"));
    }
}

#[test]
fn a_file_that_is_published_with_a_link_has_one_name() {
    let mut job = Job::start(0);
    let before = tree(&job.work);
    job.run([Call::Link("b", "c"), Call::Unlink("b")]);
    assert_eq!(job.work.join("c").metadata().unwrap().nlink(), 1);
    job.roll_back().unwrap();
    assert_eq!(tree(&job.work), before);
}

#[test]
fn a_power_cut_may_keep_a_rename_but_lose_the_data() {
    let mut job = Job::start(0);
    let before = tree(&job.work);
    job.run([Call::Open("draft", O_CREAT), Call::Write(Some(0), 3, 1)]);
    std::thread::sleep(std::time::Duration::from_millis(20));
    job.run([Call::Rename("draft", "c", 0)]);
    job.recorder().flush().unwrap();
    job.lose_host();
    disk::lose_unallocated_blocks(&job.work.join("c"));
    job.roll_back().unwrap();
    assert_eq!(tree(&job.work), before);
}

#[test]
fn independent_changes_do_not_block_a_rollback() {
    let mut job = Job::start(0);
    let write = Call::Write(Some(0), 3, b'x');
    job.run([
        Call::Mkdir("c"),
        Call::Open("c/a", O_CREAT),
        write,
        Call::Open("c/b", O_CREAT),
        write,
    ]);
    let path = |name| job.work.join(name);
    fs::hard_link(path("c/a"), path("linked")).unwrap();
    fs::rename(path("c/b"), path("c/moved")).unwrap();
    append_foreign(path("a"));
    job.roll_back().unwrap();
    for name in ["linked", "c/moved"] {
        assert_eq!(fs::read(job.work.join(name)).unwrap(), b"xyz");
    }
    assert!(!job.work.join("c/a").exists() && contains(&job.work, b"foreign"));
}

#[test]
fn a_shared_log_gets_each_append_once() {
    for name in ["d/a", "new"] {
        let mut job = Job::start(0);
        let calls = [
            Call::Open(name, O_CREAT | O_APPEND),
            Call::Write(None, 2, b'1'),
            Call::Write(None, 2, b'3'),
        ];
        for count in [2, 3, 3] {
            job.run(calls.into_iter().take(count));
            append_foreign(job.work.join(name));
            job.roll_back().unwrap();
        }
        assert_eq!(
            fs::read_to_string(job.work.join(name)).unwrap(),
            "12foreign34foreignforeign"
        );
    }
}

#[test]
fn a_log_that_was_shared_becomes_lazy_again_despite_frequent_checkpoints() {
    let (mut job, append) = (Job::start(0), Call::Write(None, 1, 1));
    job.run([Call::Open("b", 0), append]);
    append_foreign(job.work.join("b"));
    let first_lazy = (0..1000).find(|count| {
        let before = job.log.state().syncs;
        job.run([append]);
        let is_lazy = job.log.state().syncs == before;
        if count % 50 == 49 {
            job.capture().unwrap();
            job.become_lazy();
        }
        is_lazy
    });
    assert!(first_lazy > Some(100), "{first_lazy:?}");
}

#[test]
fn a_conflict_is_reported_early_and_resolved_as_the_user_chooses() {
    for (choice, expected) in [
        (OnConflict::Keep, "xyz contentsforeign"),
        (OnConflict::RollBack, "old contents"),
    ] {
        let mut job = Job::start(0);
        job.run([
            Call::Unlink("a"),
            Call::Open("b", 0),
            Call::Write(Some(0), 3, b'x'),
        ]);
        assert_eq!(job.recorder().find_conflicts(), None);
        append_foreign(job.work.join("b"));
        assert!(job.recorder().find_conflicts().unwrap().ends_with("work/b"));
        assert!(job.roll_back().unwrap_err().to_string().contains("work/b:"));
        job.policy.on_conflict = choice;
        job.roll_back().unwrap();
        assert_eq!(fs::read_to_string(job.work.join("b")).unwrap(), expected);
        assert!(job.work.join("a").exists() && contains(&job.work, b"foreign"));
    }
}

#[test]
fn unattributed_bytes_are_preserved_in_a_file_that_cannot_get_its_name_back() {
    let mut job = Job::start(0);
    // Another process could have made this store.
    job.run([
        Call::Open("b", 0),
        Call::Store(b'X'),
        Call::Rename("b", "c", 0),
    ]);
    append_foreign(job.work.join("b"));
    job.policy.on_conflict = OnConflict::Keep;
    job.roll_back().unwrap();
    assert!(contains(job.top.path(), b"Xld contents") && contains(&job.work, b"foreign"));
}

#[test]
fn new_files_and_deletions_need_no_sync_of_their_own() {
    let mut job = Job::start(0);
    let names = |prefix| (0..1000).map(move |it| &*format!("{prefix}{it}").leak());
    names("old").for_each(|it| fs::write(job.work.join(it), it).unwrap());
    let before = tree(&job.work);
    job.become_lazy();
    for (old, new) in names("old").zip(names("new")) {
        job.run([
            Call::Open("draft", O_CREAT),
            Call::Write(Some(0), 3, 1),
            Call::Rename("draft", new, 0),
            Call::Unlink(old),
        ]);
    }
    assert!(job.log.state().syncs < 100);
    job.lose_host();
    job.roll_back().unwrap();
    assert_eq!(tree(&job.work), before);
}

#[test]
fn a_forfeited_epoch_that_has_dropped_its_changes_still_syncs_their_file_system() {
    let mut job = Job::start(0);
    job.run([Call::Open("b", 0), Call::Write(Some(0), 3, b'x')]);
    let recorder = job.recorder();
    let mut state = recorder.state();
    state.changes.apply(Record::Forfeited);
    for inode in 1..=FORFEITED_NODES_MAX as u64 {
        let id = FileId::from_words([0, inode, 0]);
        state.changes.apply(Record::Found(id, libc::S_IFREG, None));
    }
    drop(state);
    recorder.limit_epoch_size().unwrap();

    // Neither a listed change nor a backup leads to the file system now.
    assert_eq!(recorder.state().changes.claimed().count(), 0);
    assert!(recorder.backups.all().is_empty());
    let device = job.work.metadata().unwrap().dev();
    assert!(recorder.finish().unwrap().has_file_system(device));
    let (_, unsynced, _) = recorder.end_epoch().unwrap();
    assert!(unsynced.has_file_system(device));
}

#[test]
fn staged_file_that_is_lost_before_the_first_checkpoint_is_refused() {
    let job = Job::start(0);
    let staged = tempfile::TempDir::with_prefix_in("plurix-", "/dev/shm").unwrap();
    let environment = [format!("TMPDIR={}", staged.path().display()).into()];
    let input = staged.path().join("plurix-input.dat");
    for is_present in [true, false, false, true] {
        is_present.then(|| fs::write(&input, "").unwrap());
        let files =
            Files::roll_back(job.root(), job.log.clone(), &job.policy, None, &environment).unwrap();
        assert_eq!(files.check_path(&input).is_ok(), is_present);
        let _ = fs::remove_file(&input);
    }
}

#[test]
fn the_successor_of_a_file_whose_backup_is_deleted_is_preserved() {
    for choice in [OnConflict::Keep, OnConflict::RollBack] {
        let mut job = Job::start(0);
        job.run([
            Call::Open("c", O_CREAT),
            Call::Write(Some(0), 3, b'x'),
            Call::Unlink("b"),
        ]);
        let recorder = job.recorder();
        assert!(!recorder.has_published_changes());
        fs::remove_dir_all(job.work.join(recorder.backups.all()[0].location.path())).unwrap();
        recorder.find_conflicts();
        assert!(recorder.has_published_changes(), "no checkpoint is due");
        drop(recorder);

        assert!(
            job.roll_back()
                .unwrap_err()
                .to_string()
                .contains("its hidden backup")
        );
        job.policy.on_conflict = choice;
        job.roll_back().unwrap();
        assert!(contains(job.top.path(), b"xyz"));
    }
}
