//! An append-only file sink with exactly-once delivery. Each entry is one human-readable record.
//!
//! ```text
//!  plurix outbox journal 1\n
//!  17 8ad2c04e 7 paid 30\n
//!  |  |        | content, then a line feed
//!  |  |        length of the content, in bytes
//!  |  CRC-32 (IEEE 802.3) of the number (8 bytes, little-endian) and the content, in hexadecimal
//!  entry number; consecutive records have consecutive numbers
//! ```

use std::io::{self, BufRead as _, BufReader, Error, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plurix_sys::LockedFile;
use plurix_wire::envelope::Format;

use super::{Entry, Sink};

const FORMAT: Format = Format::new("outbox journal", 1);
/// Maximum length of a record's prefix: number, checksum and length, each followed by a space.
const PREFIX_BYTES_MAX: u64 = 20 + 1 + 8 + 1 + 20 + 1;

/// A sink that appends each outbox entry to a file exactly once and in order, starting with the
/// first entry that it receives.
///
/// It tolerates these failures:
///
/// - The process crashes while writing a record. The next deliverer truncates the partial record
///   and writes the entry again. Complete records are recognized and not repeated.
/// - The page server crashes. Every entry in the file was already durable.
/// - The file's machine loses power. Entries are removed from the heap only after the file has been
///   synced. Later records are kept up to the first corrupt one.
/// - A deliverer is declared failed but keeps running. The file is locked while a `Journal` is
///   open, so the successor gets an error instead of writing concurrently. This requires both to be
///   on one machine, or a file system with cross-machine locks.
///
/// Delivery is *not* exactly once if the file is replaced, truncated or restored from a backup
/// while some of its entries are still in the outbox. A journal rejects an entry that would leave a
/// gap. To rotate the file, replace it after a delivery has returned
/// [`Done`](super::Delivery::Done); an empty file accepts any first entry.
#[derive(Debug)]
pub struct Journal {
    file: LockedFile,
    last_number: u64,
    /// File offset after the last complete record.
    end: u64,
    /// Whether the file has an incomplete or corrupt tail after `end`.
    is_torn: bool,
}

impl Journal {
    /// Opens or creates the journal at `path`, and scans the entire file.
    ///
    /// # Errors
    /// [`ErrorKind::WouldBlock`] if another `Journal` has the file open, [`ErrorKind::InvalidData`]
    /// if it is not a journal of this version, and any I/O error.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let file = super::open_locked(path.as_ref(), "is locked by another journal")?;
        let start = super::ensure_envelope(&file, path.as_ref(), FORMAT)?;
        let mut reader = BufReader::new(&*file);
        let (mut last_number, mut end) = (0, reader.seek(SeekFrom::Start(start))?);
        while let Some((number, bytes)) = read_record(&mut reader)?
            && (last_number == 0 || number == last_number + 1)
        {
            last_number = number;
            end += bytes;
        }
        let is_torn = file.metadata()?.len() > end;
        Ok(Self {
            file,
            last_number,
            end,
            is_torn,
        })
    }

    /// Truncates any data that a crashed deliverer left after the last complete record. `open` does
    /// not do this, because at that point the file is not yet known to belong to this outbox.
    fn truncate_torn_tail(&mut self) -> io::Result<()> {
        if self.is_torn {
            self.file.set_len(self.end)?;
            self.is_torn = false;
        }
        Ok(())
    }
}

impl Sink for Journal {
    fn last_number(&self) -> u64 {
        self.last_number
    }

    fn accept(&mut self, entry: &Entry) -> io::Result<()> {
        let Entry { number, content } = entry;
        if self.last_number > 0 && *number != self.last_number + 1 {
            let last_number = self.last_number;
            let message = format!(
                "the journal ends with entry {last_number}, but the next is {number}; the entries \
                 in between went elsewhere, so use the file that has them or start a new one"
            );
            return Err(Error::new(ErrorKind::InvalidData, message));
        }
        self.truncate_torn_tail()?;
        let (crc, length) = (checksum(*number, content), content.len());
        let mut record = format!("{number} {crc:08x} {length} ").into_bytes();
        record.extend_from_slice(content);
        record.push(b'\n');
        // If the write fails, it may leave a partial record.
        self.is_torn = true;
        self.file.write_all_at(&record, self.end)?;
        self.is_torn = false;
        self.last_number = *number;
        self.end += record.len() as u64;
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.truncate_torn_tail()?;
        self.file.sync_all()
    }
}

/// Reads the next record and returns its entry number and size in bytes, or `None` if it is
/// incomplete or corrupt.
fn read_record(reader: &mut impl io::BufRead) -> io::Result<Option<(u64, u64)>> {
    let mut prefix = Vec::new();
    for _ in 0..3 {
        let remaining = PREFIX_BYTES_MAX - prefix.len() as u64;
        let mut limited = reader.by_ref().take(remaining);
        limited.read_until(b' ', &mut prefix)?;
    }
    let Some([number, crc, length]) = parse_prefix(&prefix) else {
        return Ok(None);
    };
    // The length is untrusted, so do not preallocate the buffer.
    let mut content = Vec::new();
    let wanted = length.saturating_add(1);
    reader.by_ref().take(wanted).read_to_end(&mut content)?;
    let is_complete = content.len() as u64 == wanted && content.pop() == Some(b'\n');
    if !is_complete || u64::from(checksum(number, &content)) != crc {
        return Ok(None);
    }
    Ok(Some((number, prefix.len() as u64 + wanted)))
}

fn parse_prefix(prefix: &[u8]) -> Option<[u64; 3]> {
    let text = std::str::from_utf8(prefix).ok()?;
    let mut words = text.strip_suffix(' ')?.split(' ');
    let number = words.next()?.parse().ok()?;
    let crc = u64::from_str_radix(words.next()?, 16).ok()?;
    let length = words.next()?.parse().ok()?;
    words.next().is_none().then_some([number, crc, length])
}

fn checksum(number: u64, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(content);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::fs;

    fn entry(number: u64, content: &[u8]) -> Entry {
        let content = content.to_vec();
        Entry { number, content }
    }

    #[test]
    fn record_format_matches_documentation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let mut journal = Journal::open(&path).unwrap();
        journal.accept(&entry(17, b"paid 30")).unwrap();
        let crc = checksum(17, b"paid 30");
        let expected = format!("plurix outbox journal 1\n17 {crc:08x} 7 paid 30\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), expected);
    }

    #[test]
    fn second_open_fails_while_locked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let first = Journal::open(&path).unwrap();
        let second = Journal::open(&path).unwrap_err();
        assert_eq!(second.kind(), ErrorKind::WouldBlock);
        drop(first);
        Journal::open(&path).unwrap();
    }

    #[test]
    fn gap_is_rejected_but_empty_file_accepts_any_number() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let mut journal = Journal::open(&path).unwrap();
        journal.accept(&entry(5, b"")).unwrap();
        let before = fs::read(&path).unwrap();
        let gap = journal.accept(&entry(7, b"x")).unwrap_err();
        assert_eq!(gap.kind(), ErrorKind::InvalidData);
        assert_eq!(fs::read(&path).unwrap(), before);
        journal.accept(&entry(6, b"x")).unwrap();
        assert_eq!(journal.last_number(), 6);
    }

    proptest! {
        /// After redelivery, each entry appears exactly once, regardless of where the file was torn
        /// and what garbage followed.
        #[test]
        fn redelivery_repairs_torn_tail(
            contents in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 1..8),
            tear_at in any::<prop::sample::Index>(),
            noise in proptest::collection::vec(any::<u8>(), 0..50),
        ) {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("journal");
            let entries: Vec<_> = (1..).zip(&contents).map(|(n, bytes)| entry(n, bytes)).collect();
            let mut journal = Journal::open(&path).unwrap();
            entries.iter().try_for_each(|entry| journal.accept(entry)).unwrap();
            drop(journal);
            let intact = fs::read(&path).unwrap();
            let mut torn = intact[..tear_at.index(intact.len() + 1)].to_vec();
            // The header is synced before any record is written.
            if torn.contains(&b'\n') {
                torn.extend(noise);
            }
            fs::write(&path, torn).unwrap();
            let mut journal = Journal::open(&path).unwrap();
            let last_number = journal.last_number();
            let mut remaining = entries.iter().filter(|entry| entry.number > last_number);
            remaining.try_for_each(|entry| journal.accept(entry)).unwrap();
            journal.sync().unwrap();
            drop(journal);
            prop_assert_eq!(fs::read(&path).unwrap(), intact.clone());
            prop_assert_eq!(Journal::open(&path).unwrap().last_number(), entries.len() as u64);
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            read_record(&mut &bytes[..]).unwrap();
        }
    }
}
