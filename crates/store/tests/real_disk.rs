//! The same store in a directory of a real file system: what only the kernel can answer.
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use plurix_store::{LogSpace, OpenError, Options, RealDisk, Store};
use plurix_wire::Durability::{Durable, Memory};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

use crate::common::{
    self, Error, OpenStore, assert_matches, commit, fill, options, replay, try_open_leader,
};

fn directory() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory can be made")
}

/// Waits until the next segment is there, or the disk is full.
#[expect(
    clippy::disallowed_methods,
    reason = "the thread that prepares segments is real"
)]
fn wait_for_segment(store: &mut Store<RealDisk>, now: Duration) {
    store.maintain(now);
    while matches!(store.maintain(now), LogSpace::Preparing) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn append_commits(store: &mut Store<RealDisk>, count: usize) {
    for _ in 0..count {
        wait_for_segment(store, Duration::ZERO);
        store
            .append(&commit(store.last(), 900, 5))
            .expect("there is room");
    }
}

#[test]
fn appended_records_are_replayed_in_both_modes() {
    for durability in [Memory, Durable] {
        let directory = directory();
        let path = directory.path().join("a/b");
        let disk = || RealDisk::new(&path);
        let OpenStore { mut store, .. } =
            try_open_leader(disk(), options(durability, 1)).expect("leads");
        append_commits(&mut store, 40);
        assert_eq!(store.sync().expect("the disk is sound").0, 40);
        append_commits(&mut store, 3);
        drop(store);

        let leader = try_open_leader(disk(), options(durability, 1)).expect("leads");
        assert_eq!(leader.recovered.last.number.0, 43);
        assert!(leader.recovered.same_boot && !leader.recovered.ended_clean);
        assert_eq!(leader.recovered.torn, None);
        common::close_clean(leader.store).expect("closes");

        let leader = try_open_leader(disk(), options(durability, 2)).expect("leads");
        assert!(leader.recovered.ended_clean && leader.recovered.new_generation.is_none());
        assert_eq!(leader.records.len(), 46, "43 commits, 2 terms, 1 end");
    }
}

#[test]
fn background_sync_covers_retired_segments_and_wakes_caller() {
    for durability in [Memory, Durable] {
        let directory = directory();
        let (wake, woken) = std::sync::mpsc::channel();
        let disk = RealDisk::new(directory.path().join("s")).on_done(move || {
            // Nobody listens any more when the store is dropped.
            let _ = wake.send(());
        });
        let OpenStore { mut store, .. } =
            try_open_leader(disk, options(durability, 1)).expect("leads");
        append_commits(&mut store, 30);
        store.start_sync().expect("the log is open");
        append_commits(&mut store, 10);
        let synced = loop {
            woken.recv().expect("every end of a sync wakes");
            if let Some(synced) = store.poll_sync() {
                break synced.expect("the disk is sound");
            }
        };
        assert_eq!((synced.0, store.synced().0), (30, 30));
        store.start_sync().expect("the log is open");
        assert_eq!(store.sync().expect("the disk is sound").0, 40);
    }
}

#[test]
fn large_commits_fit_the_default_segments() {
    let directory = directory();
    let options = Options {
        segment_bytes: 64 << 20,
        commit_bytes_max: 16 << 20,
        ..options(Memory, 1)
    };
    let OpenStore { store, .. } =
        try_open_leader(RealDisk::new(directory.path().join("s")), options).expect("leads");
    assert!(store.commit_capacity() > 60 << 20);
}

#[test]
fn second_open_reports_pid_of_lock_holder() {
    let directory = directory();
    let path = directory.path().join("s");
    let first = try_open_leader(RealDisk::new(&path), options(Memory, 1)).expect("leads");
    match try_open_leader(RealDisk::new(&path), options(Memory, 1)).err() {
        Some(Error::Open(OpenError::Locked { directory, pid })) => {
            assert_eq!((directory, pid), (path.clone(), Some(std::process::id())));
        }
        other => panic!("{other:?}"),
    }
    drop(first);
    try_open_leader(RealDisk::new(&path), options(Memory, 1))
        .expect("the lock ends with its holder");
}

/// A copy of the descriptor of an open file, such as a process has that is just being started.
fn inherited(path: &Path) -> rustix::io::Result<OwnedFd> {
    let open = std::fs::read_dir("/proc/self/fd").expect("procfs is there");
    let number = open
        .filter_map(Result::ok)
        .find(|fd| std::fs::read_link(fd.path()).is_ok_and(|target| target == path))
        .and_then(|fd| fd.file_name().to_str()?.parse().ok())
        .expect("the file is open");
    let own = pidfd_open(getpid(), PidfdFlags::empty())?;
    pidfd_getfd(own, number, PidfdGetfdFlags::empty())
}

/// Whoever clears old files away takes such a lock first, and leaves out what is locked.
#[test]
fn directory_is_locked_while_store_is_open() {
    let directory = directory();
    let is_free = || {
        let opened = std::fs::File::open(directory.path()).expect("it is there");
        flock(opened, FlockOperation::NonBlockingLockExclusive).is_ok()
    };
    let leader =
        try_open_leader(RealDisk::new(directory.path()), options(Memory, 1)).expect("leads");
    assert!(!is_free());
    drop(leader);
    assert!(is_free());
}

#[test]
fn lock_is_released_despite_inherited_descriptor() {
    let directory = directory();
    let path = directory.path().canonicalize().expect("is there").join("s");
    let first = try_open_leader(RealDisk::new(&path), options(Memory, 1)).expect("leads");
    let Ok(_inherited) = inherited(&path.join("lock")) else {
        plurix_skip::skip("pidfd_getfd", "the system call is not allowed");
        return;
    };
    drop(first);
    try_open_leader(RealDisk::new(&path), options(Memory, 1))
        .expect("the lock ends with its holder");
}

#[test]
fn open_rejects_regular_file() {
    let directory = directory();
    let path = directory.path().join("file");
    std::fs::write(&path, "text").expect("can be written");
    for path in [path.clone(), path.join("below")] {
        let error = try_open_leader(RealDisk::new(path), options(Memory, 1)).err();
        assert_matches!(error, Some(Error::Open(OpenError::NotADirectory { .. })));
    }
}

#[test]
fn open_removes_temp_files_left_by_crash() {
    let directory = directory();
    let path = directory.path().join("s");
    drop(try_open_leader(RealDisk::new(&path), options(Memory, 1)).expect("leads"));
    let temp_file = path.join("log/0000000000000002.log.new");
    std::fs::write(&temp_file, "half").expect("can be written");
    std::fs::write(path.join("cluster.new"), "half").expect("can be written");
    let leader = try_open_leader(RealDisk::new(&path), options(Memory, 1)).expect("leads");
    assert_eq!(leader.records.len(), 1);
    assert!(!temp_file.exists());
}

#[test]
fn truncated_segment_is_reported_and_not_mapped() {
    let directory = directory();
    let path = directory.path().join("s");
    fill(
        &mut try_open_leader(RealDisk::new(&path), options(Memory, 1))
            .expect("leads")
            .store,
        3,
        10,
    );
    let file = path.join("log/0000000000000001.log");
    let file = std::fs::OpenOptions::new()
        .write(true)
        .open(file)
        .expect("opens");
    file.set_len(4096).expect("can be cut");
    let error = try_open_leader(RealDisk::new(&path), options(Memory, 1)).err();
    assert_matches!(
        error,
        Some(Error::Replay(plurix_store::ReplayError::Length { .. }))
    );
}

/// A file system of a few blocks, unmounted when dropped.
struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    /// `None` if this process may not mount.
    fn new(bytes: u64) -> Option<Self> {
        let directory = directory();
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"])
            .arg(directory.path())
            .stderr(std::process::Stdio::null())
            .status();
        status
            .is_ok_and(|status| status.success())
            .then_some(Self(directory))
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("-l").arg(self.0.path()).status();
        assert!(
            unmounted.is_ok_and(|status| status.success()),
            "the tmpfs can be unmounted"
        );
    }
}

#[test]
fn full_file_system_rejects_commits_until_space_is_freed() {
    let Some(tmpfs) = Tmpfs::new(32 << 10) else {
        plurix_skip::skip("root", "cannot mount a tmpfs");
        return;
    };
    let path = tmpfs.0.path().join("s");
    let ballast = tmpfs.0.path().join("ballast");
    std::fs::write(&ballast, vec![1; 12 << 10]).expect("there is room");
    let OpenStore { mut store, .. } =
        try_open_leader(RealDisk::new(&path), options(Durable, 1)).expect("leads");
    while store.commit_capacity() >= 400 {
        store
            .append(&commit(store.last(), 300, 1))
            .expect("there is room");
        wait_for_segment(&mut store, Duration::ZERO);
    }
    assert!(
        matches!(store.space(), LogSpace::DiskFull(_)),
        "{:?}",
        store.space()
    );
    let before = store.sync().expect("what was accepted can be synced");
    std::fs::remove_file(&ballast).expect("can be removed");
    wait_for_segment(&mut store, Duration::from_secs(2));
    store
        .append(&commit(store.last(), 300, 2))
        .expect("there is room again");
    assert_eq!(store.sync().expect("can be synced"), before.next());
    drop(store);
    let mut store =
        Store::create_or_open(RealDisk::new(&path), options(Durable, 1)).expect("opens");
    assert_eq!(
        replay(&mut store).expect("replays").0.last.number,
        before.next()
    );
}

#[test]
fn open_fails_without_space_for_first_segment() {
    let Some(tmpfs) = Tmpfs::new(8 << 10) else {
        plurix_skip::skip("root", "cannot mount a tmpfs");
        return;
    };
    let error = try_open_leader(RealDisk::new(tmpfs.0.path()), options(Memory, 1)).err();
    assert_matches!(error, Some(Error::Open(OpenError::NoSpace { .. })));
}
