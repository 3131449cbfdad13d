//! Rollbacks that are interrupted, with a log in memory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::files::contents::Target;
use crate::files::{Change, FileId, Files, Root};
use crate::{Error, Host, Library, Result, Writer};

#[derive(Default)]
struct Log {
    records: BTreeMap<u64, Vec<u8>>,
    synced: BTreeMap<u64, Vec<u8>>,
    generation: u32,
    /// Number of operations until the host fails.
    operations: Option<u32>,
}

impl Log {
    fn lose_power(&mut self) {
        (self.records, self.operations) = (self.synced.clone(), None);
        self.generation += 1;
    }
}

impl Host for Log {
    fn log(&mut self, record: &[u8]) -> Result<u64> {
        let position = self.records.len() as u64;
        self.records.insert(position, record.to_vec());
        Ok(position)
    }
    fn sync_log(&mut self) -> Result<()> {
        self.check_lease()
            .map(|()| self.synced = self.records.clone())
    }
    fn log_generation(&self) -> Option<u32> {
        Some(self.generation)
    }
    fn last_record(&mut self, range: Range<u64>) -> Result<Option<(u64, Vec<u8>)>> {
        Ok(self
            .records
            .range(range)
            .next_back()
            .map(|it| (*it.0, it.1.clone())))
    }
    fn remove_record(&mut self, position: u64) -> Result<()> {
        self.check_lease()
            .map(|()| drop(self.records.remove(&position)))
    }
    fn check_lease(&mut self) -> Result<()> {
        if let Some(count) = &mut self.operations {
            *count = count.checked_sub(1).ok_or(Error::Gone)?;
        }
        Ok(())
    }
    fn request_space(&mut self) {}
    fn set_waiting(&mut self, _: bool) {}
    fn is_congested(&mut self) -> bool {
        false
    }
    fn write_output(&mut self, _: usize, _: &[u8], _: Writer) -> Result<()> {
        Ok(())
    }
    fn library(&mut self, _: &Path) -> Result<Library> {
        Ok(Library::OnHost)
    }
    fn set_directory(&mut self, _: &Path) -> Result<()> {
        Ok(())
    }
    fn warn(&mut self, _: String) {}
}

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

/// Swaps the files `a` and `b`, and truncates and extends a file after each rename.
fn change(directory: &Path, log: &mut Log) {
    let mut files = Files::new(root(directory));
    for (from, to, size) in [("a", "c", 9), ("b", "a", 0), ("c", "b", 2)] {
        let [old, new] = [from, to].map(|it| directory.join(it));
        let file = File::options().write(true).open(&old).unwrap();
        let metadata = || file.metadata().unwrap();
        let id = FileId::of(&metadata());
        let ([from, to], is_exchange) = ([&old, &new].map(|it| files.root.locate(it)), false);
        let change = Change::Renamed { from, is_exchange };
        files.log(log, &to, Some(id), change).unwrap();
        files.changed.entry(id).and_modify(|it| it.location = to);
        fs::rename(old, new).unwrap();
        files
            .before_truncate(log, &Target::new(&file, &metadata()).unwrap(), size)
            .unwrap();
        file.set_len(size).unwrap();
        files
            .before_write(
                log,
                &Target::new(&file, &metadata()).unwrap(),
                size..size + 3,
            )
            .unwrap();
        file.write_all_at(b"new", size).unwrap();
    }
}

fn directory() -> tempfile::TempDir {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    fs::write(directory.path().join("a"), vec![1; 1_100_000]).unwrap();
    fs::write(directory.path().join("b"), "old contents").unwrap();
    directory
}

#[test]
fn rollback_can_be_interrupted_anywhere() {
    let directory = directory();
    let (path, original) = (directory.path(), contents(directory.path()));
    for loses_power in [false, true] {
        for operations in 0.. {
            let mut log = Log::default();
            change(path, &mut log);
            log.operations = Some(operations);
            let is_complete = Files::roll_back(root(path), &mut log, None, &[]).is_ok();
            log.operations = None;
            if loses_power {
                log.lose_power();
            }
            Files::roll_back(root(path), &mut log, None, &[]).unwrap();
            assert!(contents(path) == original, "{loses_power}, {operations}");
            if is_complete {
                break;
            }
        }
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
    change(path, &mut log);
    let window = super::Window {
        generation: 0,
        first_position: 0,
        times: 0..1,
    };
    Files::new(root(path))
        .log_global(&mut log, Change::Window(window))
        .unwrap();
    log.generation += 1;
    fs::write(path.join("a"), "new, and foreign").unwrap();
    Files::roll_back(root(path), &mut log, None, &[]).unwrap();
    let mut now = contents(path);
    let copies = now.extract_if(.., |it, _| !original.contains_key(it));
    assert_eq!(Vec::from_iter(copies.map(|it| it.1)), [b"new, and foreign"]);
    assert!(now == original);
}
