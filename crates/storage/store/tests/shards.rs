//! Tests of the shard files that hold the pages of team checkpoints.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use plurix_store::simulated::Machine;
use plurix_store::{LocalShards, SHARDS_DIRECTORY, ShardStore, StoreError, shard_directory};
use plurix_wire::message::PageRange;
use plurix_wire::message::shards::{ShardId, ShardRef};
use plurix_wire::{Compression, PAGE_BYTES, PageBytes, PageNumber, Rank, TeamId};
use tempfile::tempdir;

use crate::common::{assert_fails, assert_matches};

const RESERVED_BYTES: u64 = 1 << 20;

fn open(path: &Path, compression: Compression) -> Arc<ShardStore> {
    Arc::new(ShardStore::open(shard_directory(path, false), compression, 0).unwrap())
}

fn id(ordinal: u32) -> ShardId {
    ShardId {
        team: TeamId(64),
        epoch: 1,
        ordinal,
        rank: Rank(0),
    }
}

fn range(first: u32, count: u32) -> PageRange {
    PageRange::new(PageNumber(first), count)
}

/// Returns a zero, a compressible or an incompressible page, depending on its number.
fn contents(page: u32) -> PageBytes {
    let mut state = page;
    std::array::from_fn(|_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        [0, page as u8, (state >> 24) as u8][page as usize % 3]
    })
}

fn write(
    store: &Arc<ShardStore>,
    ordinal: u32,
    pages: impl IntoIterator<Item = u32>,
) -> Result<ShardRef, StoreError> {
    let mut writer = store.create(id(ordinal))?;
    for page in pages {
        writer.write(PageNumber(page), Some(&contents(page)))?;
    }
    writer.finish(|_, _| true)
}

fn read(store: &ShardStore, shard: ShardRef, range: PageRange) -> Result<(), StoreError> {
    read_all(store, shard, &[range])
}

/// Reads `ranges`, and asserts that any pages that are returned have the right contents.
fn read_all(store: &ShardStore, shard: ShardRef, ranges: &[PageRange]) -> Result<(), StoreError> {
    let results = store.read(shard, ranges)?;
    assert!(results.iter().map(|pages| &pages.range).eq(ranges));
    for (page, bytes) in results.iter().flat_map(|pages| pages.iter()) {
        let bytes = bytes.unwrap_or(&[0; PAGE_BYTES]);
        assert!(*bytes == contents(page.0), "{page} differs");
    }
    Ok(())
}

fn files(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path.join(SHARDS_DIRECTORY)).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn checksum_and_pages_do_not_depend_on_order_or_compression() {
    let ranges = [range(0, 40), range(50, 10)];
    let mut shards = Vec::new();
    for (compression, stride) in [
        (Compression::None, 1),
        (Compression::None, 7),
        (Compression::Lz4, 59),
        (Compression::Zstd, 13),
    ] {
        let dir = tempdir().unwrap();
        let pages = (0..60).map(|index| index * stride % 60);
        let pages = pages.filter(|page| !(40..50).contains(page));
        let shard = write(&open(dir.path(), compression), 1, pages).unwrap();
        let store = open(dir.path(), Compression::None);
        assert_eq!(store.report().shards, [shard]);
        assert_eq!(store.ranges(shard).unwrap(), ranges);
        store.verify(shard, &mut || true).unwrap();
        for valid in [ranges[0], ranges[1], range(3, 1)] {
            read(&store, shard, valid).unwrap();
        }
        // The gaps are short enough to be read too, too long, and negative.
        let scattered = [
            range(0, 2),
            range(3, 4),
            range(30, 1),
            range(50, 9),
            range(8, 1),
        ];
        read_all(&store, shard, &scattered).unwrap();
        assert_fails(read_all(&store, shard, &[ranges[0]; 7]), "too long");
        for invalid in [range(39, 2), range(49, 1), range(59, 2), range(0, 0)] {
            assert_fails(read(&store, shard, invalid), "not in the shard");
        }
        let other = write(&store, 2, (0..40).chain(51..61)).unwrap();
        let other = ShardRef { id: id(1), ..other };
        assert_fails(read(&store, other, ranges[0]), "no intact copy");
        shards.push(shard);
    }
    assert!(shards.iter().all(|shard| *shard == shards[0]));
}

#[test]
fn page_that_is_written_again_replaces_its_earlier_version() {
    let dir = tempdir().unwrap();
    let store = open(dir.path(), Compression::Lz4);
    let mut writer = store.create(id(1)).unwrap();
    for (page, version) in [(0, 1), (1, 2), (2, 0), (0, 0), (2, 2), (1, 1)] {
        (writer.write(PageNumber(page), Some(&contents(version)))).unwrap();
    }
    let shard = writer.finish(|pages, _| pages == 3).unwrap();
    let pages = store.read(shard, &[range(0, 3)]).unwrap();
    assert_eq!(pages[0].bytes, [0, 1, 2].map(contents).concat());
    // A copy has only the latest versions, and must get the same checksum.
    assert_eq!(write(&store, 2, 0..3).unwrap().checksum, shard.checksum);
}

#[test]
fn invalid_unfinished_and_deleted_shards_leave_no_files() {
    let dir = tempdir().unwrap();
    let store = open(dir.path(), Compression::None);
    let incomplete = store.create(id(2)).unwrap().finish(|pages, _| pages == 1);
    assert_fails(incomplete, "differ from those that were announced");
    drop(store.create(id(3)).unwrap());
    write(&store, 4, 0..3).unwrap();
    store.forget(id(4));
    assert_eq!(store.report().shards, []);
    store.delete_file(id(4));
    assert_eq!(files(dir.path()).len(), 0);

    // After a crash, the next start removes the unfinished file.
    let _writer = store.create(id(5)).unwrap();
    assert_eq!(files(dir.path()).len(), 1);
    assert_eq!(open(dir.path(), Compression::None).report().shards, []);
    assert_eq!(files(dir.path()).len(), 0);
}

#[test]
fn corrupt_shard_is_never_served_and_can_be_replaced() {
    for compression in [Compression::None, Compression::Lz4] {
        let dir = tempdir().unwrap();
        let shard = write(&open(dir.path(), compression), 1, 0..6).unwrap();
        let file = files(dir.path()).remove(0);
        let intact = fs::read(&file).unwrap();
        let flip = |at: usize| {
            let mut bytes = intact.clone();
            bytes[at] ^= 1;
            bytes
        };
        // Padding has no checksum, so a flipped bit need not be noticed. It must be harmless then.
        let tail = intact.len() - 64..intact.len();
        for at in (0..intact.len()).step_by(101).chain(tail) {
            fs::write(&file, flip(at)).unwrap();
            let store = open(dir.path(), compression);
            let is_verified = store.verify(shard, &mut || true).is_ok();
            let is_read = read(&store, shard, range(0, 6)).is_ok();
            assert_eq!(store.contains(shard), is_read, "byte {at}");
            assert!(is_read || !is_verified, "byte {at}");
        }

        let mut windows = intact.windows(16);
        let in_page = windows.position(|it| *it == contents(2)[..16]).unwrap();
        for (bytes, is_scrubbed) in [
            (flip(in_page), false),
            (flip(in_page), true),
            (intact[..intact.len() / 2].to_vec(), false),
        ] {
            fs::write(&file, bytes).unwrap();
            let store = open(dir.path(), compression);
            let result = match is_scrubbed {
                true => store.verify(shard, &mut || true),
                false => read(&store, shard, range(0, 6)),
            };
            assert!(result.is_err());
            let report = store.report();
            assert_eq!((report.shards, report.corrupt), (vec![], vec![shard.id]));
            assert!(store.take_warning().unwrap().contains("is corrupt"));
            assert_eq!(write(&store, 1, 0..6).unwrap(), shard);
            read(&store, shard, range(0, 6)).unwrap();
            assert_eq!(store.report().corrupt, []);
        }
    }
}

#[test]
fn removed_or_renamed_file_is_not_reported_as_intact() {
    let dir = tempdir().unwrap();
    let store = open(dir.path(), Compression::None);
    write(&store, 1, 0..3).unwrap();
    let file = files(dir.path()).remove(0);
    fs::rename(&file, file.with_file_name(format!("{}.shard", id(2)))).unwrap();
    assert_eq!(store.report().shards, []);
    let report = open(dir.path(), Compression::None).report();
    assert_eq!((report.shards, report.corrupt), (vec![], vec![id(2)]));
}

#[test]
fn upload_fails_rather_than_use_the_reserved_space() {
    let machine = Machine::new();
    let disk = machine.shard_disk();
    let store = Arc::new(ShardStore::open(disk, Compression::None, RESERVED_BYTES).unwrap());
    let previous = write(&store, 1, 0..3).unwrap();
    for ordinal in [2, 3] {
        let pages = (0..1000).inspect(|page| {
            let bytes = RESERVED_BYTES - u64::from(*page > 10);
            machine.set_free_bytes(Some(bytes));
        });
        assert_matches!(write(&store, ordinal, pages), Err(StoreError::NoSpace(_)));
    }
    assert_eq!(std::iter::from_fn(|| store.take_warning()).count(), 1);
    assert_eq!(machine.names().len(), 1);
    machine.set_free_bytes(Some(RESERVED_BYTES - 1));
    read(&store, previous, range(0, 3)).unwrap();
    assert!(store.report().is_unwritable);
    machine.set_free_bytes(Some(8 * RESERVED_BYTES));
    assert!(!store.report().is_unwritable);
    write(&store, 4, 0..3).unwrap();
}

#[test]
fn store_with_a_write_error_is_unwritable_until_a_write_succeeds() {
    let dir = tempdir().unwrap();
    let store = open(dir.path(), Compression::None);
    let obstacle = dir.path().join(SHARDS_DIRECTORY);
    fs::write(&obstacle, "not a directory").unwrap();
    assert_matches!(write(&store, 1, 0..3), Err(StoreError::Io(_)));
    assert!(store.report().is_unwritable);
    fs::remove_file(&obstacle).unwrap();
    write(&store, 2, 0..3).unwrap();
    assert!(!store.report().is_unwritable);
}

#[test]
fn another_process_reads_only_verified_pages_from_the_files() {
    let dir = tempdir().unwrap();
    let shard = write(&open(dir.path(), Compression::Lz4), 1, 0..600).unwrap();
    let local = LocalShards::new(dir.path());
    // Each read reuses the buffer of the previous one, whose zero pages are elsewhere.
    for first in [0, 1, 2, 300] {
        let pages = local.read(shard, &[range(first, 256)]).unwrap();
        assert_eq!(pages[0].range, range(first, 256));
        for (page, bytes) in pages[0].iter() {
            assert!(*bytes.unwrap() == contents(page.0), "{page} differs");
        }
    }
    let checksum = shard.checksum + 1;
    let other = ShardRef { checksum, ..shard };
    assert_fails(local.read(other, &[range(0, 1)]), "another checksum");

    let path = &files(dir.path())[0];
    let mut bytes = fs::read(path).unwrap();
    bytes[3 * PAGE_BYTES] ^= 1;
    fs::write(path, bytes).unwrap();
    assert_fails(local.read(shard, &[range(0, 256)]), "checksum mismatch");
}
