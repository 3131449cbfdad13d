//! A sink for any writer, such as standard output, with a small state file that records its
//! progress. The state follows the line `plurix printer state 1`.
//!
//! ```text
//!  state:  | number | check | number | check |     each a little-endian u64
//!          |  even entries  |   odd entries  |     the highest valid number counts
//! ```
//!
//! `check` is the bitwise complement of the number, so neither an empty file nor a torn write
//! appears valid. The two slots are written alternately, so a torn write cannot destroy the
//! previous state.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plurix_sys::LockedFile;
use plurix_wire::envelope::Format;
use zerocopy::little_endian::U64;

use super::{Entry, Sink};

const FORMAT: Format = Format::new("printer state", 1);
const SLOT_BYTES: usize = 16;

/// A sink that writes the raw content of each entry to a writer that cannot be read back.
///
/// Delivery is at least once, and duplicates occur only in these cases:
///
/// - The process crashes after writing an entry but before recording it in the state file. That
///   entry, which may have been written only in part, is written again. The two writes are separate
///   system calls and cannot be made atomic.
/// - The machine loses power. Entries written since the last removal from the heap are written
///   again. Data that the writer itself loses, for example in a file that was not synced, is not
///   recovered.
///
/// Entries that the state file records are never written again. For exactly-once delivery, use a
/// [`Journal`](super::Journal).
#[derive(Debug)]
pub struct Printer<W> {
    writer: W,
    state: LockedFile,
    /// File offsets of the slots for even and odd entries.
    slots: [u64; 2],
    last_number: u64,
}

impl<W: Write> Printer<W> {
    /// Creates a printer that writes to `writer` and records the last entry number in the file at
    /// `state`. The file is created if necessary, and is locked until the printer is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::WouldBlock`] if another printer has the file open, [`ErrorKind::InvalidData`]
    /// if it is not a state file, and any I/O error.
    pub fn new(writer: W, state: impl AsRef<Path>) -> io::Result<Self> {
        let path = state.as_ref();
        let state = super::open_locked(path, "is locked by another printer")?;
        let start = super::ensure_envelope(&state, path, FORMAT)?;
        let slots = [start, start + SLOT_BYTES as u64];
        let last_number = read_slot(&state, slots[0])?.max(read_slot(&state, slots[1])?);
        Ok(Self {
            writer,
            state,
            slots,
            last_number,
        })
    }
}

impl<W: Write> Sink for Printer<W> {
    fn last_number(&self) -> u64 {
        self.last_number
    }

    fn accept(&mut self, entry: &Entry) -> io::Result<()> {
        self.writer.write_all(&entry.content)?;
        self.writer.flush()?;
        let number = entry.number;
        let slot_bytes = [number.to_le_bytes(), (!number).to_le_bytes()].concat();
        self.state
            .write_all_at(&slot_bytes, self.slots[(number % 2) as usize])?;
        self.last_number = number;
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.state.sync_all()
    }
}

/// Returns the entry number in the slot at `offset`, or zero if the slot is invalid.
fn read_slot(state: &File, offset: u64) -> io::Result<u64> {
    let mut bytes = [0; SLOT_BYTES];
    match state.read_exact_at(&mut bytes, offset) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
        read => read?,
    }
    let [number, check]: [U64; 2] = zerocopy::transmute!(bytes);
    let (number, check) = (number.get(), check.get());
    Ok(if check == !number { number } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn print(printer: &mut Printer<&mut Vec<u8>>, numbers: std::ops::RangeInclusive<u64>) {
        for number in numbers {
            let content = format!("{number};").into_bytes();
            printer.accept(&Entry { number, content }).unwrap();
        }
    }

    #[test]
    fn last_number_survives_reopen() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path().join("state");
        let mut written = Vec::new();
        for number in 1..=5 {
            let mut printer = Printer::new(&mut written, &state).unwrap();
            assert_eq!(printer.last_number(), number - 1);
            print(&mut printer, number..=number);
            printer.sync().unwrap();
        }
        assert_eq!(written, b"1;2;3;4;5;");
    }

    #[test]
    fn torn_slot_falls_back_to_previous_entry() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path().join("state");
        let mut written = Vec::new();
        print(&mut Printer::new(&mut written, &state).unwrap(), 1..=5);
        let intact = fs::read(&state).unwrap();
        // Corrupt each byte of the slot for odd entries.
        for torn in intact.len() - SLOT_BYTES..intact.len() {
            let mut bytes = intact.clone();
            bytes[torn] ^= 0x40;
            fs::write(&state, bytes).unwrap();
            assert_eq!(Printer::new(&mut written, &state).unwrap().last_number(), 4);
        }
        fs::write(&state, &intact[..intact.len() - 3]).unwrap();
        assert_eq!(Printer::new(&mut written, &state).unwrap().last_number(), 4);
    }

    #[test]
    fn foreign_or_locked_state_file_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path().join("letter");
        fs::write(&state, "Dear Sir or Madam, I am writing to you").unwrap();
        let rejected = Printer::new(io::sink(), &state).unwrap_err();
        assert_eq!(rejected.kind(), ErrorKind::InvalidData);
        let first = Printer::new(io::sink(), directory.path().join("state")).unwrap();
        let second = Printer::new(io::sink(), directory.path().join("state")).unwrap_err();
        assert_eq!(second.kind(), ErrorKind::WouldBlock);
        drop(first);
    }
}
