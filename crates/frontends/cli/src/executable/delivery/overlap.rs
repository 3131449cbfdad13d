//! Recognizes output that a file has already received, although the heap has no record of it.
//!
//! Such output can be interleaved with lines of text from Plurix, a job script or a scheduler.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::ops::Range;

use plurix_jobs::Stream;

/// Maximum number of consecutive bytes from other writers.
const FOREIGN_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of entries of standard error that may differ, because they have timings or report
/// a recovery.
const MISSES_MAX: u32 = 100;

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
    /// Unless the file `is_confirmed` to be the job's, `range` must start with the next output.
    pub(super) fn new(mut file: File, range: Range<u64>, is_confirmed: bool) -> io::Result<Self> {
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

    /// The offset in the file after the last recognized byte.
    pub(super) fn offset(&self) -> u64 {
        self.range.start
    }

    /// Whether the file has no further output.
    pub(super) fn has_ended(&self) -> bool {
        self.misses_left == 0
    }

    /// Returns how many bytes of the first line of `bytes` the file already has.
    pub(super) fn skip(&mut self, bytes: &[u8], stream: Stream) -> io::Result<usize> {
        let expected = memchr::memchr(b'\n', bytes).map_or(bytes, |end| &bytes[..=end]);
        let Range { start, end } = self.range;
        let (mut offset, mut line) = (start, Vec::new());
        let gap = if self.is_confirmed {
            FOREIGN_BYTES_MAX
        } else {
            0
        };
        while offset < end && offset - start <= gap {
            line.clear();
            let length = (end - offset).min(expected.len() as u64);
            offset += (&mut self.file).take(length).read_until(b'\n', &mut line)? as u64;
            if line.is_empty() {
                break;
            }
            if expected.starts_with(&line) {
                (self.range.start, self.is_confirmed) = (offset, true);
                return Ok(line.len());
            }
            if !line.ends_with(b"\n") {
                let length = (end - offset).min(FOREIGN_BYTES_MAX);
                offset += (&mut self.file).take(length).read_until(b'\n', &mut line)? as u64;
            }
            if line.contains(&0) {
                (self.has_hole, self.misses_left) = (true, 0);
                return Ok(0);
            }
        }
        self.file.seek(SeekFrom::Start(start))?;
        if stream == Stream::Stdout && self.is_confirmed && !self.is_expected && start < end {
            crate::output::eprint_line(format_args!(
                "warning: standard output differs from the job's output after {start} bytes; the \
                 output from there on is appended, so a part may appear twice"
            ));
        }
        self.misses_left = match stream {
            Stream::Stderr if self.is_confirmed && start < end => self.misses_left - 1,
            _ => 0,
        };
        Ok(0)
    }
}
