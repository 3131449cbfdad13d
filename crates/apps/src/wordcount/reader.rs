//! Cuts a file into chunks while it is read, so that a text need not fit into memory.

use std::io::{self, BufRead, Read};

use super::is_space;

/// The longest part of a word beyond the target length of a chunk. With it, a chunk still fits into
/// one commit.
pub(super) const MAX_OVERHANG_BYTES: usize = 4 << 20;

/// Cuts what `source` gives into chunks that cover it without gap or overlap and never split a word, so that
/// their counts add up to those of the text. A long word makes a long chunk.
pub(super) struct ChunkReader<R> {
    source: R,
    target: usize,
}

impl<R: BufRead> ChunkReader<R> {
    /// Chunks of at least `target` bytes each, but for the last.
    pub(super) fn new(source: R, target: usize) -> Self {
        Self {
            source,
            target: target.max(1),
        }
    }

    /// The next chunk; `None` at the end.
    pub(super) fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut chunk = Vec::with_capacity(self.target);
        (&mut self.source)
            .take(self.target as u64)
            .read_to_end(&mut chunk)?;
        if chunk.is_empty() {
            return Ok(None);
        }
        if chunk.len() == self.target {
            self.finish_word(&mut chunk)?;
        }
        Ok(Some(chunk))
    }

    /// Appends what comes before the next white space.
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
                    format!("a word has more than {MAX_OVERHANG_BYTES} bytes; is this a text?");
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
        let mut all = Vec::new();
        while let Some(chunk) = reader.next()? {
            all.push(chunk);
        }
        Ok(all)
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
            assert_eq!(
                chunks,
                expected
                    .iter()
                    .map(|part| part.as_bytes())
                    .collect::<Vec<_>>()
            );
        }
    }

    #[test]
    fn oversized_word_is_rejected() {
        let word = vec![b'a'; MAX_OVERHANG_BYTES + 8];
        assert!(read(&word, 1, 1 << 16).is_err());
        assert_eq!(read(&word[8..], 1, 1 << 16).unwrap().len(), 1);
    }
}
