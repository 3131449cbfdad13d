//! Predicts which pages the threads access after a fault, so that one round trip fetches them too.

mod markov;
mod sequential;
mod stride;

pub(super) use markov::Markov;
pub(super) use sequential::Sequential;
pub(super) use stride::Strides;

/// Number of tracked streams. Each thread of a node may sweep over several arrays.
const STREAMS: usize = 64;
