//! Tests on real directories, with a log in memory. This file has the cases that involve another
//! process or another build.

mod calls;
mod log;
mod model;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use plurix_wire::envelope::FormatError;

use crate::contents::Target;
use crate::durability::Window;
use crate::{Change, Error, FileId, Files, History, Host as _, Root};
use log::Log;

fn root(path: &Path) -> Root {
    Root::open(path, [path.metadata().unwrap().ino(); 2]).unwrap()
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|it| it.unwrap().path());
    paths
        .map(|it| (it.clone(), fs::read(it).unwrap()))
        .collect()
}

fn directory() -> tempfile::TempDir {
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
fn foreign_data_in_slack_or_in_a_reused_inode_is_preserved() {
    for is_reused in [false, true] {
        let (directory, mut log) = (directory(), Log::default());
        let path = directory.path();
        let [a, b] = ["a", "b"].map(|it| path.join(it));
        let (mut files, mut id) = (Files::new(root(path)), FileId::of(&b.metadata().unwrap()));
        id.created = id.created.filter(|_| !is_reused);
        let (file, time) = (files.root.locate(&a), std::time::UNIX_EPOCH);
        let (size, from, to, deadline) = (0, 0, 99, (!is_reused).then_some(0));
        for change in [
            Change::Modified { size, time },
            Change::Extended { from, to, deadline },
        ] {
            files.log(&mut log, &file, Some(id), change).unwrap();
        }
        fs::rename(b, a).unwrap();
        Files::roll_back(root(path), &mut log, None, &[]).unwrap();
        assert!(contents(path).into_values().eq([&b""[..], b"old contents"]));
    }
}

#[test]
fn append_after_a_burst_of_writes_survives() {
    let (directory, mut log) = (directory(), Log::default());
    let (mut files, path) = (
        Files::new(root(directory.path())),
        directory.path().join("b"),
    );
    let (file, mut size) = (File::create(&path).unwrap(), 0);
    while files.slack_delay().is_none() {
        let metadata = file.metadata().unwrap();
        let target = Target::new(&file, &metadata).unwrap();
        files
            .before_write(&mut log, &target, size..size + 1)
            .unwrap();
        size += file.write_at(b"x", size).unwrap() as u64;
    }
    file.write_all_at(b"foreign", size).unwrap();
    std::thread::sleep(files.slack_delay().unwrap());
    files.release_slack(&mut log, false).unwrap();
    Files::roll_back(root(directory.path()), &mut log, None, &[]).unwrap();
    assert!(fs::read(path).unwrap().ends_with(b"foreign"));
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
