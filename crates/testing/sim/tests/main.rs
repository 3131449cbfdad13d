//! Integration tests of the simulator.

mod masks;
mod mutants;
mod seeds;
