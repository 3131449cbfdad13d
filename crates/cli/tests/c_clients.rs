//! Compiles C programs against the shared library, and runs them on a cluster.

use std::path::Path;
use std::process::{Command, Stdio};

use plurix::Cluster;

use crate::common::job::artifacts;

/// Compiles `source` into `dir`, and returns a command that runs it on `cluster`. Returns `None`
/// after reporting a skip.
fn client(source: &str, dir: &Path, cluster: &Cluster) -> Option<Command> {
    plurix_skip::require_program("cc", &["--version"]).then_some(())?;
    let libraries = artifacts();
    let program = dir.join("client");
    let compiled = Command::new("cc")
        .args(["-Wall", "-Wextra", "-Werror"])
        .args(["-I../dsm/capi/include", source, "-o"])
        .arg(&program)
        .args(["-L", libraries, "-lplurix_capi"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .status();
    assert!(compiled.unwrap().success());
    let mut command = Command::new(program);
    command.env("LD_LIBRARY_PATH", libraries);
    command.env("PLURIX_JOIN", cluster.address().to_string());
    Some(command)
}

#[test]
fn concurrent_clients_lose_no_increment() {
    let (dir, cluster) = (tempfile::tempdir().unwrap(), Cluster::local(0).unwrap());
    let Some(mut counter) = client("../../examples/c/counter.c", dir.path(), &cluster) else {
        return;
    };
    counter.arg("200").stdout(Stdio::piped());
    for child in [(); 3].map(|()| counter.spawn().unwrap()) {
        assert!(child.wait_with_output().unwrap().status.success());
    }
    assert_eq!(counter.output().unwrap().stdout, b"800\n");
}

#[test]
fn errors_have_their_documented_codes() {
    let (dir, cluster) = (tempfile::tempdir().unwrap(), Cluster::local(0).unwrap());
    if let Some(mut errors) = client("tests/data/errors.c", dir.path(), &cluster) {
        assert!(errors.status().unwrap().success());
    }
}
