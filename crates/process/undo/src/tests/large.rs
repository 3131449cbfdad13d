//! Files whose old contents take several backups.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::Relaxed;

use super::{Call, Log, directory, perform, root};
use crate::mapped::PART_BYTES;
use crate::{Files, PAGE_BYTES, SharedWords};

#[test]
fn sequential_and_scattered_overwrites_are_undone() {
    const STEP: u64 = 256 << 10;
    let (directory, old) = (directory(), Vec::from_iter(1..=251).repeat(560_000));
    let path = directory.path();
    fs::write(path.join("a"), &old).unwrap();
    for (steps, stride, is_temporary) in [
        (300, 1, false),
        (600, 1, true),
        (200, 77, false),
        (100, 77, true),
    ] {
        let (mut files, mut log, mut open) = (Files::new(root(path)), Log::default(), None);
        log.is_temporary = is_temporary;
        let writes = (0..steps).map(|it| Call::Write(Some(it * stride % 600 * STEP), STEP as _, 0));
        for call in [Call::Open("a", 0)].into_iter().chain(writes) {
            perform(&mut files, &mut log, path, &mut open, call).unwrap();
        }
        files.settle(&mut log).unwrap();
        let logged: usize = log.records.values().map(Vec::len).sum();
        assert!(logged < 1 << 20, "old contents are in the log");
        assert!(fs::read(path.join("a")).unwrap()[..9] != old[..9]);
        Files::roll_back(root(path), &mut log, None, &[]).unwrap();
        assert!(fs::read(path.join("a")).unwrap() == old);
    }
}

#[test]
fn a_checkpoint_has_all_earlier_changes_to_a_tracked_file() {
    for change in ["own store", "write", "unmapped store", "mapped store"] {
        let (directory, mut log) = (directory(), Log::default());
        let mut files = Files::new(root(directory.path()));
        let path = directory.path().join("a");
        let open = || File::options().read(true).write(true).open(&path).unwrap();
        let map = |file: &File| SharedWords::map(file, PART_BYTES as usize / 4).unwrap();
        let (name, file) = (files.root.locate(&path), open());
        file.set_len(2 * PART_BYTES).unwrap();
        let (mapping, mapped) = (map(&file), || [&name].into_iter());
        let foreign = (change == "mapped store").then(|| map(&open()));
        drop(files.checkpoint(&mut log, mapped(), None).unwrap());
        let mut survey = files.begin_survey(mapped(), true);
        match change {
            "write" => file.write_all_at(&7_u64.to_ne_bytes(), 0).unwrap(),
            "unmapped store" => map(&open())[0].store(7, Relaxed),
            _ => foreign.as_ref().unwrap_or(&mapping)[0].store(7, Relaxed),
        }
        survey.run();
        let is_valid = files.validate(&survey, [&file].into_iter());
        assert_eq!(is_valid, change == "own store", "{change}");
        if change == "own store" {
            survey.exclude(&name, &(0..PAGE_BYTES).into());
        }
        let (snapshot, _) = files.checkpoint(&mut log, mapped(), Some(survey)).unwrap();
        mapping[0].store(8, Relaxed);
        let mut restarted = Files::new(root(directory.path()));
        restarted.undo_all(&mut log, &snapshot).unwrap();
        assert_eq!(mapping[0].load(Relaxed), 7, "{change}");
    }
}
