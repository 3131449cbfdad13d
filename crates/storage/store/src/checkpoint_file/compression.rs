//! Page compression. Each page is compressed separately to allow random access.

use plurix_wire::{Compression, PAGE_BYTES, PageBytes};

use super::format::Codec;

/// At this level Zstandard takes a few microseconds per page.
const ZSTD_LEVEL: i32 = 1;

/// Compresses `page` into `blob` if that saves space, and returns the codec used. For
/// [`Codec::Raw`], `blob` is left empty and the caller stores the page itself.
pub(crate) fn encode(page: &PageBytes, compression: Compression, blob: &mut Vec<u8>) -> Codec {
    blob.clear();
    if is_zero(page) {
        return Codec::Zero;
    }
    let codec = match compression {
        Compression::None => return Codec::Raw,
        Compression::Lz4 => {
            blob.resize(lz4_flex::block::get_maximum_output_size(PAGE_BYTES), 0);
            let length = lz4_flex::block::compress_into(page, blob).unwrap_or(PAGE_BYTES);
            blob.truncate(length);
            Codec::Lz4
        }
        Compression::Zstd => {
            blob.resize(zstd::zstd_safe::compress_bound(PAGE_BYTES), 0);
            let length = zstd::bulk::compress_to_buffer(page, blob, ZSTD_LEVEL);
            blob.truncate(length.unwrap_or(PAGE_BYTES));
            Codec::Zstd
        }
    };
    if blob.len() >= PAGE_BYTES {
        blob.clear();
        return Codec::Raw;
    }
    codec
}

/// Decodes `blob` into `page`, which must be zeroed. Returns whether the blob was valid.
pub(crate) fn decode(codec: Codec, blob: &[u8], page: &mut PageBytes) -> bool {
    let length = match codec {
        Codec::Zero => return blob.is_empty(),
        Codec::Raw if blob.len() == PAGE_BYTES => {
            page.copy_from_slice(blob);
            return true;
        }
        Codec::Raw => return false,
        Codec::Lz4 => lz4_flex::block::decompress_into(blob, page).ok(),
        Codec::Zstd => zstd::bulk::decompress_to_buffer(blob, page).ok(),
    };
    length == Some(PAGE_BYTES)
}

fn is_zero(page: &PageBytes) -> bool {
    let (words, _) = page.as_chunks::<64>();
    words.iter().all(|word| *word == [0; 64])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(page: &PageBytes, compression: Compression) -> (Codec, usize) {
        let mut blob = vec![1; 9];
        let codec = encode(page, compression, &mut blob);
        let bytes: &[u8] = if codec == Codec::Raw { page } else { &blob };
        let mut decoded = [0; PAGE_BYTES];
        assert!(decode(codec, bytes, &mut decoded));
        assert_eq!(&decoded, page);
        (codec, bytes.len())
    }

    #[test]
    fn pages_round_trip_with_each_codec() {
        let zero = [0; PAGE_BYTES];
        let mut sparse = zero;
        sparse[100..108].copy_from_slice(&7u64.to_le_bytes());
        // Incompressible bytes from xorshift (Marsaglia 2003).
        let mut random = zero;
        let mut state = 88_172_645_463_325_252u64;
        for word in random.chunks_mut(8) {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            word.copy_from_slice(&state.to_le_bytes());
        }
        for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
            assert_eq!(round_trip(&zero, compression), (Codec::Zero, 0));
            assert_eq!(round_trip(&random, compression), (Codec::Raw, PAGE_BYTES));
        }
        let uncompressed = round_trip(&sparse, Compression::None);
        assert_eq!(uncompressed, (Codec::Raw, PAGE_BYTES));
        for (compression, codec) in [
            (Compression::Lz4, Codec::Lz4),
            (Compression::Zstd, Codec::Zstd),
        ] {
            let (found, bytes) = round_trip(&sparse, compression);
            assert!(found == codec && bytes < 100, "{bytes} bytes");
        }
    }

    #[test]
    fn rejects_invalid_blobs() {
        let is_page = |codec, blob: &[u8]| decode(codec, blob, &mut [0; PAGE_BYTES]);
        assert!(!is_page(Codec::Zero, &[0]));
        assert!(!is_page(Codec::Raw, &[0; 17]));
        assert!(!is_page(Codec::Lz4, &[0xff; 17]));
        assert!(!is_page(Codec::Zstd, &[1; 17]));
    }
}
