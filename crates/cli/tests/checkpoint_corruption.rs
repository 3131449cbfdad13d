//! Tests recovery from checkpoint files and manifests that are corrupt, missing or of a newer
//! format. The page server must either rebuild the same heap from an older checkpoint and the WAL,
//! or refuse to start and name the file.
use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use crate::common::ledger::{Ledger, wait_for_checkpoint};
use crate::common::{
    Member, Scratch, TestPath, assert_contains, copy_dir, fails, files_in, flip_bit, join,
    modify_file, server_args, wait_for,
};

/// Number of ledger changes committed before the page server is killed.
const CHANGES: u64 = 60;
/// File layout constants; see `docs/file-format.md`.
const BLOCK_BYTES: usize = 4096;
const FOOTER_BYTES: usize = 128;
const INDEX_OFFSET: usize = 16;
const VERSION_OFFSET: usize = 8;
const CHECKSUM_OFFSET: usize = 12;

/// The heap of a killed page server, with several checkpoints and WAL records after the newest.
struct KilledHeap(Scratch);

impl KilledHeap {
    fn new() -> Self {
        let heap = Scratch::heap();
        let (server, address) = Member::server(&heap, "--checkpoint-interval 20ms");
        let mut ledger = Ledger::join(&address).unwrap();
        for number in (1..=CHANGES).step_by(10) {
            ledger.change_until(number);
            wait_for_checkpoint(&address);
        }
        server.stop_with(Signal::KILL);
        // Write the WAL's tail with checkpoints disabled, so that no unfinished checkpoint file
        // exists.
        let (server, address) = Member::server(&heap, "--checkpoint none");
        let mut ledger = Ledger::join(&address).unwrap();
        ledger.change_until(CHANGES);
        server.stop_with(Signal::KILL);
        Self(heap)
    }

    /// Like [`new`](Self::new), but the WAL's first segment has been deleted.
    fn with_truncated_wal() -> Self {
        let killed = Self::new();
        let options = "--checkpoint-interval 20ms --segment-bytes 20MiB";
        let (server, address) = Member::server(&killed.0, options);
        let mut station = join(&address);
        let values = vec![0u8; 1 << 20];
        let bulk = station.transaction(|tx| tx.alloc_slice_from(&values));
        let bulk = bulk.unwrap();
        let mut value = 0;
        wait_for("WAL truncation", || {
            value += 1;
            let filled = station.transaction(|tx| tx.get_mut(bulk).map(|it| it.fill(value)));
            filled.unwrap();
            wait_for_checkpoint(&address);
            let first = killed.0.join("log/0000000000000001.log");
            (!first.exists()).then_some(())
        });
        server.stop_with(Signal::KILL);
        killed
    }

    /// Returns the checkpoint files, oldest first.
    fn checkpoint_files(&self) -> Vec<PathBuf> {
        let mut files = files_in(&self.0.join("images"));
        files.retain(|file| file.extension().is_some_and(|kind| kind == "image"));
        files
    }

    fn newest_checkpoint_file(&self) -> PathBuf {
        self.checkpoint_files().pop().unwrap()
    }

    /// Returns both manifests, the current one first.
    fn manifests(&self) -> [TestPath; 2] {
        let mut manifests = ["manifest.0", "manifest.1"].map(|name| self.0.join(name));
        manifests.sort_by_key(|path| {
            let bytes = fs::read(path).unwrap();
            let sequence = u64::from_le_bytes(bytes[32..40].try_into().unwrap());
            std::cmp::Reverse(sequence)
        });
        manifests
    }

    /// Starts the page server, verifies the whole heap, and returns the server's standard error.
    #[track_caller]
    fn assert_recovers(&self) -> String {
        let (server, address) = Member::server(&self.0, "--checkpoint-interval 20ms");
        let mut ledger = Ledger::join(&address).unwrap();
        assert_eq!(ledger.check().unwrap(), CHANGES);
        // The server keeps working, and its next checkpoint is built from intact files only.
        ledger.change().unwrap();
        wait_for_checkpoint(&address);
        let errors = server.terminate();
        let (_server, address) = Member::server(&self.0, "");
        let changes = Ledger::join(&address).unwrap().check().unwrap();
        assert_eq!(changes, CHANGES + 1);
        errors
    }

    #[track_caller]
    fn assert_startup_fails(&self, parts: &[&str]) {
        fails(&server_args(&self.0), 1, parts);
    }
}

/// Reads the integer at offset `at` in the footer of a checkpoint file.
fn footer_field(file: &[u8], at: usize) -> usize {
    let footer = &file[file.len() - FOOTER_BYTES..];
    u64::from_le_bytes(footer[at..at + 8].try_into().unwrap()) as usize
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().to_owned()
}

/// A function that corrupts or deletes a file.
type Corruption = fn(&Path);

#[test]
#[ignore = "slow"]
fn slow_recovers_from_corrupt_or_missing_newest_checkpoint_file() {
    let corruptions: [(&str, Corruption); 6] = [
        ("torn", |file| {
            modify_file(file, |bytes| {
                let half = bytes.len() / 2;
                bytes[half..].fill(0);
            });
        }),
        ("shortened", |file| {
            modify_file(file, |bytes| bytes.truncate(bytes.len() - BLOCK_BYTES));
        }),
        ("head", |file| flip_bit(file, |_| 30)),
        ("index", |file| {
            flip_bit(file, |bytes| footer_field(bytes, INDEX_OFFSET) + 2)
        }),
        ("footer", |file| {
            flip_bit(file, |bytes| bytes.len() - FOOTER_BYTES + 50)
        }),
        ("lost", |file| fs::remove_file(file).unwrap()),
    ];
    let killed = KilledHeap::new();
    for (label, corrupt) in corruptions {
        let copy = copy_of(&killed);
        let file = copy.newest_checkpoint_file();
        corrupt(&file);
        let stderr = copy.assert_recovers();
        let warning = stderr.lines().find(|line| line.contains("skipped"));
        let warning = warning.unwrap_or_default();
        assert!(warning.contains(&name(&file)), "{label}: {stderr}");
    }
}

#[test]
fn checkpoint_with_corrupt_page_is_skipped_after_restart() {
    let killed = KilledHeap::new();
    let file = killed.newest_checkpoint_file();
    let options = "--checkpoint-interval 20ms --cache-bytes 64KiB";
    let (server, address) = Member::server(&killed.0, options);
    // While the server runs, corrupt all page data in the file that it reads on demand.
    modify_file(&file, |bytes| {
        let pages = BLOCK_BYTES..footer_field(bytes, INDEX_OFFSET);
        bytes[pages].iter_mut().for_each(|byte| *byte ^= 1);
    });
    let result = Ledger::join(&address).and_then(|mut ledger| ledger.check());
    assert!(result.is_err(), "the server returned a corrupt page");
    server.assert_fails(1, &[&name(&file), "damaged", "restart"]);
    let stderr = killed.assert_recovers();
    assert_contains(&stderr, "skipped");
}

#[test]
fn recovers_from_complete_wal_without_valid_checkpoint() {
    let killed = KilledHeap::new();
    let oldest = killed.checkpoint_files().remove(0);
    fs::remove_file(&oldest).unwrap();
    let stderr = killed.assert_recovers();
    assert_contains(&stderr, &name(&oldest));
}

#[test]
#[ignore = "slow"]
fn slow_missing_base_file_is_reported_if_wal_is_truncated() {
    let killed = KilledHeap::with_truncated_wal();
    let oldest = killed.checkpoint_files().remove(0);
    let moved = killed.0.with_file_name("away");
    fs::rename(&oldest, &moved).unwrap();
    killed.assert_startup_fails(&["no checkpoint", &name(&oldest), "restore"]);
    flip_bit(&moved, |bytes| footer_field(bytes, INDEX_OFFSET) + 2);
    fs::copy(&moved, &oldest).unwrap();
    killed.assert_startup_fails(&["no checkpoint", &name(&oldest), "damaged", "restore"]);
    // The failed starts changed nothing, so restoring the file is enough.
    flip_bit(&moved, |bytes| footer_field(bytes, INDEX_OFFSET) + 2);
    fs::copy(&moved, &oldest).unwrap();
    killed.assert_recovers();
}

#[test]
#[ignore = "slow"]
fn slow_recovers_from_one_corrupt_or_missing_manifest() {
    let corruptions: [(bool, Corruption); 4] = [
        (true, |manifest| flip_bit(manifest, |bytes| bytes.len() - 9)),
        (true, |manifest| flip_bit(manifest, |_| CHECKSUM_OFFSET)),
        (true, |manifest| {
            modify_file(manifest, |bytes| bytes.truncate(70))
        }),
        (false, |manifest| fs::remove_file(manifest).unwrap()),
    ];
    let killed = KilledHeap::with_truncated_wal();
    for (is_reported, corrupt) in corruptions {
        for which in 0..2 {
            let copy = copy_of(&killed);
            let manifest = &copy.manifests()[which];
            corrupt(manifest);
            let stderr = copy.assert_recovers();
            assert_eq!(stderr.contains(&name(manifest)), is_reported, "{stderr}");
        }
    }
    for manifest in killed.manifests() {
        flip_bit(&manifest, |bytes| bytes.len() - 9);
    }
    killed.assert_startup_fails(&["manifest.", "damaged", "restore it from a backup"]);
}

#[test]
#[ignore = "slow"]
fn slow_truncated_wal_without_manifests_is_rejected() {
    let killed = KilledHeap::with_truncated_wal();
    for manifest in killed.manifests() {
        fs::remove_file(manifest).unwrap();
    }
    killed.assert_startup_fails(&["is missing", "0000000000000001.log", "restore"]);
}

#[test]
fn newer_format_version_is_rejected_unmodified() {
    let killed = KilledHeap::new();
    let original = fs::read(killed.newest_checkpoint_file()).unwrap();
    // The checksum covers the header block of a checkpoint file, but the whole of a manifest.
    for (file, covered) in [
        (killed.newest_checkpoint_file(), Some(BLOCK_BYTES)),
        (killed.manifests()[0].to_path_buf(), None),
    ] {
        let before = fs::read(&file).unwrap();
        modify_file(&file, |bytes| {
            bytes[VERSION_OFFSET] = 9;
            let end = covered.unwrap_or(bytes.len());
            let parts = [&bytes[..CHECKSUM_OFFSET], &bytes[CHECKSUM_OFFSET + 4..end]];
            let checksum = crc32fast::hash(&parts.concat());
            bytes[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 4].copy_from_slice(&checksum.to_le_bytes());
        });
        killed.assert_startup_fails(&[&name(&file), "format version 9", "that wrote it"]);
        fs::write(&file, before).unwrap();
    }
    assert!(fs::read(killed.newest_checkpoint_file()).unwrap() == original);
    killed.assert_recovers();
}

/// Copies the heap to a new temporary directory.
fn copy_of(killed: &KilledHeap) -> KilledHeap {
    let copy = KilledHeap(Scratch::heap());
    copy_dir(&killed.0, &copy.0);
    copy
}
