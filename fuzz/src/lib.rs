//! Fuzz targets that feed malformed and adversarial input to every decoder and state machine of
//! Plurix.
//!
//! ```text
//!   coverage-guided: libfuzzer.rs -----------------+
//!   every build: tests/deterministic.rs -----------+--> run(NAME, bytes) --> the target's check
//!     regressions/NAME/*, corpus/NAME/*, and mutations of the seeds
//! ```
//!
//! A check is an ordinary function that takes bytes and panics if an invariant is violated, so it
//! also runs on stable Rust without libFuzzer. For a decoder, the bytes are its input. For a state
//! machine, they select a sequence of events.
//!
//! To add a target, write a module with a check and its seeds, and add an entry to [`TARGETS`].

mod checkpoints;
mod diffs;
mod frames;
mod generate;
mod input;
mod leader;
mod leader_state;
mod record;
mod station;
mod team;
mod team_manifest;
mod text;
mod wal;
mod write_set;

pub mod mutate;

use plurix_wire::message::peer::ToPeer;
use plurix_wire::message::{ToLeader, ToStation};

/// The seed inputs of a target, each with its file name.
pub type Seeds = Vec<(&'static str, Vec<u8>)>;

/// A fuzz target: a check for one consumer of untrusted input.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The name used on the command line and for the corpus and regression directories.
    pub name: &'static str,
    /// Runs one input, and panics if an invariant is violated.
    pub check: fn(&[u8]),
    /// Returns the named seed inputs. They are produced by the code under test, so they always have
    /// the current format.
    pub seeds: fn() -> Seeds,
    /// Maximum input length, in bytes. Longer inputs slow fuzzing down without finding more.
    pub input_bytes_max: usize,
}

/// Defines [`TARGETS`] from each target's name, check, seeds and maximum input length.
macro_rules! targets {
    ($($name:ident: $check:expr, $seeds:expr, $input_bytes_max:literal;)+) => {
        /// All targets.
        pub const TARGETS: &[Target] = &[$(Target {
            name: stringify!($name),
            check: $check,
            seeds: $seeds,
            input_bytes_max: $input_bytes_max,
        }),+];
    };
}

targets! {
    frame_to_leader: frames::check::<ToLeader>, frames::seeds::<ToLeader>, 4096;
    frame_to_station: frames::check::<ToStation>, frames::seeds::<ToStation>, 8192;
    frame_to_peer: frames::check_to_peer, frames::seeds::<ToPeer>, 8192;
    frame_store: frames::check_store, frames::store_seeds, 8192;
    handshake: frames::check_handshake, frames::handshake_seeds, 600;
    write_set: write_set::check, write_set::seeds, 4096;
    diffs: diffs::check, diffs::seeds, 4096;
    record: record::check, record::seeds, 4096;
    identity: wal::check_identity, wal::identity_seeds, 256;
    log_segment: wal::check_log, wal::log_seeds, 512;
    checkpoints: checkpoints::check, checkpoints::seeds, 512;
    leader_state: leader_state::check, leader_state::seeds, 1024;
    team_manifest: team_manifest::check, team_manifest::seeds, 512;
    address: text::check, text::seeds, 256;
    leader: leader::check, leader::seeds, 2048;
    station: station::check, station::seeds, 2048;
    team: team::check, team::seeds, 2048;
}

/// Returns the target called `name`.
#[must_use]
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
