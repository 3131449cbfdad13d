//! Returns the program's files to their state at a checkpoint.
//!
//! A rollback [reads the log](log), [scans](scan) the disk for the objects of the change set,
//! [plans](conflict_plan) what to do with each, and lets the inventory check all other files. Only
//! then does it [apply] the plan.
//!
//! The *job* is the checkpointed program, and an *execution* is one run of it. The *recorder*
//! writes the job's changes to the *undo log* (`journal`), and keeps old contents in hidden *backup
//! directories*. The *change set* is the state that the log's records describe. The log's *lease*
//! is a recorded period in which this host may change files.
//!
//! The *inventory* (`catalog`) lists the files that the program needs at a checkpoint. `Recovery`
//! checks them, and re-creates missing ones from the checkpoint. `root` is the job's working
//! directory, and `host` stores the log and shows warnings. A *shared log* is a file that the job
//! and other processes append to, and that a rollback therefore leaves in place.

mod apply;
mod conflict_copies;
pub(crate) mod conflict_plan;
mod entry_plan;
mod file_verdict;
mod identify;
mod log;
mod lost_records;
mod other_users;
mod own_appends;
pub(crate) mod scan;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use self::conflict_copies::conflict_name;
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
    Snapshot, backup, nfs, outside_commands,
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
    /// [`Error::Incompatible`] if this host does not see the files, if other processes have
    /// changed them, or if the program would repeat [tasks outside the job](crate::OutsideWork).
    /// The files are then unchanged.
    pub fn roll_back(
        root: Root,
        host: Arc<dyn Host>,
        policy: &Policy,
        checkpoint: Option<Checkpoint<'_>>,
        environment: &[OsString],
    ) -> Result<Self> {
        // The start of the job is treated as a checkpoint without files.
        let is_job_start = checkpoint.is_none();
        let (open, writable) = match &checkpoint {
            Some(checkpoint) => (checkpoint.open, checkpoint.writable),
            None => (&[][..], &[][..]),
        };
        let snapshot = match &checkpoint {
            Some(checkpoint) => checkpoint.snapshot,
            None => &Snapshot {
                catalog: Catalog::new(&root, environment),
                ..Snapshot::default()
            },
        };

        refresh_nfs_cache(&root, open, snapshot);
        // Refuse to resume from an outdated copy of the job's `--dir`.
        Recovery::check_log_is_latest(&root, policy, snapshot)?;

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
        outside_commands::warn(&context, &log.notes);
        let mut restored_root = root.clone();
        if let Some(checkpoint) = checkpoint {
            // A shell may have truncated the files on standard output and standard error.
            recovery.refill_outputs(&root, checkpoint.pages)?;
            // Substitutes are in-memory copies of the files that cannot be put in place.
            restored_root.substitutes = recovery.restore_missing(&context, checkpoint.pages)?;
        }

        // Start recording, with the state that the checkpoint and the log have preserved.
        let scratch_space = snapshot.catalog.scratch_space.clone();
        let recorder = Recorder::new(restored_root, host, journal, policy, scratch_space)?;
        let mut files = Self::new(recorder);
        files.publish_root_if_moved_from(old_root_path)?;
        // Hand the updated inventory to `files`, as the basis of the next checkpoint.
        recovery.finish(&mut files, policy, &snapshot.catalog);
        files.restore_bookkeeping(snapshot);
        files.adopt_log(log)?;
        files.check_reads_of_shared_logs(&snapshot.catalog)?;

        // Protect the files that can change or vanish without an intercepted call.
        snapshot
            .catalog
            .open_databases()
            .retain_write_ahead_logs(&files.recorder)?;
        if is_job_start {
            // Staged files are those that the user has put into `TMPDIR` before the job's start.
            files.inventory.lock().add_staged(&files.recorder)?;
        }
        files.save_mapped_in_full(writable)?;
        Ok(files)
    }

    /// Reports the path of the job's directory to the host, if the rollback has moved the directory
    /// from `old_path`.
    fn publish_root_if_moved_from(&mut self, old_path: Option<PathBuf>) -> Result<()> {
        self.root_path = old_path;
        self.publish_root()
    }

    /// Fails if a file that the program has open for reading is a shared log in which it must not
    /// see its lines about rolled-back work.
    fn check_reads_of_shared_logs(&self, catalog: &Catalog) -> Result<()> {
        for location in catalog.files_open_for_reading() {
            self.check_read(&self.root.resolve(location))?;
        }
        Ok(())
    }

    /// Saves the contents of the files that are mapped `writable`, without reusing earlier backups.
    fn save_mapped_in_full(&self, writable: &[&Location]) -> Result<()> {
        let (no_earlier_backups, no_unchanged_bytes) = (ChangeSet::default(), BTreeMap::new());
        self.save_mapped(
            writable.iter().copied(),
            &no_earlier_backups,
            &no_unchanged_bytes,
        )
    }

    /// Restores the bookkeeping that a checkpoint has stored in `snapshot`, after the files have
    /// been rolled back to that checkpoint.
    fn restore_bookkeeping(&mut self, snapshot: &Snapshot) {
        self.set_has_protected_mapping(snapshot.has_protected_mapping);
        // The program may remember paths that the job's directory no longer has.
        if let Some(current) = &self.root_path {
            self.former_paths = snapshot.paths.iter().map(Into::into).collect();
            self.former_paths.retain(|path| path != current);
        }

        // Older checkpoints still need their backup directories.
        for (position, directory) in snapshot.backups.iter().cloned() {
            self.recorder.backups.adopt(&self.root, directory, position);
        }

        let state = &mut *self.recorder.state();
        // An earlier rollback could not delete these directories. They count as absent until the
        // program repeats its `mkdir`.
        *self.recorder.hidden_files.retained_directories() = snapshot.retained_directories.clone();
        // For a file with a hard link in a temporary directory, the anchor is its name elsewhere.
        // Anchors are indexed by inode number, which a restore may change, so look it up again.
        for anchor in &snapshot.anchors {
            if let Some(id) = file_id_at(&self.root, anchor) {
                state.hard_links.anchors.insert(id.inode, anchor.clone());
            }
        }
        // These filters drop the lines that the program appends to a shared log a second time.
        for (location, filter) in &snapshot.replays {
            if let Some(id) = self.id_of_log_to_filter(location) {
                self.recorder
                    .shared_logs
                    .restore(id, location.clone(), filter.clone());
            }
        }
    }

    /// Deletes the backup directories in the undo `log`, which the rollback has made obsolete. Then
    /// informs the new recorder whether a file server has lost writes, and which changes rollbacks
    /// have left in place.
    fn adopt_log(&self, log: Log) -> Result<()> {
        for directory in &log.backups {
            backup::delete(&self.root.resolve(directory));
        }

        // A file server that has lost writes may be short of space because of the backups. With
        // `is_cautious`, the recorder watches each write to a server that holds backups.
        let is_writes_lost = |note: &Note| matches!(note, Note::WritesLost);
        self.recorder.state().space.is_cautious = log.notes.iter().any(is_writes_lost);

        self.expect_repeated_changes(log.leftovers)
    }

    /// Informs the recorder of the job's changes that rollbacks have left in place (`leftovers`),
    /// because the restored program will repeat them. Its repeated `mkdir` must then succeed, and
    /// its repeated appends to a shared log must be dropped.
    fn expect_repeated_changes(&self, leftovers: Vec<Leftovers>) -> Result<()> {
        let state = &mut *self.recorder.state();
        for leftover in leftovers {
            // These directories appear to be absent until the program repeats its `mkdir`.
            self.recorder
                .hidden_files
                .retained_directories()
                .extend(leftover.directories);
            for (location, range, checksum) in leftover.appends {
                self.expect_repeated_append(location, range, checksum)?;
            }
        }
        // A `--shared` directory is never rolled back, so the program sees it as it is.
        let shared_paths = &self.recorder.shared_paths;
        self.recorder
            .hidden_files
            .retained_directories()
            .retain(|directory| !shared_paths.contains(directory));
        // Other processes are known to write to the shared logs. For such a contended file, the
        // recorder syncs each record before the write, so that the job's bytes stay identifiable.
        for id in self.recorder.shared_logs.ids() {
            state.other_writers.mark_contended(id);
        }
        Ok(())
    }

    /// Has the recorder drop the repetition of an append, whose bytes are in `range` of the shared
    /// log at `location`. Does nothing if that log has been deleted or rotated since.
    fn expect_repeated_append(
        &self,
        location: Location,
        range: Range<u64>,
        checksum: u32,
    ) -> Result<()> {
        if let Some(id) = self.id_of_log_to_filter(&location)
            && let Some(bytes) = read_append(&self.root, &location, range, checksum)?
        {
            self.recorder.shared_logs.expect(id, location, &bytes);
        }
        Ok(())
    }

    /// Returns the identity of the shared log at `location`, unless the file is missing, or the
    /// user has exempted it from rollbacks with `--shared`.
    fn id_of_log_to_filter(&self, location: &Location) -> Option<FileId> {
        if self.recorder.shared_paths.contains(location) {
            return None;
        }
        file_id_at(&self.root, location)
    }
}

/// Refreshes this host's NFS cache, which may predate the job's changes on another host, for the
/// `open` files, those that `snapshot` lists, and the hidden file with the undo log's position.
fn refresh_nfs_cache(root: &Root, open: &[&Location], snapshot: &Snapshot) {
    let marker = root.history.marker();
    let used_files = open.iter().copied().chain(snapshot.catalog.files());
    nfs::revalidate_all(root, used_files.chain([&marker]));
}

/// Deletes the `.nfsXXXX` names of the files that the program had deleted, but still had open, at
/// the checkpoint of `snapshot`. An NFS client removes such a name when the file is closed, which a
/// failed host never does.
fn delete_nfs_leftovers(root: &Root, snapshot: &Snapshot) {
    // `hidden` lists these deleted files. Their `.nfsXXXX` names are found by inode number.
    for (inode, location) in &snapshot.hidden {
        let directory = location.parent();
        let path = root.resolve(&directory);
        nfs::delete_silly_renamed(&path, |found| found == *inode);
        if directory.is_hidden() {
            // The file was in a backup directory, whose deletion the `.nfsXXXX` name may have
            // prevented. Retry that, which fails harmlessly if backups remain. `keeping_time`
            // preserves the modification time of the parent, which the user can see.
            let _ = backup::keeping_time(&path, || std::fs::remove_dir(&path));
        }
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
fn file_id_at(root: &Root, location: &Location) -> Option<FileId> {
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
    // Examine everything before the first change, so that a conflict leaves all files as they are.
    let mut log = read_log(context)?;
    let mut recovery = Recovery::new(context, &log)?;
    let changes = std::mem::take(&mut log.changes);
    let mut scan = Scan::new(context.root, changes, &recovery.catalog)?;
    delete_nfs_leftovers(context.root, context.snapshot);
    let plan = Plan::new(context, &scan, &recovery)?;
    if plan.has_transient_conflict && started_at.elapsed() < IN_USE_TIMEOUT {
        return Err(Error::Busy);
    }

    // Add the conflicts of the inventory's files, and stop unless `--on-conflict` accepts them.
    let mut conflicts = plan.conflicts.clone();
    conflicts.extend(recovery.check_files(context, &scan, &plan, open)?);
    let must_stop = !conflicts.is_empty() && context.policy.on_conflict == OnConflict::Stop;
    // `Mutant::LateConflict` is a deliberate bug for tests, which stops only at the end.
    if must_stop && !Mutant::LateConflict.is_active() {
        return Err(context.policy.refusal(&conflicts));
    }
    warn_of_accepted_risks(context.host, &conflicts, &plan);

    // The scan has reconstructed records that it assumes lost with the previous host. They are
    // logged only now, because after a refusal that host could still supply the real ones.
    for record in std::mem::take(&mut scan.inferred_records) {
        context.journal.append(&record);
    }
    // Delete the outdated temporary files that an earlier execution has left on this host.
    recovery.catalog.clean_up_scratch_copies(context, &scan)?;
    // A node without an `id` is not a changed object, but only a directory on the path to one.
    let has_changes = scan.changes.iter().any(|(_, node)| node.id.is_some());
    if has_changes {
        apply_and_record(context, scan, plan, &mut log)?;
    }
    // Without the deliberate bug `Mutant::LateConflict`, `must_stop` has already returned above.
    if must_stop {
        return Err(context.policy.refusal(&conflicts));
    }
    Ok((log, recovery))
}

/// Reads the changes since the checkpoint from the undo log. Fails if they cannot be undone.
fn read_log(context: &Context<'_>) -> Result<Log> {
    // An earlier attempt of this rollback may have changed files. Log the attempt's end, and
    // write out its records, so that they are read too.
    context.journal.end_lease();
    context.journal.send_queued()?;

    let mut log = Log::read(context.host, context.snapshot.log_position)?;
    // The recorder gives up (forfeits) its backups if they need too much space.
    if log.changes.is_forfeited {
        let text = "cannot roll back the program's files, because there was no space to record \
                    their old contents; start over with a new --dir";
        return Err(Error::Incompatible(text.to_owned()));
    }
    outside_commands::check(context, &log.notes)?;
    // The user may have renamed the files on standard output and standard error since.
    log.add_present_output_names(context.root);
    Ok(log)
}

/// Warns of the `conflicts` despite which a rollback continues, and of the shared logs in `plan`
/// that may get duplicate lines.
fn warn_of_accepted_risks(host: &dyn Host, conflicts: &[String], plan: &Plan) {
    if !conflicts.is_empty() {
        host.warn(format!(
            "continuing because of --on-conflict: {}",
            summarize(conflicts)
        ));
    }
    if let Some(logs) = name_first(&plan.incomplete_logs) {
        host.warn(format!(
            "other processes also write to {logs}, so the last lines that the program appended \
             before its host was lost may appear twice"
        ));
    }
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
    journal.end_lease();
    journal.append(&Record::RolledBack(
        snapshot.log_position,
        applied.leftovers.clone(),
    ));
    journal.sync()?;
    log.leftovers.push(applied.leftovers);
    log.backups.extend(applied.staging_directories);
    Ok(())
}
