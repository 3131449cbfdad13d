//! Splits a stream into chunks while reading it, so that the text does not need to fit in memory.

use std::io::{self, BufRead, Read};

use super::is_space;

/// Maximum number of bytes by which a word may extend a chunk beyond its target size. Ensures that
/// a chunk fits in one commit.
pub(super) const MAX_OVERHANG_BYTES: usize = 4 << 20;

/// Splits `source` into consecutive chunks at word boundaries, so that their counts sum to those of
/// the whole text. A long word extends its chunk.
pub(super) struct ChunkReader<R> {
    source: R,
    target: usize,
}

impl<R: BufRead> ChunkReader<R> {
    /// Creates a reader whose chunks, except the last, have at least `target` bytes.
    pub(super) fn new(source: R, target: usize) -> Self {
        Self {
            source,
            target: target.max(1),
        }
    }

    /// Returns the next chunk, or `None` at the end of the input.
    pub(super) fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut chunk = Vec::with_capacity(self.target);
        let mut limited = (&mut self.source).take(self.target as u64);
        limited.read_to_end(&mut chunk)?;
        if chunk.is_empty() {
            return Ok(None);
        }
        if chunk.len() == self.target {
            self.finish_word(&mut chunk)?;
        }
        Ok(Some(chunk))
    }

    /// Extends `chunk` up to the next whitespace.
    fn finish_word(&mut self, chunk: &mut Vec<u8>) -> io::Result<()> {
        loop {
            let buffered = match self.source.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                buffered => buffered?,
            };
            let space = buffered.iter().position(|&byte| is_space(byte));
            let length = space.unwrap_or(buffered.len());
            if chunk.len() + length > self.target + MAX_OVERHANG_BYTES {
                let message =
                    format!("a word exceeds {MAX_OVERHANG_BYTES} bytes; is this a text file?");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            chunk.extend_from_slice(&buffered[..length]);
            let is_end = buffered.is_empty();
            self.source.consume(length);
            if space.is_some() || is_end {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use proptest::prelude::*;

    use super::super::words;
    use super::*;

    fn read(text: &[u8], target: usize, buffer: usize) -> io::Result<Vec<Vec<u8>>> {
        let mut reader = ChunkReader::new(BufReader::with_capacity(buffer, text), target);
        std::iter::from_fn(|| reader.next().transpose()).collect()
    }

    proptest! {
        #[test]
        fn chunks_cover_the_text_and_split_no_word(
            text in "[a \n]{0,200}", target in 0usize..50, buffer in 1usize..30,
        ) {
            let text = text.as_bytes();
            let chunks = read(text, target, buffer).unwrap();
            prop_assert_eq!(&chunks.concat(), text);
            prop_assert!(chunks.iter().rev().skip(1).all(|chunk| chunk.len() >= target));
            prop_assert!(chunks.iter().flat_map(|chunk| words(chunk)).eq(words(text)));
        }
    }

    #[test]
    fn chunk_ends_before_whitespace() {
        for (text, target, expected) in [
            ("ab cd ef", 3, &["ab cd", " ef"][..]),
            ("abcdef", 1, &["abcdef"]),
            ("a b", 0, &["a", " b"]),
            ("a b", 99, &["a b"]),
            ("", 1, &[]),
        ] {
            let chunks = read(text.as_bytes(), target, 8).unwrap();
            let expected: Vec<_> = expected.iter().map(|part| part.as_bytes()).collect();
            assert_eq!(chunks, expected);
        }
    }

    #[test]
    fn oversized_word_is_rejected() {
        let word = vec![b'a'; MAX_OVERHANG_BYTES + 8];
        assert!(read(&word, 1, 1 << 16).is_err());
        assert_eq!(read(&word[8..], 1, 1 << 16).unwrap().len(), 1);
    }
}
