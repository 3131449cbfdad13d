//! Keeps a warning that applies to many files from being repeated for each.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// A warning that one execution of the job shows at most once.
#[derive(Debug, Default)]
pub(crate) struct WarnOnce {
    is_shown: AtomicBool,
}

impl WarnOnce {
    /// Returns `true` for the first call, whose caller must show the warning.
    pub(crate) fn is_first(&self) -> bool {
        !self.is_shown.swap(true, Relaxed)
    }
}

/// Names the first of `files` for a warning, and counts the others. Returns `None` if there are no
/// files.
pub(crate) fn name_first(files: &[String]) -> Option<String> {
    match files {
        [] => None,
        [only] => Some(only.clone()),
        [first, _] => Some(format!("{first} (and 1 other file)")),
        [first, others @ ..] => Some(format!("{first} (and {} other files)", others.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_names_one_file_and_counts_the_others() {
        let files = ["a", "b", "c"].map(str::to_owned);
        assert_eq!(name_first(&[]), None);
        assert_eq!(name_first(&files[..1]).unwrap(), "a");
        assert_eq!(name_first(&files[..2]).unwrap(), "a (and 1 other file)");
        assert_eq!(name_first(&files).unwrap(), "a (and 2 other files)");
    }
}
