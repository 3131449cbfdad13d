//! The list of accepted differences between native runs and runs under Plurix.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

/// Location of the list in the repository. The file describes its own format.
pub(super) const PATH: &str = "xtask/src/conformance/accepted.txt";

/// The mode, test and outcome of each accepted difference.
pub(super) struct Accepted(Vec<[String; 3]>);

impl Accepted {
    pub(super) fn read(root: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(root.join(PATH));
        Self::parse(&text.with_context(|| format!("cannot read {PATH}"))?)
    }

    fn parse(text: &str) -> Result<Self> {
        let mut entries = Vec::new();
        for paragraph in text.split("\n\n") {
            let has_reason = paragraph.starts_with('#');
            for line in paragraph.lines().filter(|line| !line.starts_with('#')) {
                match line.split_whitespace().collect::<Vec<_>>()[..] {
                    [mode @ ("any" | "kill"), test, outcome] if has_reason => {
                        entries.push([mode, test, outcome].map(str::to_owned));
                    }
                    _ => bail!(
                        "invalid line `{line}` in {PATH}: \
                         expected `any|kill TEST OUTCOME` after a comment with the reason"
                    ),
                }
            }
        }
        Ok(Self(entries))
    }

    pub(super) fn contains(&self, mode: &str, test: &str, outcome: &str) -> bool {
        let matches = |entry: &[String; 3]| {
            *entry == [mode, test, outcome] || *entry == ["any", test, outcome]
        };
        self.0.iter().any(matches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_accepts_only_its_mode_and_outcome() {
        let accepted = Accepted::parse("# Reason.\nany a skipped\nkill b failed\n").unwrap();
        assert!(accepted.contains("kill", "a", "skipped"));
        assert!(!accepted.contains("kill", "a", "failed"));
        assert!(accepted.contains("kill", "b", "failed"));
        assert!(!accepted.contains("checkpoints", "b", "failed"));
    }

    #[test]
    fn an_entry_needs_a_reason() {
        assert!(Accepted::parse("# Reason.\n\nany a failed\n").is_err());
        Accepted::parse(include_str!("accepted.txt")).unwrap();
    }
}
