//! Fuzz targets: every decoder and every state machine of Plurix, fed with what nobody honest would
//! send.
//!
//! ```text
//!   coverage-guided: libfuzzer.rs -----------------+
//!   everywhere: tests/deterministic.rs ------------+--> run(NAME, bytes) --> the check of a target
//!     regressions/NAME/*, corpus/NAME/*, mutations of them
//! ```
//!
//! A check is an ordinary function of bytes that panics if something is wrong, so that the same
//! checks run with the stable compiler, without libFuzzer, in every build. A decoder's bytes are
//! what it decodes; a state machine's bytes decide what happens to it, step by step.
//!
//! To add a target: a check and its seeds in a module here, and a line in [`TARGETS`].

mod checkpoints;
mod diffs;
mod frames;
mod generate;
#[path = "../../crates/protocol/tests/harness/mod.rs"]
mod harness;
mod input;
mod leader;
mod leader_state;
mod pair;
mod record;
mod scenes;
mod station;
mod team;
mod text;
mod wal;
mod write_set;

pub mod mutate;

use plurix_wire::message::peer::ToPeer;
use plurix_wire::message::{ToLeader, ToStation};

/// Something that takes bytes from outside, and how it is checked.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// What it is called on the command line and in the directories.
    pub name: &'static str,
    /// Panics if `bytes` break a rule.
    pub check: fn(&[u8]),
    /// Inputs to begin with, each under a name; made by the code under test, so that they are
    /// always of the newest format.
    pub seeds: fn() -> Vec<(&'static str, Vec<u8>)>,
    /// Longer inputs cost more than they find.
    pub input_bytes_max: usize,
}

/// Lists targets: the name, its check, its seeds, and how long an input may be.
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
    handshake: frames::check_handshake, frames::handshake_seeds, 600;
    write_set: write_set::check, write_set::seeds, 4096;
    diffs: diffs::check, diffs::seeds, 4096;
    record: record::check, record::seeds, 4096;
    identity: wal::check_identity, wal::identity_seeds, 256;
    log_segment: wal::check_log, wal::log_seeds, 512;
    checkpoints: checkpoints::check, checkpoints::seeds, 512;
    leader_state: leader_state::check, leader_state::seeds, 1024;
    nff: scenes::check_nff, scenes::nff_seeds, 2048;
    obj: scenes::check_obj, scenes::obj_seeds, 2048;
    address: text::check, text::seeds, 256;
    leader: leader::check, leader::seeds, 2048;
    station: station::check, station::seeds, 2048;
    team: team::check, team::seeds, 2048;
    pair: pair::check, pair::seeds, 4096;
}

/// The target called `name`.
#[must_use]
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
