//! Linux namespaces for tests. A test that lacks the privileges to create one is reported as
//! skipped, and a command that fails inside one fails the test.

use std::path::PathBuf;
use std::process::{Command, Output};

pub(crate) use plurix_netns::Kind;
use rustix::process::Pid;

use super::{PLURIX, with_arguments};

/// A mount or network namespace that is private to a test.
pub(crate) struct Namespace(pub(super) plurix_netns::Namespace);

impl Namespace {
    /// Creates a namespace. Returns `None` if the test must be skipped.
    pub(crate) fn new(kind: Kind) -> Option<Self> {
        let result = plurix_netns::Namespace::new(kind);
        plurix_skip::or_skip("namespaces", result).map(Self)
    }

    /// Creates the network namespace of node `number`, with a link to this namespace. Returns
    /// `None` if the test must be skipped.
    pub(crate) fn add_node(&self, number: usize) -> Option<Self> {
        plurix_skip::or_skip("veth", self.0.add_node(number)).map(Self)
    }

    /// The idle process that keeps the namespace alive.
    pub(crate) fn holder(&self) -> Pid {
        Pid::from_raw(self.0.pid().try_into().unwrap()).unwrap()
    }

    /// Runs `program` in the namespace, and returns its standard error if it fails.
    pub(crate) fn try_run(&self, program: &str, arguments: &str) -> Result<(), String> {
        self.0.run(program, arguments)
    }

    /// Returns a command that runs `program` in the namespace. `arguments` is split at whitespace.
    pub(crate) fn command(&self, program: &str, arguments: &str) -> Command {
        with_arguments(self.0.command(program), arguments)
    }

    /// Returns a command that runs `plurix` in the namespace.
    pub(crate) fn plurix(&self, arguments: &str) -> Command {
        self.command(PLURIX, arguments)
    }

    /// Runs `plurix` to completion in the namespace.
    pub(crate) fn output(&self, arguments: &str) -> Output {
        self.plurix(arguments).output().unwrap()
    }

    /// Runs `program` in the namespace, and panics if it fails.
    #[track_caller]
    pub(crate) fn run(&self, program: &str, arguments: &str) {
        self.0.run(program, arguments).unwrap();
    }

    /// Returns a path to the root directory as seen from inside the namespace.
    pub(crate) fn root(&self) -> PathBuf {
        self.0.root()
    }
}
