//! PostgreSQL baseline: a private database cluster in a temporary directory, driven by pgbench.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::page::SKIPPED;

/// Debian's installation directory for PostgreSQL, with one subdirectory per version.
const DEBIAN_INSTALL_DIR: &str = "/usr/lib/postgresql";
/// The account that runs the server if this process is root. PostgreSQL refuses to run as root.
const ACCOUNT: &str = "postgres";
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
    as_root: bool,
    counters: u64,
    clients: u64,
}

impl Postgres {
    /// Starts a server with a table of `counters` rows. Returns `None` if PostgreSQL is not
    /// installed.
    pub(crate) fn start(counters: u64, clients: u64) -> Result<Option<Self>> {
        let Some(bin_dir) = find_bin_dir() else {
            eprintln!("{SKIPPED}PostgreSQL baseline: PostgreSQL is not installed");
            return Ok(None);
        };
        let directory = tempfile::tempdir()?;
        let server = Self {
            bin_dir,
            as_root: rustix::process::geteuid().is_root(),
            directory,
            counters,
            clients,
        };
        let path = server.directory.path();
        if server.as_root {
            let (user, group) = account_ids()?;
            chown(path, Some(user), Some(group))?;
        }
        fs::write(path.join("script"), SCRIPT)?;
        let data = server.data_dir();
        server.run_tool("initdb", &format!("-D {data} -A trust --no-sync"), &[])?;
        let dir = path.display();
        let options = format!("-k {dir} -c listen_addresses= -c synchronous_commit=on -c fsync=on");
        let start = format!("-D {data} -w -l {dir}/log start -o");
        server.run_tool("pg_ctl", &start, &[&options])?;
        server.create_table()?;
        Ok(Some(server))
    }

    /// Runs pgbench and returns the total transactions per second.
    pub(crate) fn measure_rate(&self, round: Duration) -> Result<f64> {
        let (dir, counters, clients) =
            (self.directory.path().display(), self.counters, self.clients);
        // pgbench only accepts whole seconds, and it needs time to warm up.
        let seconds = (round.as_secs() * 3).max(1);
        let run = format!(
            "-n -M prepared -f {dir}/script -D counters={counters} -c {clients} -j 2 -T {seconds} \
             --max-tries=1000 -h {dir} {ACCOUNT}"
        );
        let output = self.run_tool("pgbench", &run, &[])?;
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text.lines().find_map(|line| line.strip_prefix("tps = "));
        let rate = line.and_then(|rest| rest.split_whitespace().next());
        let rate = rate.with_context(|| format!("no rate in the pgbench output: {text}"))?;
        Ok(rate.parse()?)
    }

    fn create_table(&self) -> Result<()> {
        let table = format!(
            "CREATE TABLE counters (id int PRIMARY KEY, value bigint NOT NULL); \
             INSERT INTO counters SELECT id, 0 FROM generate_series(1, {}) id; \
             VACUUM ANALYZE counters; CHECKPOINT;",
            self.counters
        );
        let socket = self.directory.path().display();
        let role = if self.as_root {
            String::new()
        } else {
            // `initdb` only creates a role for the current user, and pgbench connects to the
            // `postgres` database.
            format!("CREATE ROLE {ACCOUNT} SUPERUSER LOGIN; ")
        };
        let statements = role.split_inclusive(';').chain(table.split_inclusive(';'));
        for statement in statements.filter(|statement| !statement.trim().is_empty()) {
            let psql_args = format!("-q -h {socket} -d postgres -c");
            self.run_tool("psql", &psql_args, &[statement])?;
        }
        Ok(())
    }

    fn data_dir(&self) -> String {
        self.directory.path().join("data").display().to_string()
    }

    /// Runs a PostgreSQL tool to completion. `arguments` is split at whitespace, and `verbatim` is
    /// appended without splitting.
    fn run_tool(&self, program: &str, arguments: &str, verbatim: &[&str]) -> Result<Output> {
        let path = self.bin_dir.join(program);
        let mut command = if self.as_root {
            let mut command = Command::new("runuser");
            command.args(["-u", ACCOUNT, "--"]).arg(path);
            command
        } else {
            Command::new(path)
        };
        let output = command
            .args(arguments.split_whitespace())
            .args(verbatim)
            .current_dir(self.directory.path())
            .output()
            .with_context(|| format!("cannot run {program}"))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{program} failed: {errors}");
        Ok(output)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // Ignore errors: the server may not be running, and the directory is deleted in any case.
        let stop = format!("-D {} -m immediate stop", self.data_dir());
        let _ = self.run_tool("pg_ctl", &stop, &[]);
    }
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

/// Returns the user and group id of [`ACCOUNT`], taken from the owner of its home directory.
fn account_ids() -> Result<(u32, u32)> {
    let passwords = fs::read_to_string("/etc/passwd")?;
    let prefix = format!("{ACCOUNT}:");
    let line = passwords.lines().find(|line| line.starts_with(&prefix));
    let home = line
        .and_then(|line| line.split(':').nth(5))
        .with_context(|| format!("account '{ACCOUNT}' not found in /etc/passwd"))?;
    let metadata =
        fs::metadata(home).with_context(|| format!("cannot stat the home of '{ACCOUNT}'"))?;
    Ok((metadata.uid(), metadata.gid()))
}
