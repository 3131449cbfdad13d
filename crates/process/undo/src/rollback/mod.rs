//! Returns the program's files to their state at a checkpoint.
//!
//! A rollback [reads the log](log), [scans](scan) the disk for the objects of the change set,
//! [plans](plan) what to do with each, and lets the inventory check all other files. Only then does
//! it [apply] the plan.

mod apply;
mod conflict_copies;
pub(crate) mod conflict_plan;
mod file_verdict;
mod identify;
mod log;
mod other_users;
mod own_appends;
pub(crate) mod scan;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use self::log::Log;
use crate::error::Context as _;
use crate::inventory::{Catalog, Recovery};
use crate::log::change_set::ChangeSet;
use crate::log::journal::Journal;
use crate::log::record::{Leftovers, Note, Record};
use crate::mutant::Mutant;
use crate::shared_paths::{SharedPaths, summarize};
use crate::warnings::name_first;
use crate::{
    Error, FileId, Files, Host, LoadPages, Location, OnConflict, Policy, Recorder, Result, Root,
    Snapshot, backup, nfs,
};
use conflict_plan::Plan;
use scan::Scan;

/// Time for other processes to close the files, and for the failed execution to exit.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 3 });
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of further attempts after other processes have interfered.
const RETRIES_MAX: u32 = 100;

/// The checkpoint that a rollback returns to.
pub struct Checkpoint<'a> {
    /// The result of [`Files::checkpoint`].
    pub snapshot: &'a Snapshot,
    /// The named files that the program has open or mapped, and its working directory.
    pub open: &'a [&'a Location],
    /// The files that the program can change through a mapping.
    pub writable: &'a [&'a Location],
    /// The source of the pages that [`crate::Inventory::take_pages`] has reported.
    pub pages: &'a mut LoadPages<'a>,
}

/// What all stages of a rollback use.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) root: &'a Root,
    pub(crate) host: &'a dyn Host,
    pub(crate) journal: &'a Journal,
    pub(crate) policy: &'a Policy,
    pub(crate) shared_paths: &'a SharedPaths,
    pub(crate) snapshot: &'a Snapshot,
}

impl Files {
    /// Returns the job's files to their state at `checkpoint`, or at the start of the job if that
    /// is `None`, and starts to record changes again. `environment` is that of the program, and
    /// names its temporary directories.
    ///
    /// # Errors
    /// [`Error::Incompatible`] if this host does not see the files, or if other processes have
    /// changed them. The files are then unchanged.
    pub fn roll_back(
        root: Root,
        host: Arc<dyn Host>,
        policy: &Policy,
        checkpoint: Option<Checkpoint<'_>>,
        environment: &[OsString],
    ) -> Result<Self> {
        let is_job_start = checkpoint.is_none();
        let open = checkpoint.as_ref().map_or(&[][..], |it| it.open);
        let writable = checkpoint.as_ref().map_or(&[][..], |it| it.writable);
        let snapshot = match &checkpoint {
            Some(checkpoint) => checkpoint.snapshot,
            None => &Snapshot {
                catalog: Catalog::new(&root, environment),
                ..Snapshot::default()
            },
        };

        // This host's NFS cache may predate the job's changes on another host, so refresh it. The
        // marker is a hidden file that reveals whether the undo log is an outdated copy.
        let marker = root.history.marker();
        let used_files = open.iter().copied().chain(snapshot.catalog.files());
        nfs::revalidate_all(&root, used_files.chain([&marker]));
        Recovery::check_marker(&root, policy, snapshot)?;

        let journal = Arc::new(Journal::open(&root, &host)?);
        let shared_paths = SharedPaths::new(&root, policy);
        let context = Context {
            root: &root,
            host: &*host,
            journal: &journal,
            policy,
            shared_paths: &shared_paths,
            snapshot,
        };
        // Undo the logged changes, and then restore the files whose contents the checkpoint has.
        let old_root_path = root.path();
        let (log, mut recovery) = undo_with_retries(&context, open)?;
        let mut restored_root = root.clone();
        if let Some(checkpoint) = checkpoint {
            recovery.refill_outputs(&root, checkpoint.pages)?;
            restored_root.substitutes = recovery.restore_missing(&context, checkpoint.pages)?;
        }

        // Start recording, with the state that the checkpoint and the log have preserved.
        let scratch_space = snapshot.catalog.scratch_space.clone();
        let recorder = Recorder::new(restored_root, host, journal, policy, scratch_space)?;
        let mut files = Self::new(recorder);
        // If the rollback has moved the job's directory, `publish_root` reports the new path.
        files.root_path = old_root_path;
        files.publish_root()?;
        recovery.finish(&mut files, policy, &snapshot.catalog);
        files.adopt_snapshot(snapshot);
        files.adopt_log(log, snapshot.log_position)?;
        files.retain_write_ahead_logs(&snapshot.catalog)?;
        if is_job_start {
            // Add the files that are already in `TMPDIR`, so that they move with the job.
            files.add_staged()?;
        }
        // Stores to a mapping are not intercepted, so save those files before the program runs.
        // There are no earlier backups to reuse, hence the empty arguments.
        files.save_mapped(
            writable.iter().copied(),
            &ChangeSet::default(),
            &BTreeMap::new(),
        )?;
        Ok(files)
    }

    /// Restores the bookkeeping that a checkpoint has stored in `snapshot`, after the files have
    /// been rolled back to that checkpoint.
    fn adopt_snapshot(&mut self, snapshot: &Snapshot) {
        self.has_protected_mapping = snapshot.has_protected_mapping;
        // The program may remember paths that the job's directory no longer has.
        if let Some(current) = &self.root_path {
            self.former_paths = snapshot.paths.iter().map(Into::into).collect();
            self.former_paths.retain(|path| path != current);
        }

        let state = &mut *self.recorder.state();
        // An earlier rollback could not delete these directories. They count as absent until the
        // program repeats its `mkdir`.
        state.retained_directories = snapshot.retained_directories.clone();
        // An anchor is a hard link outside scratch space to a file inside it. The files may have
        // new inodes, so they are looked up by name.
        for anchor in &snapshot.anchors {
            if let Some(id) = identify(&self.root, anchor) {
                state.hard_links.anchors.insert(id.inode, anchor.clone());
            }
        }
        // These filters drop the lines that the program appends to a shared log a second time.
        for (location, filter) in &snapshot.replays {
            if let Some(id) = identify(&self.root, location) {
                state
                    .shared_logs
                    .restore(id, location.clone(), filter.clone());
            }
        }
    }

    /// Prepares the recorder after a rollback to the checkpoint at log position `position`. It
    /// takes over the backup directories that older checkpoints need, and deletes the later ones.
    /// It also learns which of the job's changes have stayed because other processes depend on
    /// them, since the program is about to repeat these changes.
    fn adopt_log(&self, log: Log, position: u64) -> Result<()> {
        for (recorded_at, location) in log.backups {
            if recorded_at < position {
                self.recorder
                    .backups
                    .adopt(&self.root, location, recorded_at);
            } else {
                backup::delete(&self.root.resolve(&location));
            }
        }

        let state = &mut *self.recorder.state();
        // If a file server has rejected writes before, possibly for lack of space, expect that
        // again.
        state.space.is_cautious = log
            .notes
            .iter()
            .any(|note| matches!(note, Note::WritesLost));
        // The program's repeated `mkdir` must succeed, and its repeated appends must be dropped.
        for Leftovers {
            appends,
            directories,
        } in log.leftovers
        {
            state.retained_directories.extend(directories);
            for (location, range, checksum) in appends {
                if let Some(id) = identify(&self.root, &location)
                    && let Some(bytes) = read_append(&self.root, &location, range, checksum)?
                {
                    state.shared_logs.expect(id, location, &bytes);
                }
            }
        }
        // A `--shared` directory is never rolled back, so the program sees it as it is.
        let shared_paths = &self.recorder.shared_paths;
        state
            .retained_directories
            .retain(|directory| !shared_paths.contains(directory));
        // Other processes are known to write to these files.
        for id in state.shared_logs.ids() {
            state.neighbors.mark_contended(id);
        }
        Ok(())
    }
}

/// Returns the error for a backup that a rollback needs.
fn missing_backup(root: &Root, backup: &Location) -> Error {
    Error::Incompatible(format!(
        "cannot roll back the program's files, because the backup {} was deleted or replaced; put \
         it back, or start over with a new --dir",
        root.describe(backup)
    ))
}

/// Returns the identity of the object at `location`, if there is one.
fn identify(root: &Root, location: &Location) -> Option<FileId> {
    Some(root.stat(location).ok()??.id)
}

/// Reads the bytes that the job has appended to the file at `location`. Returns `None` if `range`
/// no longer has their `checksum`, because the file has been rotated.
fn read_append(
    root: &Root,
    location: &Location,
    range: Range<u64>,
    checksum: u32,
) -> Result<Option<Vec<u8>>> {
    let bytes = match root.read(location, range) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read.context(format_args!("read {}", root.describe(location)))?,
    };
    let is_intact = !bytes.is_empty() && crc32fast::hash(&bytes) == checksum;
    Ok(is_intact.then_some(bytes))
}

/// Undoes the job's changes since the checkpoint, at which the program had the `open` files. Starts
/// over, up to `RETRIES_MAX` times, if another process changes or uses a file meanwhile.
fn undo_with_retries(context: &Context<'_>, open: &[&Location]) -> Result<(Log, Recovery)> {
    let started_at = Instant::now();
    for _ in 0..=RETRIES_MAX {
        match undo_once(context, open, started_at) {
            Err(Error::Busy) => std::thread::sleep(RETRY_PAUSE),
            result => return result,
        }
    }
    let text = "cannot roll back the program's files, because other processes keep changing them; \
                try again, or exempt them with --shared";
    Err(Error::Incompatible(text.to_owned()))
}

/// Makes one attempt to undo the job's changes since the checkpoint: reads the undo log, finds the
/// files on disk, plans, checks for conflicts with other processes, and applies the plan. `open`
/// are the files that the program had open, and `started_at` is the time of the first attempt.
///
/// # Errors
/// [`Error::Busy`] if another process has interfered, and the next attempt may succeed.
fn undo_once(
    context: &Context<'_>,
    open: &[&Location],
    started_at: Instant,
) -> Result<(Log, Recovery)> {
    let Context {
        root,
        host,
        journal,
        policy,
        snapshot,
        ..
    } = *context;
    // End the previous attempt's period of changes and write out its records, so that they are read
    // below.
    journal.release();
    journal.flush()?;
    let mut log = Log::read(host, snapshot.log_position)?;
    if log.changes.is_forfeited {
        let text = "cannot roll back the program's files, because there was no space to record \
                    their old contents; start over with a new --dir";
        return Err(Error::Incompatible(text.to_owned()));
    }
    log.follow_outputs(root);

    // Examine everything before the first change, so that a conflict leaves all files as they are.
    let mut recovery = Recovery::new(context, &log)?;
    let mut scan = Scan::new(root, std::mem::take(&mut log.changes), &recovery, snapshot)?;
    let plan = Plan::new(context, &scan, &recovery)?;
    // Another process has a file open. Retry for a while, because it may close the file.
    if plan.may_improve && started_at.elapsed() < IN_USE_TIMEOUT {
        return Err(Error::Busy);
    }
    let mut conflicts = plan.conflicts.clone();
    conflicts.extend(recovery.check(context, &scan, &plan, open)?);
    let must_stop = !conflicts.is_empty() && policy.on_conflict == OnConflict::Stop;
    // Stop before any change. `Mutant::LateConflict` is a deliberate bug that only tests enable.
    if must_stop && !Mutant::LateConflict.is_active() {
        return Err(policy.refusal(&conflicts));
    }
    if !conflicts.is_empty() {
        host.warn(format!(
            "continuing because of --on-conflict: {}",
            summarize(&conflicts)
        ));
    }
    if let Some(logs) = name_first(&plan.incomplete_logs) {
        host.warn(format!(
            "other processes also write to {logs}, so the last lines that the program appended \
             before its host was lost may appear twice"
        ));
    }

    // The findings replace records that the scan assumes lost with the previous host. They are
    // logged only now, because after a refusal that host could still supply the real ones.
    for finding in std::mem::take(&mut scan.findings) {
        journal.append(&finding);
    }
    // Delete outdated scratch files on this host, and log those that remain on the previous one.
    recovery.change_host(context, &scan)?;
    // A node without an identity is only a directory on some path.
    let has_changes = scan.changes.iter().any(|(_, node)| node.id.is_some());
    if has_changes {
        apply_and_record(context, scan, plan, &mut log)?;
    }
    // Only `Mutant::LateConflict` gets here with a reason to stop.
    if must_stop {
        return Err(policy.refusal(&conflicts));
    }
    Ok((log, recovery))
}

/// Applies `plan`, and logs durably that the changes since the checkpoint are undone, so that no
/// later rollback undoes them again. Adds to `log` the changes that have stayed in place, and the
/// rollback's own temporary directories, for `adopt_log` to process.
fn apply_and_record(context: &Context<'_>, scan: Scan, plan: Plan, log: &mut Log) -> Result<()> {
    let Context {
        journal, snapshot, ..
    } = *context;
    let applied = apply::apply(context, scan, plan)?;
    // Log that this process has stopped changing files.
    journal.release();
    journal.append(&Record::RolledBack(
        snapshot.log_position,
        applied.leftovers.clone(),
    ));
    journal.sync()?;
    log.leftovers.push(applied.leftovers);
    // `adopt_log` deletes the directories whose log position follows the checkpoint, which
    // `u64::MAX` always does.
    log.backups.extend(
        applied
            .staging_directories
            .into_iter()
            .map(|directory| (u64::MAX, directory)),
    );
    Ok(())
}
