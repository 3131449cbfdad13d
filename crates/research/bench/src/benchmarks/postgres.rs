//! PostgreSQL baseline: a private database cluster in a temporary directory, driven by pgbench.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::page::SKIPPED;

/// Debian's installation directory for PostgreSQL, with one subdirectory per version.
const DEBIAN_INSTALL_DIR: &str = "/usr/lib/postgresql";
/// A pgbench script that reads and updates one counter in a serializable transaction.
const SCRIPT: &str = "\\set id random(1, :counters)
BEGIN ISOLATION LEVEL SERIALIZABLE;
SELECT value FROM counters WHERE id = :id;
UPDATE counters SET value = value + 1 WHERE id = :id;
END;
";

/// A running server. Dropping it stops the server and deletes its data.
#[derive(Debug)]
pub(crate) struct Postgres {
    bin_dir: PathBuf,
    directory: TempDir,
    counters: u64,
}

impl Postgres {
    /// Starts a server with a table of `counters` rows. Returns `None` if PostgreSQL is not
    /// installed.
    pub(crate) fn start(counters: u64) -> Result<Option<Self>> {
        let Some(bin_dir) = find_bin_dir() else {
            eprintln!("{SKIPPED}PostgreSQL baseline: PostgreSQL is not installed");
            return Ok(None);
        };
        let server = Self {
            bin_dir,
            directory: tempfile::tempdir()?,
            counters,
        };
        let path = server.directory.path();
        if is_root() {
            let status = Command::new("chown").arg("postgres:").arg(path).status()?;
            ensure!(status.success(), "the account 'postgres' does not exist");
        }
        fs::write(path.join("script"), SCRIPT)?;
        server.run_tool("initdb", "-D data -A trust --no-sync", &[])?;
        let dir = path.display();
        let options = format!("-k {dir} -c listen_addresses= -c synchronous_commit=on -c fsync=on");
        server.run_tool("pg_ctl", "-D data -w -l log start -o", &[&options])?;
        for statement in [
            "CREATE TABLE counters (id int PRIMARY KEY, value bigint NOT NULL)",
            &format!("INSERT INTO counters SELECT id, 0 FROM generate_series(1, {counters}) id"),
            "VACUUM ANALYZE counters",
            "CHECKPOINT",
        ] {
            server.run_tool("psql", "-q -d postgres -c", &[statement])?;
        }
        Ok(Some(server))
    }

    /// Runs pgbench and returns the total transactions per second.
    pub(crate) fn measure_rate(&self, clients: usize, round: Duration) -> Result<f64> {
        // pgbench only accepts whole seconds, and it needs time to warm up.
        let (seconds, counters) = ((round.as_secs() * 3).max(1), self.counters);
        let arguments = format!(
            "-n -M prepared -f script -D counters={counters} -c {clients} -j 2 -T {seconds} \
             --max-tries=1000 postgres"
        );
        let text = self.run_tool("pgbench", &arguments, &[])?;
        let line = text.lines().find_map(|line| line.strip_prefix("tps = "));
        let rate = line.and_then(|rest| rest.split(' ').next()?.parse().ok());
        rate.with_context(|| format!("no rate in the pgbench output: {text}"))
    }

    /// Runs a PostgreSQL tool in the server's directory and returns its output. `arguments` is
    /// split at whitespace, and `verbatim` is appended without splitting.
    fn run_tool(&self, program: &str, arguments: &str, verbatim: &[&str]) -> Result<String> {
        let path = self.bin_dir.join(program);
        let mut command = Command::new(&path);
        if is_root() {
            command = Command::new("runuser");
            command.args(["-u", "postgres", "--"]).arg(path);
        }
        let output = command
            .args(arguments.split_whitespace())
            .args(verbatim)
            .current_dir(&self.directory)
            .env("PGHOST", self.directory.path())
            .output()
            .with_context(|| format!("cannot run {program}"))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{program} failed: {errors}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // Ignore errors: the server may not be running, and the directory is deleted in any case.
        let _ = self.run_tool("pg_ctl", "-D data -m immediate stop", &[]);
    }
}

/// PostgreSQL refuses to run as root, so root runs it under the account `postgres`.
fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns the `bin` directory of the latest installed version that has the server and pgbench.
fn find_bin_dir() -> Option<PathBuf> {
    let versions = fs::read_dir(DEBIAN_INSTALL_DIR).ok()?.flatten();
    let has_tools = |bin: &PathBuf| {
        let tools = ["initdb", "pg_ctl", "pgbench"];
        tools.iter().all(|name| bin.join(name).exists())
    };
    let installed = versions.map(|it| it.path().join("bin")).filter(has_tools);
    installed.max_by_key(|bin| version_of(bin).unwrap_or(0))
}

fn version_of(bin: &Path) -> Option<u32> {
    bin.parent()?.file_name()?.to_str()?.parse().ok()
}
