//! Atomic replacement of output files, so that a partial result is never visible.

use std::fs::{File, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tempfile::{Builder, NamedTempFile};

use crate::app::AppError;

/// Default permissions for a new file, before the umask is applied.
const MODE: u32 = 0o666;

/// Atomically creates or replaces the file at `path` with the output of `write`.
///
/// The file appears only after it has been synced to disk. A device or pipe is written directly.
pub(crate) fn write_file(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), AppError> {
    let is_special = std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_file());
    let written = if is_special {
        File::create(path).and_then(|file| write_buffered(&file, write))
    } else {
        replace(path, write)
    };
    written.map_err(AppError::file(path))
}

/// Checks that [`write_file`] could currently write to `path`, so that a bad path is reported
/// before the computation starts.
pub(crate) fn check_writable(path: &Path) -> Result<(), AppError> {
    let checked = match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        Ok(metadata) if !metadata.is_file() => Ok(()),
        _ => temp_file_for(path).map(drop),
    };
    checked.map_err(AppError::file(path))
}

fn replace(path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    let file = temp_file_for(path)?;
    write_buffered(file.as_file(), write)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

/// Creates a temporary file in the same directory as `path`.
fn temp_file_for(path: &Path) -> io::Result<NamedTempFile> {
    let directory = path.parent().filter(|dir| *dir != Path::new(""));
    Builder::new()
        .permissions(Permissions::from_mode(MODE))
        .tempfile_in(directory.unwrap_or(Path::new(".")))
}

fn write_buffered(
    file: &File,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffered = BufWriter::new(file);
    write(&mut buffered)?;
    buffered.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritable_path_is_detected_in_advance() {
        let directory = tempfile::tempdir().unwrap();
        let in_directory = |name: &str| directory.path().join(name);
        check_writable(&in_directory("new")).unwrap();
        check_writable(Path::new("/dev/null")).unwrap();
        for invalid in [in_directory("missing/new"), directory.path().to_owned()] {
            let checked = check_writable(&invalid);
            assert!(matches!(checked, Err(AppError::File { .. })));
        }
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn failed_write_keeps_old_file_and_removes_temp_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("result");
        write_file(&path, |out| out.write_all(b"old")).unwrap();
        let failed = write_file(&path, |out| {
            out.write_all(b"half")?;
            Err(io::ErrorKind::StorageFull.into())
        });
        assert!(matches!(failed, Err(AppError::File { .. })));
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn device_is_not_replaced_by_regular_file() {
        write_file(Path::new("/dev/null"), |out| out.write_all(b"gone")).unwrap();
        assert!(!std::fs::metadata("/dev/null").unwrap().is_file());
    }
}
