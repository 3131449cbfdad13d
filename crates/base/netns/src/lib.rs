//! Emulates hosts and their network on one machine, for experiments, benchmarks and tests.
//!
//! It needs `unshare`, `nsenter`, `ip` and `tc`, and either root or unprivileged user namespaces.
//! An error is the message of the command that has failed.

mod lan;
mod namespace;

pub use lan::{Lan, Link};
pub use namespace::{Kind, Namespace, run};
