//! Suppression of output that a program repeats after a rollback.
//!
//! Output that has left the process cannot be withdrawn (the *output commit problem*; Elnozahy et
//! al., "A survey of rollback-recovery protocols in message-passing systems", ACM CSUR 34(3),
//! 2002). A deterministic program writes the same bytes again, and they are dropped. Other programs
//! print timings, or print from several threads in a varying order, so text that differs is
//! compared line by line instead.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Number of new lines, beyond the number of old lines, after which the old lines are forgotten.
const EXPIRY_SLACK_LINES: usize = 16;

/// A filter that drops the output which an earlier execution has already written.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Replay {
    /// The earlier output, while the new output equals it.
    expected: Vec<u8>,
    /// Number of bytes of `expected` that the program has repeated.
    matched: usize,
    /// Replaces `expected` after the first difference.
    lines: Option<Lines>,
    has_differed: bool,
}

/// What is known about the order of a program's lines, which decides how similar a line must be to
/// an earlier one to count as its repetition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LineOrder {
    /// Several threads or processes may print.
    #[default]
    Varying,
    /// The job has had only one thread.
    Reproducible,
    /// The lines may be results for a work queue that other jobs share. A line with other numbers
    /// is then another result, so only an identical line is a repetition.
    Unknown,
}

/// The new output differs from the earlier output, and is not text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("after a rollback, the program wrote different binary data than before the failure")]
pub struct Diverged;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Lines {
    /// The number of earlier lines with each `key` that the program has not repeated yet.
    remaining: BTreeMap<Vec<u8>, usize>,
    /// The start of a line with which the earlier output ends.
    unfinished: Vec<u8>,
    /// The start of the line that the program is writing.
    current: Vec<u8>,
    order: LineOrder,
    /// Number of new lines after which `remaining` is cleared.
    expiry: usize,
}

/// Which lines of one write are dropped.
#[derive(Debug, Clone, Copy)]
enum Dropping {
    RepeatedLines,
    Nothing,
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Returns the offset after the last line end in `text`, or zero if it has none.
fn start_of_unfinished_line(text: &[u8]) -> usize {
    let last_line_end = text.iter().rposition(is_line_end);
    last_line_end.map_or(0, |index| index + 1)
}

/// Splits `line` into tokens. Each is a run of digits and points, or any other single byte.
fn tokens(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_numeric = |byte: u8| byte.is_ascii_digit() || byte == b'.';
    line.chunk_by(move |one, next| is_numeric(*one) && is_numeric(*next))
}

fn is_number(token: &[u8]) -> bool {
    token.iter().any(u8::is_ascii_digit)
}

/// Returns whether `token`, a run of digits and points, has a point that a digit follows.
fn is_fraction(token: &[u8]) -> bool {
    token
        .windows(2)
        .any(|pair| pair[0] == b'.' && pair[1] != b'.')
}

fn is_integer(token: &[u8]) -> bool {
    is_number(token) && !is_fraction(token)
}

/// Returns `line` without the `ignored` bytes, and with a placeholder for each token that
/// `may_differ`.
fn normalize(line: &[u8], ignored: &[u8], may_differ: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    const ANY_NUMBER: &[u8] = b"0.0";
    let mut normalized = Vec::new();
    for token in tokens(line) {
        match token {
            [byte] if ignored.contains(byte) => {}
            _ if may_differ(token) => normalized.extend_from_slice(ANY_NUMBER),
            _ => normalized.extend_from_slice(token),
        }
    }
    normalized
}

impl Replay {
    /// Returns whether `bytes` look like a part of a text.
    #[must_use]
    pub fn is_text(bytes: &[u8]) -> bool {
        const ESCAPE: u8 = 0x1b;
        // The permitted control characters are ESC and the seven from BEL (7) to CR.
        let is_text = |byte: u8| (byte >= b' ') | (byte.wrapping_sub(7) < 7) | (byte == ESCAPE);
        // Without an early exit, the inner loop is vectorized.
        let is_all_text = |chunk: &[u8]| chunk.iter().fold(true, |all, byte| all & is_text(*byte));
        bytes.chunks(1024).all(is_all_text)
    }

    /// Adds `bytes` to the output that an earlier execution has written.
    pub fn expect(&mut self, bytes: &[u8]) {
        match &mut self.lines {
            Some(lines) => lines.expect(bytes),
            None => self.expected.extend_from_slice(bytes),
        }
    }

    /// Returns whether no earlier output is left to drop, so that all further output is new.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.expected.is_empty() && self.lines.is_none()
    }

    /// Returns the earlier lines that the program has not repeated yet. They are verbatim only if
    /// the filter is used with [`LineOrder::Unknown`].
    pub(crate) fn unrepeated(&self) -> Vec<u8> {
        let Some(lines) = &self.lines else {
            let line_start = start_of_unfinished_line(&self.expected[..self.matched]);
            return self.expected[line_start..].to_vec();
        };
        lines
            .remaining
            .iter()
            .flat_map(|(line, count)| line.repeat(*count))
            .collect()
    }

    /// Returns whether the output has differed from the earlier output since the last call.
    pub fn take_difference(&mut self) -> bool {
        std::mem::take(&mut self.has_differed)
    }

    /// Filters `bytes` that the program prints after a rollback: drops what it had already printed
    /// before, and appends the rest to `output`. Fails if binary data differs from the earlier
    /// output.
    pub fn filter(
        &mut self,
        mut bytes: &[u8],
        order: LineOrder,
        output: &mut Vec<u8>,
    ) -> Result<(), Diverged> {
        // As long as the program repeats the earlier output exactly, compare bytes.
        if !self.expected.is_empty() {
            bytes = self.skip_exact_repetition(bytes, order)?;
        }
        let dropping = match &self.lines {
            Some(lines) if lines.is_new_result(bytes) => Dropping::Nothing,
            _ => Dropping::RepeatedLines,
        };
        // After a difference in text, compare line by line, until no earlier line is left to match.
        while let Some(lines) = &mut self.lines
            && !bytes.is_empty()
        {
            let line_end = bytes.iter().position(is_line_end);
            let (line, rest) = bytes.split_at(line_end.map_or(bytes.len(), |index| index + 1));
            lines.filter(line, dropping, output);
            if lines.is_finished() {
                self.lines = None;
            }
            bytes = rest;
        }
        // The program has caught up with the earlier output, so the rest is new.
        output.extend_from_slice(bytes);
        Ok(())
    }

    /// Compares `bytes` with the next bytes of the earlier output, `expected`. If they are equal,
    /// returns only the bytes beyond the end of that output. If text differs, switches to comparing
    /// lines, and returns all `bytes`. Fails if binary data differs.
    fn skip_exact_repetition<'a>(
        &mut self,
        bytes: &'a [u8],
        order: LineOrder,
    ) -> Result<&'a [u8], Diverged> {
        let unmatched = &self.expected[self.matched..];
        let count = unmatched.len().min(bytes.len());
        if unmatched[..count] == bytes[..count] {
            self.matched += count;
            let has_caught_up = self.matched == self.expected.len();
            if has_caught_up {
                self.expected = Vec::new();
                self.matched = 0;
            }
            Ok(&bytes[count..])
        } else if Self::is_text(&self.expected) && Self::is_text(bytes) {
            self.switch_to_lines(order);
            Ok(bytes)
        } else {
            Err(Diverged)
        }
    }

    /// Ends the filtering of repeated output when the program has exited. Appends a last,
    /// unterminated line that was held back to `output`, unless the earlier output ended with the
    /// same one. Fails if the program has not repeated all of its earlier binary output.
    pub fn finish(&mut self, output: &mut Vec<u8>) -> Result<(), Diverged> {
        // Output that is still expected has not been repeated.
        self.has_differed |= !self.expected.is_empty();
        if let Some(mut lines) = self.lines.take()
            && !lines.current.is_empty()
            && lines.key(&lines.current) != lines.key(&lines.unfinished)
        {
            lines.emit(output);
        }
        // Missing text is only a difference, but missing binary data leaves an unusable file.
        if Self::is_text(&self.expected) {
            Ok(())
        } else {
            Err(Diverged)
        }
    }

    /// Called when the program's text first differs from what it printed before the rollback. From
    /// the start of that line on, repetitions are recognized line by line instead of byte by byte.
    fn switch_to_lines(&mut self, order: LineOrder) {
        let expected = std::mem::take(&mut self.expected);
        let matched = std::mem::take(&mut self.matched);
        let line_start = start_of_unfinished_line(&expected[..matched]);
        let mut lines = Lines {
            // The differing line begins with the bytes that have already matched.
            current: expected[line_start..matched].to_vec(),
            order,
            expiry: EXPIRY_SLACK_LINES,
            ..Lines::default()
        };
        lines.expect(&expected[line_start..]);
        self.lines = Some(lines);
        self.has_differed = true;
    }
}

impl Lines {
    /// Returns the key by which a line is recognized when the program prints it again. It leaves
    /// out the numbers that may differ, such as timings, as far as the line stays identifiable.
    fn key(&self, line: &[u8]) -> Vec<u8> {
        match self.order {
            // The order identifies the line. Padding and signs vary with the numbers.
            LineOrder::Reproducible => normalize(line, b" -", is_number),
            // The integers, with their signs, identify the line.
            LineOrder::Varying if tokens(line).any(is_integer) => {
                normalize(line, b" ", is_fraction)
            }
            // Any of its numbers may be what identifies the line.
            LineOrder::Varying | LineOrder::Unknown => line.to_vec(),
        }
    }

    /// Adds `bytes`, which the program printed before the rollback, to the lines that are dropped
    /// if it prints them again. Complete lines are counted by their key, which ignores varying
    /// numbers. An incomplete last line stays in `unfinished`.
    fn expect(&mut self, bytes: &[u8]) {
        for part in bytes.split_inclusive(is_line_end) {
            self.unfinished.extend_from_slice(part);
            if part.last().is_some_and(is_line_end) {
                let line = std::mem::take(&mut self.unfinished);
                let key = self.key(&line);
                *self.remaining.entry(key).or_default() += 1;
                // Each earlier line allows one more unmatched new line before the matching is given
                // up.
                self.expiry += 1;
            }
        }
    }

    /// Returns whether the `bytes` of one write are a new result (see [`LineOrder::Unknown`]),
    /// because one of their lines repeats no earlier line. Their other lines, such as a separator,
    /// then belong to that result, even if earlier results have them too.
    fn is_new_result(&self, bytes: &[u8]) -> bool {
        if self.order != LineOrder::Unknown {
            return false;
        }
        let result = [&self.current, bytes].concat();
        result
            .split_inclusive(is_line_end)
            .filter(|line| line.last().is_some_and(is_line_end))
            .any(|line| !self.remaining.contains_key(line))
    }

    fn is_finished(&self) -> bool {
        self.remaining.is_empty() && self.unfinished.is_empty() && self.current.is_empty()
    }

    /// Handles `part`, the next bytes that the program prints after a rollback, up to at most one
    /// line end. A complete line is dropped if it matches one of the `remaining` lines from before
    /// the rollback, and is otherwise appended to `output`.
    fn filter(&mut self, part: &[u8], dropping: Dropping, output: &mut Vec<u8>) {
        self.current.extend_from_slice(part);
        let is_line_complete = part.last().is_some_and(is_line_end);
        if !is_line_complete {
            // Hold the line back until the program has repeated all earlier output, including the
            // `unfinished` line with which that ended.
            let has_caught_up =
                self.remaining.is_empty() && self.current.starts_with(&self.unfinished);
            if has_caught_up {
                self.emit(output);
            }
            return;
        }

        let key = self.key(&self.current);
        let is_repetition = match dropping {
            Dropping::RepeatedLines => self.take_earlier_line(key),
            Dropping::Nothing => false,
        };
        if is_repetition {
            self.current.clear();
        } else {
            self.emit(output);
            self.count_new_line();
        }
    }

    /// Removes one of the `remaining` lines with `key`. Returns `false` if there is none.
    fn take_earlier_line(&mut self, key: Vec<u8>) -> bool {
        let Some(count) = self.remaining.remove(&key) else {
            return false;
        };
        if count > 1 {
            self.remaining.insert(key, count - 1);
        }
        true
    }

    /// After too many new lines, assumes that the earlier ones will not be repeated.
    fn count_new_line(&mut self) {
        self.expiry = self.expiry.saturating_sub(1);
        if self.expiry == 0 {
            self.remaining.clear();
        }
    }

    /// Moves the `current` line to `output`. The output from before the rollback may end with an
    /// `unfinished` line. If `current` starts with that text, only the rest is written. Otherwise,
    /// a newline ends the unfinished line first.
    fn emit(&mut self, output: &mut Vec<u8>) {
        let unfinished = std::mem::take(&mut self.unfinished);
        if self.current.starts_with(&unfinished) {
            self.current.drain(..unfinished.len());
        } else {
            output.push(b'\n');
        }
        output.append(&mut self.current);
    }
}

#[cfg(test)]
mod tests {
    use super::LineOrder::{Reproducible, Unknown, Varying};
    use super::*;

    #[test]
    fn repeated_output_is_dropped_however_it_is_split() {
        for (earlier, order, replayed, new) in [
            ("a\0b", Reproducible, "a\0bcd", "cd"),
            ("1\n2\n3", Reproducible, "1\n2\n34\n", "4\n"),
            (
                "1: 9 ms\n2: 8 ms\n",
                Reproducible,
                "1: 11 ms\n2: 7 ms\n3: 7 ms\n",
                "3: 7 ms\n",
            ),
            (
                "a 1\nend\n",
                Reproducible,
                "a 2\nnew\nend\nend\n",
                "new\nend\n",
            ),
            ("1\n3\n5\n", Varying, "1\n2\n3\n4\n5\n6", "2\n4\n6"),
            (
                "t1 0.5 s\nt3 0.5 s\n",
                Varying,
                "t2 0.4 s\nt3 0.4 s\nt1 0.6 s\n",
                "t2 0.4 s\n",
            ),
            ("0.5\n0.7\n", Varying, "0.6\n0.7\n0.5\n", "0.6\n"),
            ("t 1\nsum: ", Reproducible, "t 2\nsum: 42\n", "42\n"),
            ("(a,b", Reproducible, "(b,a);", "\n(b,a);"),
        ] {
            for size in [1, 3, 100] {
                let (mut replay, mut output) = (Replay::default(), Vec::new());
                replay.expect(earlier.as_bytes());
                for part in replayed.as_bytes().chunks(size) {
                    replay.filter(part, order, &mut output).unwrap();
                }
                replay.finish(&mut output).unwrap();
                assert_eq!(String::from_utf8(output).unwrap(), new, "{replayed:?}");
                assert_eq!(replay.take_difference(), !replayed.starts_with(earlier));
            }
        }
    }

    #[test]
    fn a_result_is_dropped_only_if_it_is_repeated_entirely() {
        let (mut replay, mut output) = (Replay::default(), Vec::new());
        replay.expect(b"task 1\nok\ntask 2\nok\n");
        for record in [b"task 3\nok\n", b"task 2\nok\n"] {
            replay.filter(record, Unknown, &mut output).unwrap();
        }
        assert_eq!(output, b"task 3\nok\n");
        assert_eq!(replay.unrepeated(), b"ok\ntask 1\n");
    }

    #[test]
    fn different_or_missing_binary_data_is_an_error() {
        let mut replay = Replay::default();
        replay.expect(b"\x01\x02\x03");
        assert_eq!(
            replay.filter(b"\x01", Reproducible, &mut Vec::new()),
            Ok(())
        );
        assert_eq!(
            replay.filter(b"\x04", Reproducible, &mut Vec::new()),
            Err(Diverged)
        );
        assert_eq!(replay.finish(&mut Vec::new()), Err(Diverged));
    }
}
