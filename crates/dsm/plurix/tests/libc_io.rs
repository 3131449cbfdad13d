//! A team program that does not invoke `interpose_libc_io!`. The tests in `team/` cover one that
//! does.

#![allow(clippy::unwrap_used)]

use std::io::Write as _;
use std::process::Command;

use plurix::team::{self, Phase, Program, Region, Setup, TeamOptions, Worker};
use plurix::{Cluster, Options, Result};

#[test]
fn linking_the_library_does_not_replace_libc_functions() {
    let executable = std::env::current_exe().unwrap();
    let output = Command::new("nm").arg(executable).output().unwrap();
    let symbols = String::from_utf8(output.stdout).unwrap();
    for name in ["read", "write", "writev", "recv", "sendmsg"] {
        // A line is `[ADDRESS] TYPE NAME[@VERSION]`. The type of an imported symbol is `U`.
        let lines = symbols.lines().filter_map(|line| line.split('@').next());
        let mut found = lines.filter_map(|line| line.strip_suffix(&format!(" {name}")));
        assert!(found.all(|kind| kind.ends_with('U')), "{name} is replaced");
    }
    assert!(symbols.contains(" U write"), "nm lists no import of write");
}

/// Writes a region that no worker has accessed to a file.
struct Dump;

impl Program for Dump {
    type Data = Region<u8>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u8>> {
        setup.region(1 << 20)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Region<u8>, _: u64) -> Result<Phase<()>> {
        let bytes = worker.read(*data, 0..1 << 20)?;
        let written = tempfile::tempfile().unwrap().write_all(&bytes);
        written
            .map(Phase::Done)
            .map_err(|error| worker.abort(error))
    }
}

#[test]
fn system_call_on_a_protected_page_fails_with_a_remedy() {
    let cluster = Cluster::local(0).unwrap();
    let options = TeamOptions::new("dump");
    let result = team::run(cluster.address(), Options::default(), &options, &Dump);
    let error = result.err().unwrap().to_string();
    assert!(error.contains("interpose_libc_io"), "{error}");
}
