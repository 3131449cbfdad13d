//! Predicts which pages the threads access after a fault, so that one round trip fetches them too.

mod markov;
mod sequential;

pub(super) use markov::Markov;
pub(super) use sequential::Sequential;
