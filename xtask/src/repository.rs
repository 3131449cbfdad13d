//! An in-memory copy of the repository's files. Checks are pure functions of it, so unit tests can
//! run them on synthetic repositories.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};

const SKIPPED_DIRS: [&str; 2] = [".git", "target"];

/// Maps each `/`-separated path, relative to the root, to the file's text. Binary files have empty
/// text.
#[derive(Debug, Default)]
pub(crate) struct Repository {
    files: BTreeMap<String, String>,
}

impl Repository {
    /// Reads all files under `root`.
    pub(crate) fn read(root: &Path) -> Result<Self> {
        let mut repository = Self::default();
        repository.read_directory(root, "")?;
        Ok(repository)
    }

    /// Creates a repository from pairs of path and text.
    #[cfg(test)]
    pub(crate) fn from_files<const N: usize>(files: [(&str, &str); N]) -> Self {
        let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
        let files = files.into();
        Self { files }
    }

    /// Returns all files, sorted by path.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&str, &str)> {
        let files = self.files.iter();
        files.map(|(path, text)| (path.as_str(), text.as_str()))
    }

    /// Returns the files whose path starts with `prefix` and ends with `suffix`.
    pub(crate) fn files_under<'a>(
        &'a self,
        prefix: &'a str,
        suffix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.files()
            .filter(move |(path, _)| path.starts_with(prefix) && path.ends_with(suffix))
    }

    /// Returns the text of the file at `path`.
    pub(crate) fn text(&self, path: &str) -> Option<&str> {
        self.files.get(path).map(String::as_str)
    }

    /// Returns whether `path`, given without a trailing slash, is a file or a non-empty directory.
    pub(crate) fn exists(&self, path: &str) -> bool {
        let directory = format!("{path}/");
        let is_match = |file: &String| file == path || file.starts_with(&directory);
        path.is_empty() || self.files.keys().any(is_match)
    }

    fn read_directory(&mut self, directory: &Path, prefix: &str) -> Result<()> {
        let entries = std::fs::read_dir(directory)
            .with_context(|| format!("cannot list {}", directory.display()))?;
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = format!("{prefix}{name}");
            let kind = entry.file_type()?;
            if kind.is_dir() && !SKIPPED_DIRS.contains(&name.as_str()) {
                self.read_directory(&entry.path(), &format!("{path}/"))?;
            } else if entry.path().is_file() {
                // Symlinks to files are followed, but symlinks to directories are not.
                let bytes =
                    std::fs::read(entry.path()).with_context(|| format!("cannot read {path}"))?;
                self.files
                    .insert(path, String::from_utf8(bytes).unwrap_or_default());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_files_but_neither_git_nor_build_output() {
        let root = tempfile::tempdir().unwrap();
        for path in ["a/b.rs", "a/target/c.rs", ".git/d.rs", ".ci/run"] {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "text").unwrap();
        }
        let repository = Repository::read(root.path()).unwrap();
        let files: Vec<_> = repository.files().collect();
        assert_eq!(files, [(".ci/run", "text"), ("a/b.rs", "text")]);
        assert!(repository.exists("a") && repository.exists("a/b.rs"));
        assert!(!repository.exists("a/b") && !repository.exists("a/c.rs"));
    }
}
