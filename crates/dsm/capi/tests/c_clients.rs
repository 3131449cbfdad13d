//! Compiles C programs against the shared library, and runs them on a cluster.

#![allow(clippy::unwrap_used, reason = "this is a test")]

use std::path::Path;
use std::process::{Command, Stdio};

use plurix::Cluster;

/// Compiles `source` into `dir`, and returns a command that runs it on `cluster`. Returns `None`
/// after reporting a skip.
fn client(source: &str, dir: &Path, cluster: &Cluster) -> Option<Command> {
    plurix_skip::require_program("cc", &["--version"]).then_some(())?;
    // Cargo puts the library into the directory of this test's executable.
    let libraries = std::env::current_exe().unwrap().with_file_name("");
    let program = dir.join("client");
    let compiled = Command::new("cc")
        .args(["-Wall", "-Wextra", "-Werror", "-Iinclude", source, "-o"])
        .arg(&program)
        .args([format!("-L{}", libraries.display()), "-lplurix_capi".into()])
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
    let Some(mut counter) = client("../../../examples/c/counter.c", dir.path(), &cluster) else {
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
    if let Some(mut errors) = client("tests/errors.c", dir.path(), &cluster) {
        assert!(errors.status().unwrap().success());
    }
}
