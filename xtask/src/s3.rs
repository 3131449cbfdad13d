//! Runs the backup tests against a real S3 server: s3s-fs, which stores objects as files.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::metadata;
use crate::shell::{KillOnDrop, cargo, create_empty_dir, run_checked};

const STORE: &str = "s3s-fs";
const VERSION: &str = "0.14.1";
const BUCKET: &str = "copies";
/// Used as both access key and secret key.
const KEY: &str = "for-tests";
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Installs the S3 server if necessary, starts it, and runs the tests.
pub(crate) fn run(root: &Path) -> Result<()> {
    let target = metadata(root)?.target_directory.into_std_path_buf();
    let tools = target.join("tools");
    let mut install = cargo(root, "install --locked --features binary --profile dev");
    install.args([STORE, "--version", VERSION, "--root"]);
    let install = install.arg(&tools);
    install.env("CARGO_TARGET_DIR", tools.join("build"));
    run_checked(install, "the object store could not be built")?;

    let objects = tools.join("objects");
    create_empty_dir(&objects)?;
    fs::create_dir(objects.join(BUCKET))?;
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    let mut store = Command::new(tools.join("bin").join(STORE));
    store.args(["--host", "127.0.0.1", "--port", &port.to_string()]);
    store.args(["--access-key", KEY, "--secret-key", KEY]);
    let store = store.arg(&objects).spawn();
    let _store = KillOnDrop(store.context("the object store could not be started")?);
    let started = Instant::now();
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        let is_in_time = started.elapsed() < STARTUP_TIMEOUT;
        ensure!(
            is_in_time,
            "timed out waiting for the object store to start"
        );
        std::thread::sleep(Duration::from_millis(20));
    }

    for tests in [
        "test --package plurix-backup --features s3",
        "test --workspace --test all backup_restore::",
        "test --workspace --test all -- --ignored guide::slow_spot_instance",
    ] {
        let mut test = cargo(root, tests);
        test.env("PLURIX_TEST_S3", BUCKET)
            .env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}"))
            .envs([("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", KEY)]);
        run_checked(&mut test, "a backup test failed against the object store")?;
    }
    Ok(())
}
