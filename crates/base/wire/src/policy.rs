//! Configuration enums shared by the leader, the store and the CLI: durability, checkpoint
//! strategy, coherence, snooping, compression and consistency model.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The error returned when a string matches no variant of a configuration enum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid value '{found}': expected one of {names}")]
pub struct UnknownChoice {
    found: String,
    names: String,
}

/// Implements `Display` and `FromStr` for an enum from the names of its variants.
macro_rules! choice {
    ($type:ident { $($value:ident = $name:literal,)+ }) => {
        impl $type {
            /// All variants.
            pub const ALL: &'static [Self] = &[$(Self::$value),+];

            /// Returns the name used on the command line and in output.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$value => $name,)+
                }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.name())
            }
        }

        impl FromStr for $type {
            type Err = UnknownChoice;

            fn from_str(text: &str) -> Result<Self, UnknownChoice> {
                let found = Self::ALL.iter().find(|value| value.name() == text);
                found.copied().ok_or_else(|| UnknownChoice {
                    found: text.to_owned(),
                    names: [$($name),+].join(", "),
                })
            }
        }
    };
}

/// The failures that an acknowledged commit survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum Durability {
    /// Commits survive process crashes. A power failure may lose commits and starts a new
    /// generation.
    #[default]
    Memory,
    /// Commits survive both process crashes and power failures.
    Durable,
}

choice!(Durability {
    Memory = "memory",
    Durable = "durable",
});

/// How the pages of a checkpoint are collected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum CheckpointStrategy {
    /// All commits are blocked until the checkpoint is on disk.
    Blocking,
    /// Commits continue, and pages are preserved by copy-on-write.
    #[default]
    NonBlocking,
    /// Commits continue, and checkpoint files are built from the WAL instead of the leader's
    /// memory.
    Log,
}

impl CheckpointStrategy {
    /// Returns `true` if the pages come from the leader's memory, and `false` if they come from the
    /// WAL.
    #[must_use]
    pub const fn collects_pages(self) -> bool {
        matches!(self, Self::Blocking | Self::NonBlocking)
    }
}

choice!(CheckpointStrategy {
    Blocking = "blocking",
    NonBlocking = "nonblocking",
    Log = "log",
});

/// The cache coherence protocol of the heap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum Coherence {
    /// Write-update: the page server receives the modified bytes and forwards them to all stations
    /// that cache the page.
    #[default]
    Update,
    /// Write-invalidate: the writing station retains the modified bytes until they are needed, and
    /// other stations only receive invalidations.
    ///
    /// The bytes are lost if the station fails first; see [`StationCheckpoints`]. The Plurix
    /// operating system used this protocol (Schoettner et al., University of Ulm).
    Invalidate,
}

choice!(Coherence {
    Update = "update",
    Invalidate = "invalidate",
});

/// When a station writes back its dirty pages under [`Coherence::Invalidate`]. The write-back acts
/// as the station's checkpoint.
///
/// The terms follow Elnozahy, Alvisi, Wang and Johnson, "A survey of rollback-recovery protocols in
/// message-passing systems", ACM Computing Surveys 34(3), 2002.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum StationCheckpoints {
    /// Pages are written back individually on demand. If the station fails after others have seen
    /// part of a lost commit, the whole cluster rolls back to the latest heap checkpoint.
    Independent,
    /// Communication-induced: all dirty pages are written back before another station sees any of
    /// them. No station can depend on data that may be lost, so a failure rolls back no other
    /// station.
    #[default]
    Induced,
}

choice!(StationCheckpoints {
    Independent = "independent",
    Induced = "induced",
});

/// How the page server snoops on page transfers within a team. Snooped pages need not be uploaded
/// again for a team checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum Snooping {
    /// Snooping is disabled.
    #[default]
    Off,
    /// Stations send pages to this UDP multicast group, which the page server also joins.
    Multicast(UdpAddress),
    /// Stations send pages to each other by UDP unicast, and the page server captures the packets.
    Capture,
}

/// An IPv4 unicast or multicast address with a UDP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct UdpAddress {
    /// The IPv4 address, in network byte order.
    pub host: [u8; 4],
    /// The UDP port.
    pub port: u16,
}

impl fmt::Display for UdpAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d] = self.host;
        write!(f, "{a}.{b}.{c}.{d}:{}", self.port)
    }
}

/// Compression of pages in checkpoint files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum Compression {
    /// No compression, except that all-zero pages are not stored in full.
    #[default]
    None,
    /// LZ4, which is faster than Zstandard.
    Lz4,
    /// Zstandard, which compresses better than LZ4.
    Zstd,
}

choice!(Compression {
    None = "none",
    Lz4 = "lz4",
    Zstd = "zstd",
});

/// The memory consistency model of a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Consistency {
    /// Weak consistency, implemented as home-based release consistency (HLRC).
    ///
    /// Writes before a barrier are visible after it. Writes made under a lock, or before setting a
    /// flag, are visible to the next worker that acquires the lock or observes the flag. Several
    /// stations may write to one page concurrently.
    #[default]
    Weak,
    /// Sequential consistency: every load returns the latest store to its bytes by any worker
    /// (Lamport, "How to make a multiprocessor computer that correctly executes multiprocess
    /// programs", IEEE Transactions on Computers C-28(9), 1979).
    ///
    /// A page with several writers moves back and forth between their stations.
    Sequential,
    /// Transactional consistency: a worker's writes become visible atomically at the end of the
    /// phase.
    ///
    /// A worker that read data which was modified concurrently repeats the phase. The pages are
    /// ordinary heap pages, so there is no protocol between stations.
    ///
    /// In a team that also has other regions, a transactional region is accessible only in atomic
    /// sections, which run one at a time.
    Transactional,
}

choice!(Consistency {
    Weak = "weak",
    Sequential = "sequential",
    Transactional = "transactional",
});
