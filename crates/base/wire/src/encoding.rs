//! Little-endian integers, and the layout that write sets and diffs share: one variable-length
//! entry per page, in ascending page order, each starting with its page number.

use crate::ids::PageNumber;

/// Validates the per-page entries in `bytes`. `check` receives input that starts with a complete
/// header of `header_bytes` bytes, and returns the length of that entry.
///
/// On failure, returns the offset of the malformed entry and the rule that it violates.
pub(crate) fn validate_pages(
    bytes: &[u8],
    header_bytes: usize,
    check: impl Fn(&[u8]) -> Result<usize, &'static str>,
) -> Result<(), (usize, &'static str)> {
    let (mut offset, mut previous) = (0, None);
    while offset < bytes.len() {
        let rest = &bytes[offset..];
        if rest.len() < header_bytes {
            return Err((offset, "truncated page header"));
        }
        if previous.replace(page_of(rest)) >= Some(page_of(rest)) {
            return Err((offset, "pages are not in ascending order"));
        }
        offset += check(rest).map_err(|reason| (offset, reason))?;
    }
    Ok(())
}

/// Splits the first per-page entry off `rest`, which must have been validated.
#[inline]
pub(crate) fn next_page<'a>(rest: &mut &'a [u8], len: impl Fn(&[u8]) -> usize) -> Option<&'a [u8]> {
    if rest.is_empty() {
        return None;
    }
    rest.split_off(..len(rest))
}

#[inline]
pub(crate) fn page_of(entry: &[u8]) -> PageNumber {
    PageNumber(u32_at(entry, 0))
}

#[inline]
pub(crate) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

#[inline]
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

#[inline]
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
