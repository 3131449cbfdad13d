//! Reserves a data directory for one run, on any number of hosts.
//!
//! Each holder (the launcher of a local run, or each agent of a run on several hosts) has a file in
//! the directory. A process creates its file and then lists the directory, and withdraws if it
//! finds the file of another run. Of two concurrent runs, at least one sees the other.
//!
//! A holder locks its file and rewrites it periodically. Neither suffices: some file systems keep
//! locks on one host, NFS retains the locks of a crashed host, and a suspended process does not
//! write. A file is removed only if both indicate that its holder has ended. The holder's page
//! servers rewrite the file too, because Ctrl-Z does not suspend them.
//!
//! A *page server* is a process that stores the job's heap in the directory. The *launcher* is
//! `plurix run`, and an *agent* runs the job's processes on one host.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use plurix::checkpoints::{LEASE_PREFIX, LOCK_FILE, is_launcher_file};
use plurix::envelope::{Format, FormatError};
use plurix::private::{self, is_gone};
use plurix_jobs::LEASE_VARIABLE;
use rustix::fs::{OFlags, major, minor};
use rustix::process::{Pid, Signal, geteuid, getppid, kill_process};
use signal_hook::consts::{SIGCONT, SIGTSTP};

use crate::error::{Context, Result, ensure};
use crate::threads::{lock, spawn};
use crate::{file_names, random, version};

const RENEW_PERIOD: Duration = Duration::from_secs(1);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// An unlocked lease of another host expires after this long without a renewal.
const EXPIRY: Duration = Duration::from_secs(15);
/// Number of consecutive renewals after which an active holder is not expected to end soon.
const RENEWALS_MAX: u32 = 2;
/// Time after which the wait for a holder on this host is reported.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// Longest wait for other holders. NFS 4 releases the locks of a crashed host after 90 s.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(300);
/// The start of a lease file whose holder is running its job.
const ACTIVE: &str = "active";
/// The offset of a byte in a lease file that is 1 while a scheduler has suspended its holder.
const SUSPENDED_OFFSET: usize = 64;
const FORMAT: Format = Format::new("lease", 1);

/// The subdirectory in which the caller of a run may keep files of its own.
pub const CONTROL_DIRECTORY: &str = "plurix-control";

/// The file of the latest lease that this process has acquired.
static ACQUIRED: Mutex<Option<PathBuf>> = Mutex::new(None);

/// Another run holds the data directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "{dir} is in use by another run ({holder}); stop that run, or choose another --dir. If it was \
     killed while it was suspended, delete its {LEASE_PREFIX}* files"
)]
pub struct InUse {
    dir: PathBuf,
    holder: String,
}

/// The holder's state in a lease file, which decides how other runs react.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    /// The holder is running its job, so other runs are refused.
    Active,
    /// The holder may release the lease soon, so other runs wait.
    Ending,
}

/// This process's reservation of a data directory. It is released on drop.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) run: u64,
    path: PathBuf,
    is_active: Arc<AtomicBool>,
    stop: Sender<()>,
    renewer: Option<JoinHandle<()>>,
}

/// The outcome of waiting for a data directory.
enum Acquisition {
    Acquired(Lease),
    /// Another run keeps the directory. `holder` describes its process.
    InUse {
        holder: String,
    },
}

impl Lease {
    /// Reserves the data directory `dir` for the run with the id `run`, by creating a lease file in
    /// it. Creates `dir` if necessary. Waits for other runs that are stopping or may have crashed,
    /// and passes a message about each to `report`. Fails with [`InUse`] if another run is active,
    /// and without changing anything if the job in `dir` needs another [`version`] of Plurix.
    pub(crate) fn acquire(dir: &Path, run: u64, report: impl Fn(String)) -> Result<Self> {
        let context = || format!("cannot use --dir {}", dir.display());
        ensure!(!dir.is_file(), Directory: "{} is not a directory", dir.display());
        version::check(dir)?;
        create_or_secure(dir).with_context(context)?;
        let lease = match Self::wait_and_acquire(dir, run, report).with_context(context)? {
            Acquisition::Acquired(lease) => lease,
            Acquisition::InUse { holder } => {
                let dir = dir.to_owned();
                return Err(InUse { dir, holder }.into());
            }
        };
        // Check again, because a run that was awaited above may have created a job meanwhile.
        version::check(dir)?;
        // Ignore a failure, because `plurix clean` needs the lease even on a full disk. In a run,
        // the page server reports the full disk.
        let _ = version::record(dir);
        Ok(lease)
    }

    /// Waits until no other run has a lease file in `dir`, and then acquires the lease for `run`.
    /// Each poll removes the files whose holders (the processes that own them) have ended. Gives up
    /// if a holder keeps renewing its lease as active, or has been awaited for too long.
    fn wait_and_acquire(dir: &Path, run: u64, report: impl Fn(String)) -> io::Result<Acquisition> {
        // What the polls so far have observed of each foreign lease file, by its name.
        let mut holders = BTreeMap::new();
        loop {
            let (files_of_this_run, foreign_files) = lease_files(dir, run)?;
            if foreign_files.is_empty() {
                if let Some(lease) = Self::try_acquire(dir, run)? {
                    return Ok(Acquisition::Acquired(lease));
                }
                // Another run has tried at the same time. A random delay prevents a second
                // collision.
                thread::sleep(POLL_PERIOD * (random() % 8) as u32);
            }

            for name in foreign_files {
                let path = dir.join(&name);
                let holder = holders.entry(name).or_insert_with_key(|it| Holder::new(it));
                // Report before reading the file, because NFS can block the access to a crashed
                // host's file.
                if holder.is_report_due() {
                    report(holder.wait_message(dir));
                }
                // Page servers briefly outlive their holder, whose file must stay until they exit.
                // Once this run has a lease file here, a running server may be this run's own, and
                // so does not count.
                let has_foreign_server = || files_of_this_run.is_empty() && has_page_server(dir);
                match holder.poll(&path, has_foreign_server) {
                    // The holder has just released its lease.
                    Err(error) if is_gone(&error) => {}
                    result => result?,
                }
                if holder.keeps_directory() {
                    let holder = holder.description.clone();
                    return Ok(Acquisition::InUse { holder });
                }
            }
            thread::sleep(POLL_PERIOD);
        }
    }

    /// Makes one attempt to reserve `dir`: creates a lease file, and then lists the directory. Of
    /// two concurrent runs, at least one thus sees the other's file. Returns `None`, and removes
    /// the new file, if another run has a file. Also returns `None` if the new file has vanished.
    fn try_acquire(dir: &Path, run: u64) -> io::Result<Option<Self>> {
        let lease = Self::create(dir, run)?;
        let (files_of_this_run, foreign_files) = lease_files(dir, run)?;
        // Before the file was locked, another run may have considered it stale and removed it.
        let exists = files_of_this_run
            .iter()
            .any(|name| lease.path.ends_with(name));
        if !exists || !foreign_files.is_empty() {
            return Ok(None);
        }
        // The page servers that this process starts receive the path, and renew the lease too.
        *lock(&ACQUIRED) = Some(lease.path.canonicalize()?);
        Ok(Some(lease))
    }

    /// Creates the lease file by which the run with the id `run` reserves the data directory `dir`.
    /// The file is locked, and a new thread rewrites it periodically. Both show other runs that its
    /// holder is alive.
    fn create(dir: &Path, run: u64) -> io::Result<Self> {
        // From the name, other runs learn who holds the lease, and whether it runs on their kernel.
        let kernel = kernel_id();
        let unique = random() as u32;
        let pid = std::process::id();
        let host = fs::read_to_string("/proc/sys/kernel/hostname")?;
        let host = host.trim();
        let path = dir.join(format!(
            "{LEASE_PREFIX}{run:x}-{kernel}-{unique:x}-{pid}-{host}"
        ));
        let file = private::create(&path)?;
        // If the file system has no locks, the renewals alone protect the lease.
        let _ = file.lock();
        // Write now, to allocate the space before the job can fill the disk. If this fails, the
        // renewing thread reports the error later.
        let _ = renew(&file, LeaseState::Active);

        let is_active = Arc::new(AtomicBool::new(true));
        let (stop, stopped) = channel();
        let shared_is_active = Arc::clone(&is_active);
        let dir = dir.to_owned();
        let builder = thread::Builder::new().name("plurix-lease".to_owned());
        let renewer =
            Some(builder.spawn(move || keep_renewing(&file, &dir, &shared_is_active, &stopped))?);
        Ok(Self {
            run,
            path,
            is_active,
            stop,
            renewer,
        })
    }

    /// Sets the state that the next renewal writes to the lease file.
    pub(crate) fn set_state(&self, state: LeaseState) {
        let is_active = state == LeaseState::Active;
        self.is_active.store(is_active, Ordering::Relaxed);
    }
}

impl Drop for Lease {
    /// Releases the data directory: stops the renewals, and deletes the lease file.
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(renewer) = self.renewer.take() {
            let _ = renewer.join();
        }
        // Do not leave a version file in a directory in which no job was stored.
        if let Some(dir) = self.path.parent() {
            let _ = version::remove_if_unused(dir);
        }
        // If this fails, the next run finds the file stale and removes it.
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the environment variable that passes this process's lease to a member.
pub(crate) fn environment() -> Option<(&'static str, PathBuf)> {
    lock(&ACQUIRED).clone().map(|it| (LEASE_VARIABLE, it))
}

/// Makes this page server help to renew its parent's lease, the file that reserves the data
/// directory for the run. Ctrl-Z suspends the parent but not its page servers, so the directory is
/// still in use then. Exits the process if the lease file is removed. Does nothing if the parent
/// has passed no lease.
pub fn renew_inherited() -> Result<()> {
    let Some(path) = std::env::var_os(LEASE_VARIABLE) else {
        return Ok(());
    };
    let parent = getppid();
    // Where other hosts cannot see the file lock, also mark the lease while Slurm suspends the job,
    // so that it does not expire.
    if are_locks_hidden_from_other_hosts(Path::new(&path))? {
        record_suspensions(Path::new(&path))?;
    }

    spawn("plurix-lease", move || {
        let path = Path::new(&path);
        // The parent id changes when the parent exits, and its lease must then be left to expire.
        while getppid() == parent {
            if renew_keeping_state(path).is_err_and(|it| is_gone(&it)) {
                abort_run(path.parent().unwrap_or(path));
            }
            thread::sleep(EXPIRY / 3);
        }
    })?;
    Ok(())
}

/// Renews the lease file at `path` without overwriting its state, which only the holder knows. Any
/// change of the contents counts as a renewal.
fn renew_keeping_state(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    // Both states, "active" and "ending", have the same length.
    let end_of_state = FORMAT.wrap(ACTIVE.as_bytes()).len() as u64;
    file.write_all_at(random().to_string().as_bytes(), end_of_state)
}

/// Keeps a flag in the lease file at `path` that shows whether Slurm has suspended the job. A
/// suspended job cannot renew its lease, so hosts that cannot see its file lock either would
/// consider the lease expired. Slurm announces a suspension with SIGTSTP, and ends it with SIGCONT.
fn record_suspensions(path: &Path) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    crate::signals::on_signals([SIGTSTP, SIGCONT], move |signal| {
        let is_suspended = signal == SIGTSTP;
        let written = file.write_all_at(&[is_suspended.into()], SUSPENDED_OFFSET as u64);
        // The parent process reports a lease that cannot be written.
        let _ = written.and(file.sync_data());
    })?;
    Ok(())
}

/// Whether the mount options hide the locks on `path` from other hosts.
fn are_locks_hidden_from_other_hosts(path: &Path) -> io::Result<bool> {
    let device = path.metadata()?.dev();
    let device = format!(" {}:{} ", major(device), minor(device));
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mount = mounts.lines().find(|it| it.contains(&device));
    let mut options = mount.unwrap_or_default().split(',');
    Ok(options.any(|it| matches!(it, "localflock" | "local_lock=all" | "local_lock=flock")))
}

/// Creates the data directory `dir`, or checks that no other user can have tampered with it. If
/// `dir` also holds the user's own files, its permissions stay, and only the page servers'
/// subdirectories are made private.
fn create_or_secure(dir: &Path) -> io::Result<()> {
    // Strip a trailing slash, with which `symlink_metadata` would follow a link.
    let dir = dir.components().as_path();
    if let Some(parent) = dir.parent() {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o755).create(parent)?;
    }

    // `others` are the user's files, or those of a page server that uses `dir` itself.
    let (server_dirs, others): (Vec<String>, Vec<String>) = file_names(dir)
        .filter(|it| !is_launcher_file(it) && it != CONTROL_DIRECTORY)
        .partition(|it| it.starts_with("server-") || it.starts_with("store-"));
    if !holds_users_files(dir, &others) {
        // `secure_dir` creates a missing directory. Of an existing one, it checks the owner and
        // revokes other users' write access.
        return private::secure_dir(dir);
    }

    // The user also uses `dir` for other purposes, so leave its permissions alone.
    for path in server_dirs.iter().map(|name| dir.join(name)) {
        if path.is_dir() {
            private::secure_dir(&path)?;
        }
    }
    Ok(())
}

/// Whether `dir` is a real directory of this user that has the user's own files in it. `others`
/// names its entries, except for those of the launcher and the page servers' subdirectories.
fn holds_users_files(dir: &Path, others: &[String]) -> bool {
    // The file `cluster` shows that a page server uses `dir` itself, so `others` are its data.
    if others.is_empty() || others.iter().any(|it| it == "cluster") {
        return false;
    }
    dir.symlink_metadata()
        .is_ok_and(|it| it.is_dir() && it.uid() == geteuid().as_raw())
}

/// Kills all child processes and exits, because this process has lost its lease on the data
/// directory `dir`, which another run may now use. The children get SIGKILL, because a page server
/// that shuts down gracefully would write to the directory.
fn abort_run(dir: &Path) -> ! {
    // Linux lists the children separately for each thread.
    let tasks = Path::new("/proc/self/task");
    let read = |thread| fs::read_to_string(tasks.join(thread).join("children"));
    let children = String::from_iter(file_names(tasks).flat_map(read));
    let pid = |text: &str| Pid::from_raw(text.parse().ok()?);
    for child in children.split(' ').filter_map(pid) {
        // The child may already have exited.
        let _ = kill_process(child, Signal::KILL);
    }

    // Write directly, because `exit` does not flush the queue of the normal output.
    let problem = "has been removed, or taken over by another run; stopping";
    let _ = writeln!(io::stderr(), "error: {} {problem}", dir.display());
    std::process::exit(1)
}

/// Rewrites the lease `file` periodically, which shows other runs that the data directory `dir` is
/// still in use, until a message arrives on `stopped`. Ends the process if the file has been
/// removed, because another run may then use the directory.
fn keep_renewing(file: &File, dir: &Path, is_active: &AtomicBool, stopped: &Receiver<()>) {
    let mut has_warned = false;
    while stopped.recv_timeout(RENEW_PERIOD) == Err(RecvTimeoutError::Timeout) {
        let state = if is_active.load(Ordering::Relaxed) {
            LeaseState::Active
        } else {
            LeaseState::Ending
        };
        match renew(file, state) {
            Err(error) if is_gone(&error) => abort_run(dir),
            Err(error) if !has_warned => {
                has_warned = true;
                let dir = dir.display();
                tracing::warn!(target: "plurix::progress", "cannot renew the lease on {dir}: {error}");
            }
            _ => {}
        }
    }
}

/// Renews the lease `file` by writing `state` and a random number to it. Other runs see from the
/// changing contents that its holder is alive. Fails with `NotFound` if the file has been removed.
fn renew(file: &File, state: LeaseState) -> io::Result<()> {
    if file.metadata()?.nlink() == 0 {
        return Err(io::ErrorKind::NotFound.into());
    }
    let state = match state {
        LeaseState::Active => ACTIVE,
        LeaseState::Ending => "ending",
    };
    let text = format!("{state} {:016x}\n", random());
    // Write through a duplicate that is closed immediately, because a close makes NFS send the data
    // to the server. On a local disk, this costs nothing.
    file.try_clone()?
        .write_all_at(&FORMAT.wrap(text.as_bytes()), 0)
}

/// What has been observed of a lease of another run. Durations count polls, so that a stalled file
/// server does not make the lease expire.
#[derive(Debug, Default)]
struct Holder {
    description: String,
    /// Whether the holder runs on this kernel, so that its lock is certain to be visible.
    is_on_this_host: bool,
    contents: Option<Vec<u8>>,
    /// Number of consecutive renewals as an active holder.
    active_renewals: u32,
    waited: Duration,
    /// The value of `waited` at the latest renewal.
    renewed_at: Duration,
}

impl Holder {
    fn new(name: &str) -> Self {
        let (kernel, description) = parse_name(name).unwrap_or_default();
        Self {
            description,
            is_on_this_host: kernel == kernel_id(),
            ..Self::default()
        }
    }

    /// Whether this is the one poll at which the user is informed of the wait: the first poll for a
    /// holder on another host, and a later one for a holder on this host.
    fn is_report_due(&self) -> bool {
        if self.is_on_this_host {
            self.waited == REPORT_AFTER
        } else {
            self.waited.is_zero()
        }
    }

    fn wait_message(&self, dir: &Path) -> String {
        let (dir, holder) = (dir.display(), &self.description);
        format!("{dir} is held by {holder}; waiting in case it has failed or is stopping")
    }

    /// Whether further waiting is futile, because the holder is active or has taken too long.
    fn keeps_directory(&self) -> bool {
        self.active_renewals >= RENEWALS_MAX || self.waited > WAIT_MAX
    }

    /// Polls the lease file of another run at `path` once: counts its renewals, and removes it if
    /// its holder (the process that owns it) has ended. The file stays while `has_running_server`
    /// reports that the holder's page servers still run.
    fn poll(&mut self, path: &Path, has_running_server: impl Fn() -> bool) -> io::Result<()> {
        self.waited += POLL_PERIOD;
        // `NONBLOCK` keeps a FIFO from blocking.
        let mut file = private::open_with(path, OFlags::RDONLY | OFlags::NONBLOCK)?;
        let mut contents = Vec::new();
        file.read_to_end(&mut contents)?;
        // The holder's page servers set this byte while Slurm has suspended their job.
        let is_suspended = contents.get(SUSPENDED_OFFSET) == Some(&1);
        self.record_any_renewal(contents)?;
        if self.has_ended(&file, is_suspended) && !has_running_server() {
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Whether the holder has ended, judging by its lock on the lease `file` and by its renewals.
    fn has_ended(&self, file: &File, is_suspended: bool) -> bool {
        match file.try_lock_shared() {
            // A live holder keeps the file locked.
            Err(TryLockError::WouldBlock) => false,
            Ok(()) if self.is_on_this_host => true,
            // The lock of another host may be invisible here, so rely on the renewals. A suspended
            // holder cannot renew, and so does not expire.
            _ => !is_suspended && self.waited - self.renewed_at > EXPIRY,
        }
    }

    /// Compares the `contents` of another run's lease file with those of the previous poll. Any
    /// change is a renewal, which shows that the run is alive. Counts the consecutive renewals in
    /// which the run declares itself active. Fails if the file has another format.
    fn record_any_renewal(&mut self, contents: Vec<u8>) -> io::Result<()> {
        let is_active = match FORMAT.payload(&contents) {
            Ok(state) => state.starts_with(ACTIVE.as_bytes()),
            // The run has not written the file yet.
            Err(FormatError::Damaged(_)) => false,
            Err(error) => return Err(io::Error::other(error)),
        };
        if self.contents.as_ref().is_some_and(|it| *it != contents) {
            self.active_renewals = if is_active {
                self.active_renewals + 1
            } else {
                0
            };
            self.renewed_at = self.waited;
        }
        self.contents = Some(contents);
        Ok(())
    }
}

/// Returns the kernel id and a description of the holder, if `name` is that of a lease file.
fn parse_name(name: &str) -> Option<(&str, String)> {
    let parts: Vec<_> = name.strip_prefix(LEASE_PREFIX)?.splitn(5, '-').collect();
    let [_run, kernel, _unique, pid, host] = parts.try_into().ok()?;
    let pid: u32 = pid.parse().ok()?;
    Some((kernel, format!("process {pid} on host {host}")))
}

/// Returns the names of the lease files of `run`, and of those of other runs.
fn lease_files(dir: &Path, run: u64) -> io::Result<(Vec<String>, Vec<String>)> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    let names = entries.iter().flat_map(|it| it.file_name().into_string());
    let own = format!("{LEASE_PREFIX}{run:x}-");
    let leases = names.filter(|it| parse_name(it).is_some());
    Ok(leases.partition(|it| it.starts_with(&own)))
}

/// Returns the number of lease files in `dir`, or 0 if it cannot be read.
#[must_use]
pub fn holders(dir: &Path) -> usize {
    lease_files(dir, 0).map_or(0, |(own, others)| own.len() + others.len())
}

/// Whether a page server has locked `dir` or one of its subdirectories.
fn has_page_server(dir: &Path) -> bool {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.map(|it| it.path()).chain([dir.to_owned()]);
    let mut locks = dirs.flat_map(|it| private::open_with(&it.join(LOCK_FILE), OFlags::NONBLOCK));
    locks.any(|it| matches!(it.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Identifies the running kernel. Without a boot id, no two results are equal.
fn kernel_id() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    boot.map_or_else(|_| random().to_string(), |it| it.trim().replace('-', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_of_another_version_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, Format::new("lease", 99).wrap(&[])).unwrap();
        let observed = Holder::default().poll(file.path(), || false);
        assert!(observed.unwrap_err().downcast::<FormatError>().is_ok());
    }

    #[test]
    fn lease_of_another_host_expires_only_if_unlocked_and_not_renewed() {
        let dir = tempfile::tempdir().unwrap();
        let name = "lease-1-2-3-4-node-5";
        let path = dir.path().join(name);
        let mut holder = Holder::new(name);
        let file = private::create(&path).unwrap();
        let mut survives = |time: Duration| {
            for _ in 0..time.as_millis() / POLL_PERIOD.as_millis() {
                let _ = holder.poll(&path, || false);
            }
            path.exists()
        };
        for _ in 0..4 {
            renew(&file, LeaseState::Active).unwrap();
            assert!(survives(EXPIRY / 2), "the lock may be invisible");
        }
        file.write_all_at(&[1], SUSPENDED_OFFSET as u64).unwrap();
        assert!(survives(EXPIRY * 2), "the holder is suspended");
        file.set_len(0).unwrap();
        file.lock().unwrap();
        assert!(survives(EXPIRY * 2), "the holder may be suspended");
        file.unlock().unwrap();
        assert!(!survives(POLL_PERIOD));
        assert!(is_gone(&renew(&file, LeaseState::Active).unwrap_err()));
    }
}
