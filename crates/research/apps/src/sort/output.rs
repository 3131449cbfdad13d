//! The sort's output file. Workers write their partitions to a temporary file in the same
//! directory, which is renamed when it is complete.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::{Digest, file};
use crate::app::AppError;
use crate::atomic_file::check_writable;

/// The paths of the final output file and its temporary file.
#[derive(Debug, Clone)]
pub(super) struct Output {
    pub(super) path: PathBuf,
    temp_path: PathBuf,
}

impl Output {
    pub(super) fn new(path: &Path) -> Result<Self, AppError> {
        let path = std::path::absolute(path).map_err(AppError::file(path))?;
        let mut temp_path = path.clone().into_os_string();
        temp_path.push(".part");
        let temp_path = temp_path.into();
        Ok(Self { path, temp_path })
    }

    /// Checks that the output can be written, so that a bad path is reported before sorting starts.
    pub(super) fn check(&self) -> Result<(), AppError> {
        check_writable(&self.path)?;
        if fs::metadata(&self.path).is_ok_and(|metadata| !metadata.is_file()) {
            let path = self.path.display();
            return Err(AppError::Input(format!(
                "{path} is not a regular file, which workers need to write their output in parallel"
            )));
        }
        Ok(())
    }

    /// Creates the temporary file with space for `keys` keys.
    pub(super) fn prepare(&self, keys: usize) -> Result<(), AppError> {
        let bytes = keys as u64 * file::KEY_BYTES;
        // Replace a leftover instead of opening it, because another user may have put a link there.
        let _ = fs::remove_file(&self.temp_path);
        let created = File::create_new(&self.temp_path).and_then(|file| file.set_len(bytes));
        created.map_err(AppError::file(&self.temp_path))
    }

    /// Writes `keys` at key index `first` of the temporary file. Idempotent.
    pub(super) fn write(&self, first: usize, keys: &[u64]) -> Result<(), AppError> {
        let opened = File::options().write(true).open(&self.temp_path);
        let written = opened.and_then(|file| file::write_at(&file, first, keys));
        written.map_err(AppError::file(&self.temp_path))
    }

    /// Renames the temporary file to its final path, unless that has already happened.
    ///
    /// If `verify` is set, first reads the file back, and returns `false` without renaming it if it
    /// is not sorted or does not match `digest`.
    pub(super) fn finish(&self, digest: &Digest, verify: bool) -> Result<bool, AppError> {
        let has_temp_file = self.temp_path.exists();
        let current = if has_temp_file {
            &self.temp_path
        } else {
            &self.path
        };
        if verify && !is_sorted(current, digest)? {
            return Ok(false);
        }
        if has_temp_file {
            let synced = File::open(&self.temp_path).and_then(|file| file.sync_all());
            let renamed = synced.and_then(|()| fs::rename(&self.temp_path, &self.path));
            renamed.map_err(AppError::file(&self.path))?;
        }
        Ok(true)
    }
}

/// Returns whether the file is sorted and its keys match `digest`.
fn is_sorted(path: &Path, digest: &Digest) -> Result<bool, AppError> {
    let (opened, count) = file::open(path)?;
    let mut actual = Digest::default();
    let mut largest = 0;
    let mut is_sorted = true;
    let mut chunk = vec![0; file::CHUNK_KEYS];
    for first in (0..count as usize).step_by(file::CHUNK_KEYS) {
        let keys = chunk.len().min(count as usize - first);
        file::read(&opened, first, &mut chunk[..keys]).map_err(AppError::file(path))?;
        is_sorted &= largest <= chunk[0] && chunk[..keys].is_sorted();
        largest = chunk[keys - 1];
        actual = actual.merge(Digest::of(&chunk[..keys]));
    }
    Ok(is_sorted && actual == *digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_renamed_only_if_correct() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("sorted");
        let output = Output::new(&path).unwrap();
        let digest = Digest::of(&[1, 2, 3]);
        output.check().unwrap();
        output.prepare(3).unwrap();
        output.write(1, &[2, 3]).unwrap();
        assert!(!output.finish(&digest, true).unwrap());
        output.write(0, &[2, 1]).unwrap();
        output.write(2, &[3]).unwrap();
        assert!(!output.finish(&digest, true).unwrap());
        assert!(!path.exists());
        output.write(0, &[1, 2]).unwrap();
        assert!(output.finish(&digest, true).unwrap());
        assert_eq!(fs::read(&path).unwrap().len(), 24);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        // `finish` is idempotent.
        assert!(output.finish(&digest, true).unwrap());
        let device = Output::new(Path::new("/dev/null")).unwrap();
        assert!(matches!(device.check(), Err(AppError::Input(_))));
    }
}
