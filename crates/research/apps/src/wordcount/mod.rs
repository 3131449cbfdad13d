//! Distributed word count. Stations count chunks of the text, and the merged output matches this
//! shell pipeline byte for byte:
//!
//! ```sh
//! LC_ALL=C; tr -s '[:space:]' '\n' < FILE | sed '/^$/d' | sort | uniq -c
//! ```
//!
//! A word is a maximal sequence of bytes that are not whitespace in the C locale (space, tab, line
//! feed, vertical tab, form feed, carriage return). The text may contain invalid UTF-8 and NUL
//! bytes. Case is significant.
//!
//! This module contains the local counting. [`Wordcount`] merges the counts into maps in the shared
//! heap.

mod app;
mod reader;

use std::collections::BTreeMap;
use std::io::{self, Write};

use rustc_hash::FxHashMap;

pub use app::{Options, Wordcount, register};

/// The number of occurrences of each word, ordered like `sort` in the C locale.
pub type Counts<'a> = BTreeMap<&'a [u8], u64>;

/// Counts the words of `text`. Words repeat often, so hashing each occurrence and sorting the
/// distinct words later is faster than using an ordered map.
fn tally(text: &[u8]) -> FxHashMap<&[u8], u64> {
    let mut counts = FxHashMap::default();
    for word in words(text) {
        *counts.entry(word).or_default() += 1;
    }
    counts
}

/// Iterates over the words of `text`.
fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|&byte| is_space(byte))
        .filter(|word| !word.is_empty())
}

/// Writes `counts` in the format of `uniq -c`: one word per line, after its count right-aligned to
/// seven columns.
pub fn write(out: &mut (impl Write + ?Sized), counts: &Counts<'_>) -> io::Result<()> {
    for (word, count) in counts {
        write!(out, "{count:7} ")?;
        out.write_all(word)?;
        out.write_all(b"\n")?;
    }
    Ok(())
}

/// Returns whether `byte` is whitespace in the C locale. Unlike [`u8::is_ascii_whitespace`], this
/// includes the vertical tab.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::process::{Command, Stdio};

    use proptest::prelude::*;

    use super::*;

    fn output(text: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        write(&mut out, &tally(text).into_iter().collect()).unwrap();
        out
    }

    /// Runs the reference shell pipeline on `text`. Returns `None` if a tool is missing.
    fn pipeline(text: &[u8]) -> Option<Vec<u8>> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("text");
        std::fs::write(&path, text).unwrap();
        let script = r"set -o pipefail
            tr -s '[:space:]' '\n' | sed '/^$/d' | sort | uniq -c";
        let output = Command::new("bash")
            .args(["-c", script])
            .env("LC_ALL", "C")
            .stdin(File::open(path).unwrap())
            .stderr(Stdio::null())
            .output()
            .ok()?;
        output.status.success().then_some(output.stdout)
    }

    /// Generates text with much whitespace, many repeated words and some arbitrary bytes.
    fn text() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![
            4 => prop::sample::select(b"aAb\xff\x00\xc3".to_vec()),
            3 => prop::sample::select(b" \t\n\x0b\x0c\r".to_vec()),
            1 => any::<u8>(),
        ];
        prop::collection::vec(byte, 0..400)
    }

    #[test]
    fn words_are_split_at_whitespace() {
        for (text, expected) in [
            (&b""[..], ""),
            (b" \n\t", ""),
            (b"b a b", "      1 a\n      2 b\n"),
            (b"\x0bA\x0ca\r", "      1 A\n      1 a\n"),
            (b"don't, don't", "      1 don't\n      1 don't,\n"),
        ] {
            assert_eq!(String::from_utf8_lossy(&output(text)), expected, "{text:?}");
        }
    }

    #[test]
    fn wide_counts_exceed_column_width() {
        let mut out = Vec::new();
        write(&mut out, &Counts::from([(&b"w"[..], 123_456_789)])).unwrap();
        assert_eq!(out, b"123456789 w\n");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn output_matches_shell_pipeline(text in text()) {
            if let Some(expected) = pipeline(&text) {
                prop_assert_eq!(output(&text), expected);
            }
        }
    }
}
