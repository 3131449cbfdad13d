//! Namespaces of the kernel, as tests want them: a test that may not make them says so and is
//! skipped, and what fails inside fails the test.

use std::path::PathBuf;
use std::process::{Command, Output};

pub(crate) use plurix_chaos::namespace::Kind;
use rustix::process::Pid;

use super::{PLURIX, with_arguments};

/// A disk or a network of a test's own.
pub(crate) struct Namespace(plurix_chaos::namespace::Namespace);

impl Namespace {
    /// A new namespace, or `None` if the test must be skipped.
    pub(crate) fn new(kind: Kind) -> Option<Self> {
        let result = plurix_chaos::namespace::Namespace::new(kind);
        plurix_skip::or_skip("namespaces", result).map(Self)
    }

    /// The network of another machine, joined to this one by a link, or `None` if the test must be skipped.
    pub(crate) fn add_node(&self, number: usize) -> Option<Self> {
        plurix_skip::or_skip("veth", self.0.add_node(number)).map(Self)
    }

    /// A new network namespace whose `uplink` is connected to `device` in this one, or `None` if
    /// the test must be skipped.
    pub(crate) fn add_veth_peer(&self, device: &str) -> Option<Self> {
        plurix_skip::or_skip("veth", self.0.add_veth_peer(device)).map(Self)
    }

    /// The idle process that keeps the namespace alive.
    pub(crate) fn holder(&self) -> Pid {
        Pid::from_raw(self.0.pid().try_into().unwrap()).unwrap()
    }

    /// Runs a program inside, and returns its error output if it fails.
    pub(crate) fn try_run(&self, program: &str, arguments: &str) -> Result<(), String> {
        self.0.run(program, arguments)
    }

    /// A program with `arguments`, separated by spaces, inside.
    pub(crate) fn command(&self, program: &str, arguments: &str) -> Command {
        with_arguments(self.0.command(program), arguments)
    }

    /// `plurix` inside.
    pub(crate) fn plurix(&self, arguments: &str) -> Command {
        self.command(PLURIX, arguments)
    }

    /// Runs `plurix` inside to its end.
    pub(crate) fn output(&self, arguments: &str) -> Output {
        self.plurix(arguments).output().unwrap()
    }

    /// Runs a program inside, which must succeed.
    #[track_caller]
    pub(crate) fn run(&self, program: &str, arguments: &str) {
        self.0.run(program, arguments).unwrap();
    }

    /// The root directory as it looks inside.
    pub(crate) fn root(&self) -> PathBuf {
        self.0.root()
    }
}
