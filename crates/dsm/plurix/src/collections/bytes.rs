//! Growable, mutable byte buffers and strings.
//!
//! ```text
//!  header (32 bytes)                          buffer of `capacity` bytes
//!   fingerprint │ at │ capacity │ length ────► H e l l o . . .
//! ```

use zerocopy::FromZeros as _;

use super::{check_fingerprint, handle};
use crate::error::{OrCorrupt as _, Result, corrupt_if};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Minimum buffer capacity, in bytes.
const CAPACITY_MIN: u64 = 16;
/// Name of this structure in corruption errors.
const LABEL: &str = "string";

#[plain]
struct Header {
    fingerprint: u64,
    /// Heap offset of the buffer.
    at: u64,
    capacity: u64,
    length: u64,
}

handle! {
    /// A growable byte buffer in the heap.
    ///
    /// A read accesses the header and the cache lines of the contents. [`set`](Self::set) and
    /// [`push`](Self::push) write the header and the new bytes, so every writer conflicts with
    /// every reader. A push that exceeds the capacity moves the contents to a buffer of twice the
    /// size, so pushing n bytes takes O(n) in total.
    ///
    /// ```
    /// use plurix::collections::HeapBytes;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let bytes = station.transaction(|tx| HeapBytes::new(tx, &[1, 2]))?;
    /// station.transaction(|tx| bytes.push(tx, &[3]))?;
    /// station.transaction(|tx| {
    ///     assert_eq!(bytes.as_bytes(tx)?, [1, 2, 3]);
    ///     bytes.destroy(tx)
    /// })?;
    /// # Ok::<_, plurix::Error>(())
    /// ```
    HeapBytes [],
    /// The header of a [`HeapBytes`].
    BytesHeader holds Header
}

handle! {
    /// A growable, mutable string in the heap.
    ///
    /// Costs and conflicts are the same as for [`HeapBytes`]. The contents are validated as UTF-8
    /// when they are read. For map keys, use [`HeapStr`](super::HeapStr).
    ///
    /// ```
    /// use plurix::collections::HeapString;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let text = station.transaction(|tx| {
    ///     let text = tx.named::<HeapString>("greeting")?;
    ///     text.set(tx, "Good morning")?;
    ///     text.push_str(tx, ", Ulm")?;
    ///     Ok(text)
    /// })?;
    /// station.transaction(|tx| {
    ///     assert_eq!(text.as_str(tx)?, "Good morning, Ulm");
    ///     Ok(())
    /// })?;
    /// # Ok::<_, plurix::Error>(())
    /// ```
    HeapString [],
    /// The header of a [`HeapString`].
    StringHeader holds Header
}

/// Implements the methods that `HeapBytes` and `HeapString` share. `$content` is the borrowed form.
macro_rules! contents {
    ($name:ident, $content:ty) => {
        impl $name {
            /// Creates an empty buffer.
            pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
                let mut header = Header::new_zeroed();
                header.fingerprint = Self::FINGERPRINT;
                Self::make(tx, header)
            }

            /// Creates a buffer that contains `content`.
            pub fn new(tx: &mut Transaction<'_>, content: &$content) -> Result<Self> {
                let made = Self::create(tx)?;
                made.set(tx, content)?;
                Ok(made)
            }

            /// Replaces the contents.
            pub fn set(self, tx: &mut Transaction<'_>, content: &$content) -> Result<()> {
                self.write(tx, 0, content.as_ref())
            }

            /// Returns the length in bytes.
            pub fn len(self, tx: &Transaction<'_>) -> Result<usize> {
                Ok(self.header(tx)?.contents()?.len())
            }

            /// Returns whether the length is zero.
            pub fn is_empty(self, tx: &Transaction<'_>) -> Result<bool> {
                Ok(self.len(tx)? == 0)
            }

            /// Returns the number of bytes that fit without reallocating.
            pub fn capacity(self, tx: &Transaction<'_>) -> Result<usize> {
                Ok(self.header(tx)?.capacity as usize)
            }

            /// Removes the contents and keeps the capacity.
            pub fn clear(self, tx: &mut Transaction<'_>) -> Result<()> {
                self.write(tx, 0, &[])
            }

            /// Frees the buffer and its header.
            pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
                self.header(tx)?.free_block(tx)?;
                tx.get_mut(self.inner())?.fingerprint = 0;
                tx.free(self.inner())
            }

            /// Keeps the first `kept` bytes and appends `bytes`.
            fn write(self, tx: &mut Transaction<'_>, kept: usize, bytes: &[u8]) -> Result<()> {
                let header = self.header(tx)?.splice_tail(tx, kept as u64, bytes)?;
                *tx.get_mut(self.inner())? = header;
                Ok(())
            }

            fn header(self, tx: &Transaction<'_>) -> Result<Header> {
                let header = *tx.get(self.inner())?;
                check_fingerprint(header.fingerprint, Self::FINGERPRINT, LABEL)?;
                Ok(header)
            }
        }
    };
}

contents!(HeapBytes, [u8]);
contents!(HeapString, str);

impl HeapBytes {
    /// Returns the contents.
    pub fn as_bytes<'t>(self, tx: &'t Transaction<'_>) -> Result<&'t [u8]> {
        self.header(tx)?.read(tx)
    }

    /// Returns the contents for modification in place.
    pub fn as_bytes_mut<'t>(self, tx: &'t mut Transaction<'_>) -> Result<&'t mut [u8]> {
        let contents = self.header(tx)?.contents()?;
        if contents.is_empty() {
            return Ok(&mut []);
        }
        tx.get_mut(contents).or_corrupt(LABEL)
    }

    /// Appends `bytes`.
    pub fn push(self, tx: &mut Transaction<'_>, bytes: &[u8]) -> Result<()> {
        self.write(tx, self.len(tx)?, bytes)
    }

    /// Shortens the buffer to `length` bytes. Does nothing if it is already shorter.
    pub fn truncate(self, tx: &mut Transaction<'_>, length: usize) -> Result<()> {
        self.write(tx, length.min(self.len(tx)?), &[])
    }
}

impl HeapString {
    /// Returns the contents.
    pub fn as_str<'t>(self, tx: &'t Transaction<'_>) -> Result<&'t str> {
        let bytes = self.header(tx)?.read(tx)?;
        std::str::from_utf8(bytes).ok().or_corrupt(LABEL)
    }

    /// Appends `text`.
    pub fn push_str(self, tx: &mut Transaction<'_>, text: &str) -> Result<()> {
        self.write(tx, self.len(tx)?, text.as_bytes())
    }
}

impl Header {
    fn contents(&self) -> Result<Ptr<[u8]>> {
        corrupt_if(self.length > self.capacity, LABEL)?;
        Ok(Ptr::slice_at(self.at, self.length))
    }

    fn read<'t>(&self, tx: &'t Transaction<'_>) -> Result<&'t [u8]> {
        if self.length == 0 {
            return Ok(&[]);
        }
        tx.get(self.contents()?).or_corrupt(LABEL)
    }

    fn free_block(&self, tx: &mut Transaction<'_>) -> Result<()> {
        if self.capacity == 0 {
            return Ok(());
        }
        tx.free(Ptr::<[u8]>::slice_at(self.at, self.capacity))
            .or_corrupt(LABEL)
    }

    /// Keeps the first `kept` bytes, appends `bytes`, and returns the updated header.
    fn splice_tail(mut self, tx: &mut Transaction<'_>, kept: u64, bytes: &[u8]) -> Result<Self> {
        self.length = kept;
        let length = kept.saturating_add(bytes.len() as u64);
        if length > self.capacity {
            self = self.grow(tx, length)?;
        }
        if !bytes.is_empty() {
            let tail = Ptr::slice_at(self.at.wrapping_add(kept), bytes.len() as u64);
            tx.set_slice(tail, bytes).or_corrupt(LABEL)?;
        }
        self.length = length;
        Ok(self)
    }

    /// Moves the contents to a buffer that holds `length` bytes and has at least twice the
    /// capacity.
    fn grow(self, tx: &mut Transaction<'_>, length: u64) -> Result<Self> {
        let contents = self.read(tx)?.to_vec();
        let capacity = length.max(self.capacity.saturating_mul(2));
        let block = tx.alloc_slice_uninit::<u8>(capacity.max(CAPACITY_MIN) as usize)?;
        if let Some(kept) = block.range(0..contents.len()) {
            tx.set_slice(kept, &contents)?;
        }
        self.free_block(tx)?;
        Ok(Self {
            at: block.offset(),
            capacity: block.len() as u64,
            ..self
        })
    }
}
