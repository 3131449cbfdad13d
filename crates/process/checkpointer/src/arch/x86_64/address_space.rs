//! The dimensions of a process's virtual address space.

/// Number of bits in the addresses that a process uses, unless it asks for higher ones.
pub(crate) const ADDRESS_BITS: u32 = 47;
/// The end of those addresses. The kernel never maps the last page.
pub(crate) const ADDRESS_END: u64 = (1 << ADDRESS_BITS) - 4096;
/// Number of bytes that one page table or one huge page maps.
pub(crate) const TABLE_BYTES: u64 = 2 << 20;
