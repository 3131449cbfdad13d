//! Temporary directories, and paths that can be formatted into command lines.

use std::ffi::OsStr;
use std::fmt;
use std::ops::Deref;
use std::path::{Path, PathBuf};

/// A path that implements `Display`.
#[derive(Debug, Clone)]
pub(crate) struct TestPath(pub(crate) PathBuf);

impl TestPath {
    pub(crate) fn join(&self, name: impl AsRef<Path>) -> Self {
        Self(self.0.join(name))
    }
}

impl Deref for TestPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl AsRef<Path> for TestPath {
    fn as_ref(&self) -> &Path {
        self
    }
}

impl AsRef<OsStr> for TestPath {
    fn as_ref(&self) -> &OsStr {
        self.as_os_str()
    }
}

impl fmt::Display for TestPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.display().fmt(f)
    }
}

/// A temporary directory that is removed on drop.
pub(crate) struct Scratch(TestPath, tempfile::TempDir);

impl Scratch {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir_in(Self::base()).unwrap();
        Self(TestPath(dir.path().to_owned()), dir)
    }

    /// Returns the path of a data directory that does not exist yet, in a new temporary directory.
    pub(crate) fn heap() -> Self {
        let Self(dir, guard) = Self::new();
        Self(dir.join("heap"), guard)
    }

    /// The parent of all scratch directories, which the hosts of a test network share.
    pub(super) fn base() -> PathBuf {
        let user = rustix::process::geteuid().as_raw();
        let base = std::env::temp_dir().join(format!("tests-{user}"));
        std::fs::create_dir_all(&base).unwrap();
        base
    }
}

impl Deref for Scratch {
    type Target = TestPath;

    fn deref(&self) -> &TestPath {
        &self.0
    }
}

impl fmt::Display for Scratch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
