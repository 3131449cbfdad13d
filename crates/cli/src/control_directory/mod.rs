//! The files through which `plurix run` and the commands that name a job's directory communicate.
//!
//! ```text
//!                  DIR/plurix-control/
//!   plurix run ──► status       the latest Record     ──► status, top
//!              ──► events       one Event per line    ──► report
//!              ──► output       the recent output     ──► logs
//!              ──► invocation   the command line      ──► resume, clean
//!              ◄── requests     one per line          ◄── checkpoint, stop
//! ```
//!
//! No recovery depends on these files, so a failure to write them does not stop the job.

mod publisher;
pub(crate) mod record;
pub(crate) mod request;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use plurix::envelope::Format;
use plurix::private;
use plurix_launcher::directory_lease::{self, CONTROL_DIRECTORY};
use rustix::fs::OFlags;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use publisher::{OutputTail, Publisher};
use record::{Record, State, unix_ms};

pub(crate) const STATUS: (&str, Format) = ("status", Format::new("job status", 1));
pub(crate) const INVOCATION: (&str, Format) = ("invocation", Format::new("job invocation", 1));
pub(crate) const EVENTS: &str = "events";
pub(crate) const OUTPUT: &str = "output";
pub(crate) const REQUESTS: &str = "requests";

/// Maximum interval between two updates of a running job's record.
pub(crate) const UPDATE_PERIOD: Duration = Duration::from_secs(2);
/// Interval at which commands read the record while they wait.
pub(crate) const POLL_PERIOD: Duration = Duration::from_millis(200);
/// A record of this age is watched for an update, because the hosts' clocks may differ.
const STALE_AFTER: Duration = Duration::from_secs(10);
/// A log of this size replaces its predecessor.
const LOG_BYTES_MAX: u64 = 2 << 20;

/// Whether written data must survive a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    Synced,
    /// The data may remain in the page cache.
    Cached,
}

/// The command that has last run a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Invocation {
    /// The explicit options, each as `--NAME` or `--NAME=VALUE`.
    pub(crate) options: Vec<OsString>,
    pub(crate) command: Vec<OsString>,
    pub(crate) working_directory: OsString,
    /// The file on standard input, and the offset at which the program has started to read it.
    #[serde(default)]
    pub(crate) input: Option<(OsString, u64)>,
    /// The canonical path of the job's directory.
    pub(crate) dir: OsString,
}

/// A job's directory, as the user has named it.
#[derive(Debug, Args)]
pub(crate) struct Directory {
    /// The job's directory, as in 'plurix run --dir DIR'.
    pub(crate) dir: PathBuf,
}

impl Directory {
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(CONTROL_DIRECTORY).join(name)
    }

    pub(crate) fn load<T: DeserializeOwned>(
        &self,
        (name, format): (&str, Format),
    ) -> io::Result<T> {
        let bytes = read(&self.path(name))?;
        let json = format.payload(&bytes).map_err(io::Error::other)?;
        Ok(serde_json::from_slice(json)?)
    }

    pub(crate) fn invocation(&self) -> anyhow::Result<Invocation> {
        let loaded = self.load(INVOCATION);
        loaded.context("cannot read the job's command; repeat it by hand")
    }

    /// Replaces a file atomically.
    pub(crate) fn store(
        &self,
        (name, format): (&str, Format),
        value: &impl Serialize,
        durability: Durability,
    ) -> io::Result<()> {
        let temporary = self.path(name).with_extension("new");
        let mut file = private::create(&temporary)?;
        file.write_all(&format.wrap(&serde_json::to_vec(value)?))?;
        if durability == Durability::Synced {
            file.sync_data()?;
        }
        drop(file);
        fs::rename(temporary, self.path(name))
    }

    /// Appends to a log, of which the directory retains the most recent part.
    pub(crate) fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.path(name);
        if path.metadata().is_ok_and(|it| it.len() >= LOG_BYTES_MAX) {
            fs::rename(&path, path.with_extension("old"))?;
        }
        let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE | OFlags::NOFOLLOW;
        private::open_with(&path, flags)?.write_all(bytes)
    }

    /// Opens the older and the newer part of a log, if they exist.
    pub(crate) fn open_log(&self, name: &str) -> [Option<File>; 2] {
        let path = self.path(name);
        [path.with_extension("old"), path].map(|it| private::open(&it).ok())
    }

    /// Returns the job's record, with the state [`Lost`](State::Lost) if its run has vanished.
    ///
    /// A run on another host cannot be probed. If its record is old, this waits a few seconds for
    /// an update.
    pub(crate) fn record(&self) -> anyhow::Result<Record> {
        plurix_launcher::version::check(&self.dir)?;
        self.wait_for_first_record();
        let start = Instant::now();
        let first = self.load_record()?;
        let mut record = first.clone();
        while record.state.is_active() {
            let age = Duration::from_millis(unix_ms().abs_diff(record.updated_unix_ms));
            if record.owner.exists() == Some(false) || start.elapsed() > 2 * UPDATE_PERIOD {
                // The run may have ended normally since the record was read.
                let mut last = self.load_record()?;
                if last == record {
                    last.state = State::Lost;
                    last.transfer = None;
                    last.processes.clear();
                }
                return Ok(last);
            }
            if age < STALE_AFTER || record != first {
                break;
            }
            std::thread::sleep(POLL_PERIOD);
            record = self.load_record()?;
        }
        Ok(record)
    }

    /// Waits briefly if a run has reserved the directory, but has not published a record yet. Its
    /// program may already be running, because the two start concurrently.
    fn wait_for_first_record(&self) {
        let start = Instant::now();
        while !self.path(STATUS.0).exists()
            && directory_lease::holders(&self.dir) > 0
            && start.elapsed() < UPDATE_PERIOD
        {
            std::thread::sleep(POLL_PERIOD);
        }
    }

    /// Reads the record as it is stored, and explains a missing one.
    fn load_record(&self) -> anyhow::Result<Record> {
        let dir = self.dir.display();
        match self.load(STATUS) {
            // Another NFS client has replaced the file.
            Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => {
                std::thread::sleep(POLL_PERIOD);
                Ok(self.load(STATUS)?)
            }
            Err(error) if private::is_gone(&error) && self.dir.is_dir() => bail!(
                "{dir} has no record of a job; it gets one when 'plurix run --dir {dir}' has \
                 started or resumed a program"
            ),
            Err(error) if private::is_gone(&error) => bail!(
                "the directory {dir} does not exist; name the --dir of 'plurix run', or see \
                 'plurix cluster --help' for a permanent cluster"
            ),
            loaded => loaded.with_context(|| {
                format!("cannot read the job's status in {dir}, which the next run writes again")
            }),
        }
    }

    /// Returns the disk space that the directory occupies on this host, in bytes.
    pub(crate) fn disk_bytes(&self) -> u64 {
        use std::os::unix::fs::MetadataExt as _;
        let mut directories = vec![self.dir.clone()];
        let mut bytes = 0;
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let Ok(metadata) = entry.metadata() else {
                    continue;
                };
                bytes += metadata.blocks() * 512;
                if metadata.is_dir() {
                    directories.push(entry.path());
                }
            }
        }
        bytes
    }
}

pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    private::open(path)?.read_to_end(&mut bytes).map(|_| bytes)
}

/// Returns the stored record of the job in `dir`, or an empty one if this host cannot read it.
pub(crate) fn stored_record(dir: &Path) -> Record {
    let directory = Directory {
        dir: dir.to_owned(),
    };
    directory.load(STATUS).unwrap_or_default()
}

/// Returns the `--ssh` option of the job in `dir`, if it has one and this host can read it.
pub(crate) fn recorded_ssh(dir: &Path) -> Option<String> {
    let directory = Directory {
        dir: dir.to_owned(),
    };
    let options = directory.invocation().ok()?.options;
    options
        .iter()
        .find_map(|it| Some(it.to_str()?.strip_prefix("--ssh=")?.to_owned()))
}
