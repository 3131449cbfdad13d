//! Files of little-endian 64-bit keys. I/O is positional and chunked, so that each worker can
//! access its own block.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

use crate::app::AppError;

/// Maximum number of keys per read or write call.
pub(crate) const CHUNK_KEYS: usize = 1 << 17;

const KEY_BYTES: u64 = size_of::<u64>() as u64;

/// Opens a key file and returns it with its number of keys.
pub(crate) fn open(path: &Path) -> Result<(File, u64), AppError> {
    let file = File::open(path).map_err(AppError::file(path))?;
    let metadata = file.metadata().map_err(AppError::file(path))?;
    let bytes = metadata.len();
    if !metadata.is_file() || !bytes.is_multiple_of(KEY_BYTES) {
        return Err(AppError::Input(format!(
            "{}: invalid key file of {bytes} bytes: expected a regular file whose size is a \
             multiple of {KEY_BYTES}",
            path.display()
        )));
    }
    Ok((file, bytes / KEY_BYTES))
}

/// Fills `keys` from `file`, starting at key index `first`.
pub(crate) fn read(file: &File, first: usize, keys: &mut [u64]) -> io::Result<()> {
    let firsts = (first..).step_by(CHUNK_KEYS);
    for (chunk, first) in keys.chunks_mut(CHUNK_KEYS).zip(firsts) {
        file.read_exact_at(chunk.as_mut_bytes(), first as u64 * KEY_BYTES)?;
        chunk.iter_mut().for_each(|key| *key = u64::from_le(*key));
    }
    Ok(())
}

/// Appends `keys` to `out`.
pub(crate) fn write(out: &mut (impl Write + ?Sized), keys: &[u64]) -> io::Result<()> {
    for chunk in keys.chunks(CHUNK_KEYS) {
        let chunk: Vec<U64> = chunk.iter().copied().map(U64::new).collect();
        out.write_all(chunk.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_little_endian() {
        let mut bytes = Vec::new();
        write(&mut bytes, &[0x0102, u64::MAX - 1]).unwrap();
        assert_eq!(bytes[..9], [2, 1, 0, 0, 0, 0, 0, 0, 0xfe]);
    }

    #[test]
    fn read_uses_key_offset() {
        let keys: Vec<u64> = (0..3 * CHUNK_KEYS as u64).collect();
        let mut file = tempfile::tempfile().unwrap();
        write(&mut file, &keys).unwrap();
        let mut block = vec![0; 2 * CHUNK_KEYS + 5];
        read(&file, 7, &mut block).unwrap();
        assert!(block == keys[7..][..block.len()]);
    }
}
