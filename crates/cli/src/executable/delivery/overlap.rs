//! Recognizes output that a file has already received, although the heap has no record of it.
//!
//! Such output can be interleaved with lines of text from Plurix, a job script or a scheduler.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::ops::Range;

use plurix_jobs::{Entry, Stream};

/// Maximum number of consecutive bytes from other writers.
const FOREIGN_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of entries of standard error that may differ, because they have timings or report
/// a recovery.
const MISSES_MAX: u32 = 100;
/// Maximum number of bytes with which another writer's line may start like the rest of a line.
const COINCIDENCE_BYTES_MAX: usize = 3;

/// Whether a file is known to continue with the job's output at some offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Match {
    Confirmed,
    Uncertain,
}

/// The part of a file that may contain the next output.
#[derive(Debug)]
pub(super) struct Overlap {
    file: BufReader<File>,
    range: Range<u64>,
    is_confirmed: bool,
    /// Whether a crash explains the overlap, so that text from other writers is expected after it.
    is_expected: bool,
    misses_left: u32,
    /// Set if the overlap has ended at unexpected zeros, which a power failure can leave.
    pub(super) has_hole: bool,
}

impl Overlap {
    /// Unless `found` confirms that the file is the job's, `range` must start with the next output.
    pub(super) fn new(mut file: File, range: Range<u64>, found: Match) -> io::Result<Self> {
        let is_confirmed = found == Match::Confirmed;
        file.seek(SeekFrom::Start(range.start))?;
        Ok(Self {
            file: BufReader::new(file),
            range,
            is_confirmed,
            is_expected: is_confirmed,
            misses_left: MISSES_MAX,
            has_hole: false,
        })
    }

    /// Expects the output of a run that has used a newer copy of the heap.
    pub(super) fn expect_later_run(&mut self) {
        if !self.is_confirmed {
            crate::output::eprint_line(
                "warning: the output file has lines of a run that --dir does not record; they are \
                 not printed again",
            );
        }
        self.is_confirmed = true;
        self.is_expected = false;
    }

    /// The offset in the file after the last recognized byte.
    pub(super) fn offset(&self) -> u64 {
        self.range.start
    }

    /// Whether the file has no further output.
    pub(super) fn has_ended(&self) -> bool {
        self.misses_left == 0
    }

    /// Returns how many bytes of the first line of `bytes` from `entry` the file already has.
    pub(super) fn skip(&mut self, bytes: &[u8], entry: &Entry) -> io::Result<usize> {
        let expected = memchr::memchr(b'\n', bytes).map_or(bytes, |end| &bytes[..=end]);
        let Range { start, end } = self.range;
        let mut found = self.find(expected)?;
        let is_ours = |it: &mut Range<u64>| self.is_confirmed || it.start == start;
        if let Some(line) = found.take_if(is_ours) {
            // Plurix's own messages can be at other places in each run.
            if line.start > start && entry.is_diagnostic {
                self.file.seek(SeekFrom::Start(start))?;
            } else {
                self.range.start = line.end;
                self.is_confirmed = true;
            }
            return Ok((line.end - line.start) as usize);
        }
        if self.has_hole {
            self.misses_left = 0;
            return Ok(0);
        }
        // The file lacks the line, unless another writer has interrupted it.
        let has_more = self.is_confirmed && start < end;
        if has_more && let count @ 1.. = self.skip_interrupted(expected)? {
            return Ok(count);
        }
        self.file.seek(SeekFrom::Start(start))?;
        self.misses_left = match entry.stream {
            Stream::Stderr if has_more => self.misses_left - 1,
            _ => 0,
        };
        if self.has_ended() && (found.is_some() || (has_more && !self.is_expected)) {
            crate::output::eprint_line(format_args!(
                "warning: the output file differs from the job's output after {start} bytes; the \
                 output from there on is appended, so a part may appear twice"
            ));
        }
        Ok(0)
    }

    /// Skips the start of the `expected` line if other lines separate it from its rest.
    fn skip_interrupted(&mut self, expected: &[u8]) -> io::Result<usize> {
        self.file.seek(SeekFrom::Start(self.range.start))?;
        let pairs = (&mut self.file).bytes().zip(expected);
        let common = pairs.take_while(|(found, expected)| found.as_ref().ok() == Some(expected));
        let counts = 1..expected.len().min(common.count() + 1);
        // The last bytes that match may already belong to the other writer's line.
        for count in counts.rev().take(COINCIDENCE_BYTES_MAX + 1) {
            self.file.seek(SeekFrom::Start(self.range.start))?;
            if let Some(rest) = self.find(&expected[count..])? {
                self.range.start = self.file.seek(SeekFrom::Start(rest.start))?;
                return Ok(count);
            }
        }
        Ok(0)
    }

    /// Reads lines from the start of the range, and returns the offsets of the first that is a
    /// prefix of `expected`. Gives up at a zero byte, or after [`FOREIGN_BYTES_MAX`].
    fn find(&mut self, expected: &[u8]) -> io::Result<Option<Range<u64>>> {
        let Range { start, end } = self.range;
        let mut offset = start;
        let mut line = Vec::new();
        while offset < end && offset - start <= FOREIGN_BYTES_MAX {
            line.clear();
            let at = offset;
            let length = (end - offset).min(expected.len() as u64);
            offset += (&mut self.file).take(length).read_until(b'\n', &mut line)? as u64;
            if expected.starts_with(&line) {
                return Ok((offset > at).then_some(at..offset));
            }
            // Skip the rest of another writer's line.
            if !line.ends_with(b"\n") {
                let length = (end - offset).min(FOREIGN_BYTES_MAX);
                offset += (&mut self.file).take(length).read_until(b'\n', &mut line)? as u64;
            }
            if line.contains(&0) {
                self.has_hole = self.is_confirmed || at == start;
                break;
            }
        }
        Ok(None)
    }
}
