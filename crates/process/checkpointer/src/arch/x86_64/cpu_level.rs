//! Hides the instruction set extensions above a microarchitecture level from a program.
//!
//! `arch_prctl(ARCH_SET_CPUID, 0)` makes the `cpuid` instruction raise SIGSEGV in a thread and its
//! descendants, until the next `execve`. The tracer then executes the instruction in the thread's
//! place, and clears the bits of the hidden extensions. Programs that select their code at startup
//! thus remain able to move to any CPU of that level.
//!
//! The levels are those of the x86-64 psABI, section 3.1.1.

use std::fmt;
use std::str::FromStr;

use libc::SYS_arch_prctl;
use serde::{Deserialize, Serialize};

use super::cpuid::cpuid;
use super::{CpuFeatures, Registers};
use crate::tracer::Batch;

const ARCH_SET_CPUID: u64 = 0x1012;
pub(crate) const INSTRUCTION: [u8; 2] = [0x0f, 0xa2];

/// A set of extensions that every CPU since a certain generation has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CpuLevel {
    /// SSE2.
    Baseline,
    /// SSE4.2, as in Nehalem.
    V2,
    /// AVX2, as in Haswell and Zen.
    V3,
    /// AVX-512, as in Skylake-SP and Zen 4.
    V4,
}

use CpuLevel::{Baseline, V2, V3, V4};

const NAMES: [(CpuLevel, &str); 4] = [
    (Baseline, "x86-64"),
    (V2, "x86-64-v2"),
    (V3, "x86-64-v3"),
    (V4, "x86-64-v4"),
];

const EAX: usize = 0;
const EBX: usize = 1;
const ECX: usize = 2;
const EDX: usize = 3;

/// A register in the result of `cpuid` that announces extensions.
struct FeatureWord {
    leaf: u32,
    /// `None` if the leaf has no subleaves.
    subleaf: Option<u32>,
    register: usize,
    /// The bits that describe the system instead of announcing instructions, and are never hidden.
    neutral: &'static [u32],
    /// The bits of the extensions that belong to a level, each with its name in `/proc/cpuinfo`.
    /// All remaining bits are hidden, which includes those of future extensions.
    extensions: &'static [(u32, &'static str, CpuLevel)],
}

#[rustfmt::skip]
const FEATURE_WORDS: [FeatureWord; 11] = [
    FeatureWord {
        leaf: 1, subleaf: None, register: ECX,
        // x2APIC and the presence of a hypervisor.
        neutral: &[21, 31],
        extensions: &[
            (0, "pni", V2), (9, "ssse3", V2), (13, "cx16", V2), (19, "sse4_1", V2),
            (20, "sse4_2", V2), (23, "popcnt", V2), (12, "fma", V3), (22, "movbe", V3),
            (26, "xsave", V3), (27, "osxsave", V3), (28, "avx", V3), (29, "f16c", V3),
        ],
    },
    FeatureWord {
        leaf: 7, subleaf: Some(0), register: EBX,
        // Fast `rep movsb`.
        neutral: &[9],
        extensions: &[
            (3, "bmi1", V3), (5, "avx2", V3), (8, "bmi2", V3), (16, "avx512f", V4),
            (17, "avx512dq", V4), (28, "avx512cd", V4), (30, "avx512bw", V4), (31, "avx512vl", V4),
        ],
    },
    FeatureWord { leaf: 7, subleaf: Some(0), register: ECX, neutral: &[], extensions: &[] },
    // Fast short `rep movsb`.
    FeatureWord { leaf: 7, subleaf: Some(0), register: EDX, neutral: &[4], extensions: &[] },
    FeatureWord { leaf: 7, subleaf: Some(1), register: EAX, neutral: &[], extensions: &[] },
    FeatureWord { leaf: 7, subleaf: Some(1), register: EDX, neutral: &[], extensions: &[] },
    // The variants of `xsave`.
    FeatureWord { leaf: 0xd, subleaf: Some(1), register: EAX, neutral: &[], extensions: &[] },
    FeatureWord {
        leaf: 0x8000_0001, subleaf: None, register: ECX,
        // AMD's description of its cores and caches.
        neutral: &[1, 22],
        extensions: &[(0, "lahf_lm", V2), (5, "abm", V3)],
    },
    FeatureWord {
        leaf: 0x8000_0001, subleaf: None, register: EDX,
        // All but AMD's extensions of MMX (22), `rdtscp` (27) and 3DNow! (30 and 31).
        neutral: &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12, 13, 14, 15, 16, 17, 20, 23, 24, 25, 26, 29],
        extensions: &[],
    },
    // `clzero`, `rdpru` and similar instructions.
    FeatureWord { leaf: 0x8000_0008, subleaf: None, register: EBX, neutral: &[], extensions: &[] },
    // The version of AVX10.
    FeatureWord { leaf: 0x24, subleaf: Some(0), register: EBX, neutral: &[], extensions: &[] },
];

impl CpuLevel {
    /// Returns the extensions that a program with this level can have selected.
    pub(crate) fn features(self) -> CpuFeatures {
        let extensions = FEATURE_WORDS.iter().flat_map(|word| word.extensions);
        let included = extensions.filter(|(_, _, level)| *level <= self);
        CpuFeatures::from_flags(included.map(|(_, name, _)| *name))
    }

    /// Completes the `cpuid` instruction at which a thread with `registers` has faulted.
    pub(crate) fn emulate(self, registers: &mut Registers) {
        let [leaf, subleaf] = registers.cpuid_query();
        registers.set_cpuid_result(self.mask(leaf, subleaf, cpuid(leaf, subleaf)));
        let next = registers.instruction_pointer() + INSTRUCTION.len() as u64;
        registers.jump_to(next);
    }

    /// Clears the bits of the extensions above this level in the `result` of a query.
    fn mask(self, leaf: u32, subleaf: u32, mut result: [u32; 4]) -> [u32; 4] {
        for word in &FEATURE_WORDS {
            if word.leaf == leaf && word.subleaf.is_none_or(|it| it == subleaf) {
                let included = word
                    .extensions
                    .iter()
                    .filter(|(_, _, level)| *level <= self);
                let bits = included.map(|(bit, _, _)| bit).chain(word.neutral);
                result[word.register] &= bits.map(|bit| 1 << bit).sum::<u32>();
            }
        }
        result
    }
}

/// Adds the call to `batch` that makes `cpuid` fault, and returns its index. The call fails on a
/// host that cannot do that.
pub(crate) fn enable_faulting(batch: &mut Batch) -> usize {
    batch.try_call(SYS_arch_prctl, &[ARCH_SET_CPUID, 0])
}

impl fmt::Display for CpuLevel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(NAMES[*self as usize].1)
    }
}

impl FromStr for CpuLevel {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match NAMES.iter().find(|(_, name)| *name == text) {
            Some((level, _)) => Ok(*level),
            None => Err(format!(
                "expected one of {}",
                NAMES.map(|it| it.1).join(", ")
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_shows_its_own_extensions_and_hides_all_others() {
        const AVX2: u32 = 1 << 5;
        const AVX512F: u32 = 1 << 16;
        const SHA: u32 = 1 << 29;
        for (level, expected) in [(V2, 0), (V3, AVX2), (V4, AVX2 | AVX512F)] {
            let result = level.mask(7, 0, [2, AVX2 | AVX512F | SHA, !0, 0]);
            assert_eq!(result, [2, expected, 0, 0], "{level}");
            assert_eq!(level.to_string().parse(), Ok(level));
        }
        // The sizes of the caches are unchanged.
        assert_eq!(Baseline.mask(4, 0, [!0; 4]), [!0; 4]);
        assert!(Baseline.features().into_names().is_empty());
        assert!(V3.features().into_names().contains("avx2"));
    }
}
