//! Queries of the processor with the `cpuid` instruction.

use std::arch::x86_64::{__cpuid_count, _xgetbv};
use std::ops::Range;

/// Returns the registers `eax`, `ebx`, `ecx` and `edx` after a query.
pub(super) fn cpuid(leaf: u32, subleaf: u32) -> [u32; 4] {
    // SAFETY: every x86-64 CPU has the instruction. Newer compilers consider it safe.
    #[allow(unused_unsafe)]
    let result = unsafe { __cpuid_count(leaf, subleaf) };
    [result.eax, result.ebx, result.ecx, result.edx]
}

/// Returns the byte range that each enabled register component has in this CPU's XSAVE area, by
/// component index. Components 0 and 1 (x87 and SSE) are omitted, because their position is fixed.
pub(crate) fn xsave_components() -> std::collections::BTreeMap<u32, Range<usize>> {
    const FEATURES_LEAF: u32 = 1;
    const XSAVE_LEAF: u32 = 0xd;
    const OSXSAVE: u32 = 1 << 27;

    // The register XCR0 has one bit for each component that the kernel has enabled. It can be read
    // only if CPUID reports OSXSAVE; otherwise there are no such components.
    let [_, _, features, _] = cpuid(FEATURES_LEAF, 0);
    let enabled = match features & OSXSAVE {
        0 => 0,
        // SAFETY: the kernel has enabled the instruction.
        _ => unsafe { _xgetbv(0) },
    };

    let locate = |index| {
        let [size, offset, ..] = cpuid(XSAVE_LEAF, index);
        (index, offset as usize..(offset + size) as usize)
    };
    let indexes = (2..64).filter(|it| enabled >> it & 1 == 1);
    indexes.map(locate).collect()
}
