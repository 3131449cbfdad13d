//! Tests on real directories, with a log in memory. This file has the cases that involve another
//! process or another build.

mod calls;
mod large;
mod log;
mod model;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use plurix_wire::envelope::FormatError;

use crate::contents::Target;
use crate::durability::Window;
use crate::grants::Terms;
use crate::{Change, Error, FileId, Files, History, Host as _, Outcome, Request, Root};
use calls::Call;
pub(crate) use log::Log;

pub(crate) fn root(path: &Path) -> Root {
    Root::open(path, [path.metadata().unwrap().ino(); 2]).unwrap()
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap();
    let files = entries
        .map(|it| it.unwrap().path())
        .filter(|it| it.is_file());
    let read = |path: PathBuf| (path.clone(), fs::read(path).unwrap());
    files.map(read).collect()
}

/// Returns whether a file in `directory` contains `bytes`.
fn is_preserved(directory: &Path, bytes: &[u8]) -> bool {
    let mut files = contents(directory).into_values();
    files.any(|it| memchr::memmem::find(&it, bytes).is_some())
}

/// Appends to a file, as another process would.
fn append_foreign(path: PathBuf) {
    let file = File::options().create(true).append(true).open(path);
    std::io::Write::write_all(&mut file.unwrap(), b"foreign").unwrap();
}

pub(crate) fn directory() -> tempfile::TempDir {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    fs::write(directory.path().join("a"), "first").unwrap();
    fs::write(directory.path().join("b"), "old contents").unwrap();
    directory
}

#[test]
fn records_and_markers_of_another_version_are_refused() {
    for name in ["undo record", "undo marker"] {
        let (directory, mut log) = (directory(), Log::default());
        let (root, bytes) = (root(directory.path()), format!("plurix {name} 99\n"));
        match name {
            "undo record" => _ = log.log(bytes.as_bytes()).unwrap(),
            _ => fs::write(root.resolve(&History::default().marker()), bytes).unwrap(),
        }
        let error = Files::roll_back(root, &mut log, None, &[]).unwrap_err();
        assert!(matches!(
            error,
            Error::Format(FormatError::Version { found: 99, .. })
        ));
    }
}

#[test]
fn foreign_data_after_a_grant_or_in_a_reused_inode_is_preserved() {
    for is_reused in [false, true] {
        let (directory, mut log) = (directory(), Log::default());
        let path = directory.path();
        let [a, b] = ["a", "b"].map(|it| path.join(it));
        let (mut files, mut id) = (Files::new(root(path)), FileId::of(&b.metadata().unwrap()));
        id.created = id.created.filter(|_| !is_reused);
        let (file, time) = (files.root.locate(&a), std::time::UNIX_EPOCH);
        let (size, floor, ahead) = (0, 0, None);
        let deadline = if is_reused { u64::MAX } else { 0 };
        for change in [
            Change::Modified { size, time },
            Change::Granted(Terms {
                size,
                floor,
                deadline,
                ahead,
            }),
        ] {
            files.log(&mut log, &file, Some(id), change).unwrap();
        }
        fs::rename(b, a).unwrap();
        Files::roll_back(root(path), &mut log, None, &[]).unwrap();
        assert!(contents(path).into_values().eq([&b""[..], b"old contents"]));
    }
}

/// Makes a call in the directory `root`, as a program would.
fn perform(
    files: &mut Files,
    log: &mut Log,
    root: &Path,
    open: &mut Option<File>,
    call: Call,
) -> crate::Result<()> {
    let Some(operation) = call.prepare(root, open.as_ref()) else {
        return Ok(());
    };
    let code = |error: std::io::Error| -i64::from(error.raw_os_error().unwrap());
    let mut request = Request {
        thread: 1,
        is_alone: true,
        host: log,
        execute: &mut || Ok(call.execute(root, open).map_or_else(code, |()| 0)),
        result: None,
    };
    match (files.on_request(&mut request, &operation)?, request.result) {
        (Outcome::Proceed, None) => request.complete().map(drop),
        _ => Ok(()),
    }
}

#[test]
fn a_file_that_is_published_with_a_link_has_one_name() {
    let (directory, mut log) = (directory(), Log::default());
    let (path, before) = (directory.path(), contents(directory.path()));
    let mut files = Files::new(root(path));
    for call in [Call::Link("b", "c"), Call::Unlink("b")] {
        perform(&mut files, &mut log, path, &mut None, call).unwrap();
    }
    assert_eq!(path.join("c").metadata().unwrap().nlink(), 1);
    Files::roll_back(root(path), &mut log, None, &[]).unwrap();
    assert_eq!(contents(path), before);
}

#[test]
fn a_log_that_was_shared_gets_grants_again_despite_frequent_checkpoints() {
    let (directory, mut log, mut open) = (directory(), Log::default(), None);
    let (path, append) = (directory.path(), Call::Write(None, 1, 1));
    let mut files = Files::new(root(path));
    for call in [Call::Open("b", 0), append] {
        perform(&mut files, &mut log, path, &mut open, call).unwrap();
    }
    append_foreign(path.join("b"));
    let first_grant = (0..10_000).find(|count| {
        perform(&mut files, &mut log, path, &mut open, append).unwrap();
        let has_grant = files.settle_delay().is_some();
        if count % 50 == 49 {
            drop(files.checkpoint(&mut log, [].into_iter(), None).unwrap());
        }
        has_grant
    });
    assert!(first_grant > Some(100), "{first_grant:?}");
}

#[test]
fn foreign_data_survives_a_kill_in_a_grant_or_a_batch() {
    type Burst = fn(u64) -> Call;
    let bursts: [(&str, Burst); 3] = [
        ("b", |it| Call::Write(Some(12 + it), 1, 1)),
        ("b", |_| Call::Write(None, 1, 1)),
        ("c/b", |it| {
            [Call::Open("c/a", libc::O_CREAT), Call::Unlink("c/a")][it as usize % 2]
        }),
    ];
    for (name, burst) in bursts {
        let (directory, mut log, mut open) = (directory(), Log::default(), None);
        let (path, job, log_end) = (directory.path(), crate::random(), u64::MAX);
        let root = root(path).with_history(History { job, log_end });
        let (mut files, mut remaining) = (Files::new(root.clone()), 5);
        let setup = [Call::Mkdir("c"), Call::Open("b", 0)];
        for call in setup.into_iter().chain((0..).map(burst)) {
            perform(&mut files, &mut log, path, &mut open, call).unwrap();
            remaining -= u32::from(files.settle_delay().is_some());
            if remaining == 0 {
                break;
            }
        }
        drop(open);
        append_foreign(path.join(name));
        let mut files = Files::roll_back(root, &mut log, None, &[]).unwrap();
        assert!(fs::read(path.join(name)).unwrap().ends_with(b"foreign"));
        assert!(!path.join("c/a").exists());
        let (open, size) = (&mut None, path.join("b").metadata().unwrap().len());
        for call in [Call::Open("b", 0), Call::Write(Some(0), size, 1)] {
            perform(&mut files, &mut log, path, open, call).unwrap();
        }
        assert_eq!(log.warnings.concat().contains("b.conflict-"), name == "b");
    }
}

#[test]
fn data_from_the_moment_of_a_host_loss_is_preserved_unless_it_is_repeated() {
    let create = [Call::Unlink("c/a"), Call::Open("c/a", libc::O_CREAT)];
    let bursts = [&[][..], &[], &create, &create];
    for (foreign, burst) in [None, Some("b"), None, Some("c/b")].into_iter().zip(bursts) {
        let (directory, mut log, mut open) = (directory(), Log::default(), None);
        let (path, mut calls) = (directory.path(), vec![Call::Mkdir("c"), Call::Open("b", 0)]);
        // Without a job number, the table of grants has no name.
        let (mut files, mut done, mut remaining) = (Files::new(root(path)), 0, 2);
        while remaining > 0 {
            calls.extend(burst.iter().chain([&Call::Write(None, 3, 1)]));
            for call in &calls[std::mem::replace(&mut done, calls.len())..] {
                perform(&mut files, &mut log, path, &mut open, *call).unwrap();
            }
            remaining -= u32::from(files.settle_delay().is_some());
        }
        open = None;
        if let Some(name) = foreign {
            append_foreign(path.join(name));
        }
        Files::roll_back(root(path), &mut log, None, &[]).unwrap();
        let mut files = Files::roll_back(root(path), &mut log, None, &[]).unwrap();
        for call in calls {
            perform(&mut files, &mut log, path, &mut open, call).unwrap();
        }
        drop(files.finish(&mut log).unwrap());
        let is_found = is_preserved(path, b"foreign") || is_preserved(&path.join("c"), b"foreign");
        assert_eq!(is_found, foreign.is_some());
        assert!(foreign.is_some() || log.warnings.is_empty());
    }
}

#[test]
fn foreign_write_in_front_of_an_overwrite_survives_a_host_loss() {
    for foreign in [&b""[..], b"foreign"] {
        let (directory, mut log) = (directory(), Log::default());
        let (path, old) = (directory.path(), vec![0; 1 << 20]);
        fs::write(path.join("b"), &old).unwrap();
        let file = File::options().write(true).open(path.join("b")).unwrap();
        let (mut files, open) = (Files::new(root(path)), &mut file.try_clone().ok());
        let (mut end, mut remaining) = (0, 3);
        while remaining > 0 {
            let call = Call::Write(Some(end), 1, 1);
            perform(&mut files, &mut log, path, open, call).unwrap();
            end += 1;
            remaining -= u32::from(files.settle_delay().is_some());
        }
        file.write_all_at(foreign, end + 10).unwrap();
        let mut files = Files::roll_back(root(path), &mut log, None, &[]).unwrap();
        // The program's own bytes need not be the same again.
        let call = Call::Write(Some(0), end, 7);
        perform(&mut files, &mut log, path, open, call).unwrap();
        drop(files.finish(&mut log).unwrap());
        assert!(is_preserved(path, foreign));
        assert!(!foreign.is_empty() || log.warnings.is_empty());
    }
}

#[test]
fn change_after_a_power_failure_is_preserved() {
    let (directory, mut log) = (directory(), Log::default());
    let (path, original) = (directory.path(), contents(directory.path()));
    let file = File::open(path.join("a")).unwrap();
    let (mut files, metadata) = (Files::new(root(path)), file.metadata().unwrap());
    let target = Target::new(&file, &metadata).unwrap();
    files.before_truncate(&mut log, &target, 0).unwrap();
    let window = Window {
        generation: 0,
        first_position: 0,
        times: 0..1,
    };
    files.log_global(&mut log, Change::Window(window)).unwrap();
    log.lose_power(0);
    fs::write(path.join("a"), "new, and foreign").unwrap();
    Files::roll_back(root(path), &mut log, None, &[]).unwrap();
    let mut now = contents(path);
    let copies = now.extract_if(.., |it, _| !original.contains_key(it));
    assert_eq!(Vec::from_iter(copies.map(|it| it.1)), [b"new, and foreign"]);
    assert!(now == original);
}

#[test]
fn staged_file_that_is_lost_before_the_first_checkpoint_is_refused() {
    let (job, mut log) = (directory(), Log::default());
    let staged = tempfile::TempDir::with_prefix_in("plurix-", "/dev/shm").unwrap();
    let environment = [format!("TMPDIR={}", staged.path().display()).into()];
    let input = staged.path().join("plurix-input.dat");
    for is_present in [true, false, false, true] {
        is_present.then(|| fs::write(&input, "").unwrap());
        let files = Files::roll_back(root(job.path()), &mut log, None, &environment).unwrap();
        assert_eq!(files.check_path(&mut log, &input).is_ok(), is_present);
        let _ = fs::remove_file(&input);
    }
}

#[test]
fn the_marker_neither_ends_an_unscoped_batch_nor_overtakes_the_log() {
    let (directory, mut log) = (directory(), Log::default());
    (log.is_temporary, log.ends_with_host) = (true, true);
    let mut files = Files::new(root(directory.path()));
    files.root.history.job = crate::random();
    let call = Call::Open("new", libc::O_CREAT);
    perform(&mut files, &mut log, directory.path(), &mut None, call).unwrap();
    crate::GrantTable::remove(&files.root);
    if directory.path().metadata().unwrap().created().is_ok() {
        assert!(files.batches.open.is_some());
    }
    assert!(files.marker.0.unwrap() <= log.end);
}
