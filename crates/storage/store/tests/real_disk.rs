//! Tests on a real file system, for behavior that depends on the kernel.
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use plurix_store::{LogSpace, Options, RealDisk, Store};
use plurix_wire::Durability::{Durable, Memory};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use tempfile::tempdir;

use crate::common::{
    self, Error, OpenStore, assert_fails, assert_matches, commit, fill, options, replay,
    try_open_leader,
};

/// Opens the store at `path` as leader, in memory mode.
fn open(path: &Path) -> Result<OpenStore<RealDisk>, Error> {
    try_open_leader(RealDisk::new(path), options(Memory, 1))
}

/// Waits until the next segment is ready or the disk is full.
#[expect(
    clippy::disallowed_methods,
    reason = "the test waits for a real background thread"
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
        store.append(&commit(store.last(), 900, 5)).unwrap();
    }
}

#[test]
fn appended_records_are_replayed_in_both_modes() {
    for durability in [Memory, Durable] {
        let directory = tempdir().unwrap();
        let path = directory.path().join("a/b");
        let open = |boot| try_open_leader(RealDisk::new(&path), options(durability, boot)).unwrap();
        let mut store = open(1).store;
        append_commits(&mut store, 40);
        assert_eq!(store.sync().unwrap().0, 40);
        append_commits(&mut store, 3);
        drop(store);

        let leader = open(1);
        assert_eq!(leader.recovered.last.number.0, 43);
        assert!(leader.recovered.same_boot && !leader.recovered.ended_clean);
        assert_eq!(leader.recovered.torn, None);
        common::close_clean(leader.store).unwrap();

        let leader = open(2);
        assert!(leader.recovered.ended_clean && leader.recovered.new_generation.is_none());
        // 43 commits, two term records and one clean-shutdown record.
        assert_eq!(leader.records.len(), 46);
    }
}

#[test]
fn background_sync_covers_retired_segments_and_wakes_caller() {
    for durability in [Memory, Durable] {
        let directory = tempdir().unwrap();
        let (wake, woken) = std::sync::mpsc::channel();
        let disk = RealDisk::new(directory.path().join("s")).on_done(move || {
            // The receiver may be disconnected by the time the store is dropped.
            let _ = wake.send(());
        });
        let mut store = try_open_leader(disk, options(durability, 1)).unwrap().store;
        append_commits(&mut store, 30);
        store.start_sync().unwrap();
        append_commits(&mut store, 10);
        let synced = loop {
            woken.recv().expect("every completed sync sends a wake-up");
            if let Some(synced) = store.poll_sync() {
                break synced.unwrap();
            }
        };
        assert_eq!((synced.0, store.synced().0), (30, 30));
        store.start_sync().unwrap();
        assert_eq!(store.sync().unwrap().0, 40);
    }
}

#[test]
fn large_commits_fit_the_default_segments() {
    let directory = tempdir().unwrap();
    let options = Options {
        segment_bytes: 64 << 20,
        commit_bytes_max: 16 << 20,
        ..options(Memory, 1)
    };
    let leader = try_open_leader(RealDisk::new(directory.path()), options).unwrap();
    assert!(leader.store.commit_capacity() > 60 << 20);
}

#[test]
fn second_open_reports_pid_of_lock_holder() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("s");
    let first = open(&path).unwrap();
    let (shown, pid) = (path.display(), std::process::id());
    assert_fails(open(&path), &format!("{shown} is in use by process {pid};"));
    drop(first);
    open(&path).expect("dropping the store releases the lock");
}

/// Duplicates the descriptor of the open file `path`, as a child process holds it between `fork`
/// and `exec`.
fn inherited(path: &Path) -> rustix::io::Result<OwnedFd> {
    let open = std::fs::read_dir("/proc/self/fd").expect("procfs is mounted");
    let number = open
        .filter_map(Result::ok)
        .find(|fd| std::fs::read_link(fd.path()).is_ok_and(|target| target == path))
        .and_then(|fd| fd.file_name().to_str()?.parse().ok())
        .expect("the file is open");
    let own = pidfd_open(getpid(), PidfdFlags::empty())?;
    pidfd_getfd(own, number, PidfdGetfdFlags::empty())
}

/// Temporary-file cleaners try to take this lock and skip directories that are locked.
#[test]
fn directory_is_locked_while_store_is_open() {
    let directory = tempdir().unwrap();
    let is_free = || {
        let opened = std::fs::File::open(directory.path()).unwrap();
        flock(opened, FlockOperation::NonBlockingLockExclusive).is_ok()
    };
    let leader = open(directory.path()).unwrap();
    assert!(!is_free());
    let _inherited = inherited(&directory.path().canonicalize().unwrap());
    drop(leader);
    assert!(is_free());
}

#[test]
fn lock_is_released_despite_inherited_descriptor() {
    let directory = tempdir().unwrap();
    let path = directory.path().canonicalize().unwrap().join("s");
    let first = open(&path).unwrap();
    let Ok(_inherited) = inherited(&path.join("lock")) else {
        plurix_skip::skip("pidfd_getfd", "the system call is not allowed");
        return;
    };
    drop(first);
    open(&path).expect("dropping the store releases the lock");
}

#[test]
fn open_rejects_regular_file() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("file");
    std::fs::write(&path, "text").unwrap();
    for path in [path.clone(), path.join("below")] {
        assert_fails(open(&path), "is not a directory");
    }
}

#[test]
fn open_removes_temp_files_left_by_crash() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("s");
    drop(open(&path).unwrap());
    let temp_file = path.join("log/0000000000000002.log.new");
    std::fs::write(&temp_file, "half").unwrap();
    std::fs::write(path.join("cluster.new"), "half").unwrap();
    let leader = open(&path).unwrap();
    assert_eq!(leader.records.len(), 1);
    assert!(!temp_file.exists());
}

#[test]
fn truncated_segment_is_reported_and_not_mapped() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("s");
    fill(&mut open(&path).unwrap().store, 3, 10);
    let file = path.join("log/0000000000000001.log");
    let file = std::fs::OpenOptions::new().write(true).open(file).unwrap();
    file.set_len(4096).unwrap();
    assert_fails(open(&path), "4096 bytes instead of 8192");
}

/// A small tmpfs that is unmounted when dropped.
struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    /// Mounts the tmpfs. Returns `None` if this process lacks permission.
    fn new(bytes: u64) -> Option<Self> {
        let directory = tempdir().unwrap();
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"])
            .arg(directory.path())
            .stderr(std::process::Stdio::null())
            .status();
        status.ok()?.success().then(|| Self(directory))
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("-l").arg(self.0.path()).status();
        assert!(unmounted.unwrap().success());
    }
}

#[test]
fn full_file_system_rejects_commits_until_space_is_freed() {
    let Some(tmpfs) = Tmpfs::new(32 << 10) else {
        return plurix_skip::skip("root", "cannot mount a tmpfs");
    };
    let path = tmpfs.0.path().join("s");
    let ballast = tmpfs.0.path().join("ballast");
    std::fs::write(&ballast, vec![1; 12 << 10]).unwrap();
    let OpenStore { mut store, .. } =
        try_open_leader(RealDisk::new(&path), options(Durable, 1)).unwrap();
    while store.commit_capacity() >= 400 {
        store.append(&commit(store.last(), 300, 1)).unwrap();
        wait_for_segment(&mut store, Duration::ZERO);
    }
    assert_matches!(store.space(), LogSpace::DiskFull(_));
    let before = store.sync().expect("accepted records can be synced");
    std::fs::remove_file(&ballast).unwrap();
    wait_for_segment(&mut store, Duration::from_secs(2));
    store.append(&commit(store.last(), 300, 2)).unwrap();
    assert_eq!(store.sync().unwrap(), before.next());
    drop(store);
    let mut store = Store::create_or_open(RealDisk::new(&path), options(Durable, 1)).unwrap();
    assert_eq!(replay(&mut store).unwrap().0.last.number, before.next());
}

#[test]
fn open_fails_without_space_for_first_segment() {
    let Some(tmpfs) = Tmpfs::new(8 << 10) else {
        return plurix_skip::skip("root", "cannot mount a tmpfs");
    };
    assert_fails(open(tmpfs.0.path()), "not enough space");
}

#[test]
fn new_file_replaces_a_link_instead_of_following_it() {
    let directory = tempdir().unwrap();
    let [target, link] = ["target", "link"].map(|name| directory.path().join(name));
    std::fs::write(&target, "unchanged").unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    plurix_sys::private::create(&link).unwrap();
    assert!(!link.is_symlink());
    assert_eq!(std::fs::read_to_string(target).unwrap(), "unchanged");
}
