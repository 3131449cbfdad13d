//! Files whose old contents take several backups.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::Relaxed;

use super::{Call, Job};
use crate::{Epoch, PAGE_BYTES, SharedWords, Survey};

#[test]
fn sequential_and_scattered_overwrites_are_undone() {
    const STEP: u64 = 256 << 10;
    let mut job = Job::start(140_560_000);
    let (path, old) = (
        job.work.join("d/a"),
        fs::read(job.work.join("d/a")).unwrap(),
    );
    for (steps, stride) in [(600, 1), (200, 77)] {
        job.run([Call::Open("d/a", 0)]);
        job.run((0..steps).map(|it| Call::Write(Some(it * stride % 600 * STEP), STEP, 0)));
        job.lose_host();
        let logged: usize = job.log.state().entries.iter().map(Vec::len).sum();
        assert!(logged < 1 << 20, "old contents are in the log");
        assert!(fs::read(&path).unwrap()[..9] != old[..9]);
        job.roll_back().unwrap();
        assert!(fs::read(&path).unwrap() == old);
    }
}

#[test]
fn a_checkpoint_has_all_earlier_changes_to_a_tracked_file() {
    for change in ["own store", "write", "unmapped store", "mapped store"] {
        let mut job = Job::start(0);
        let (mut files, path) = (job.files.take().unwrap(), job.work.join("a"));
        let open = || File::options().read(true).write(true).open(&path).unwrap();
        let map =
            |file: &File| SharedWords::map(file, Survey::FILE_BYTES_MIN as usize / 4).unwrap();
        let (name, file) = (files.root.locate(&path), open());
        file.set_len(2 * Survey::FILE_BYTES_MIN).unwrap();
        let (mapping, mapped) = (map(&file), || [&name].into_iter());
        let foreign = (change == "mapped store").then(|| map(&open()));
        drop(files.checkpoint(mapped(), None).unwrap());
        let mut survey = files.begin_survey(mapped(), Epoch::New);
        match change {
            "write" => file.write_all_at(&7_u64.to_ne_bytes(), 0).unwrap(),
            "unmapped store" => map(&open())[0].store(7, Relaxed),
            _ => foreign.as_ref().unwrap_or(&mapping)[0].store(7, Relaxed),
        }
        survey.run();
        let is_valid = files.validate_survey(&survey, [&file].into_iter());
        assert_eq!(is_valid, change == "own store", "{change}");
        if change == "own store" {
            survey.exclude(&name, &(0..PAGE_BYTES).into());
        }
        let (snapshot, _) = files.checkpoint(mapped(), Some(survey)).unwrap();
        mapping[0].store(8, Relaxed);
        drop((file, mapping, foreign));
        job.snapshot = Some(snapshot);
        job.roll_back().unwrap();
        assert_eq!(map(&open())[0].load(Relaxed), 7, "{change}");
    }
}

#[test]
fn only_the_discarded_bytes_of_a_large_file_are_salvaged() {
    const SIZE: u64 = 4 << 20;
    let mut job = Job::start(SIZE as usize);
    let path = job.work.join("d/a");
    let old = fs::read(&path).unwrap();
    job.become_lazy();
    job.run([Call::Open("d/a", 0), Call::Write(Some(0), 100, 0)]);
    let file = File::options().write(true).open(&path).unwrap();
    file.write_all_at(b"overwritten", 50).unwrap();
    file.write_all_at(b"appended", SIZE).unwrap();
    drop(file);
    let discarded = fs::read(&path).unwrap();
    job.lose_host();
    job.roll_back().unwrap();

    assert!(fs::read(&path).unwrap() == old);
    let copy = super::job::walk(&job.top.path().join("state"))
        .pop()
        .unwrap();
    let mut expected = discarded;
    expected[PAGE_BYTES as usize..SIZE as usize].fill(0);
    assert!(fs::read(copy).unwrap() == expected);
}
