//! Returns the program's files to their state at a checkpoint.
//!
//! A rollback [scans](scan) the disk for the objects of the change set, [plans](plan) what to do
//! with each, and lets the inventory check all other files. Only then does it [apply] the plan.

mod apply;
pub(crate) mod plan;
pub(crate) mod scan;

use std::ffi::OsString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::Context as _;
use crate::inventory::{Catalog, Recovery};
use crate::log::change_set::ChangeSet;
use crate::log::journal::{self, Journal};
use crate::log::record::{Leftovers, Note, Record};
use crate::mutant::Mutant;
use crate::policy::SharedPaths;
use crate::{
    Error, Files, Host, LoadPages, Location, OnConflict, Policy, Recorder, Replay, Result, Root,
    Snapshot, nfs,
};
use plan::Plan;
use scan::Scan;

/// Time for other processes to close the files, and for the failed execution to exit.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 3 });
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const ATTEMPTS_MAX: u32 = 100;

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

/// The log, as a rollback to one checkpoint sees it.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// The changes since the checkpoint that no earlier rollback has undone.
    pub(crate) changes: ChangeSet,
    pub(crate) notes: Vec<Note>,
    leftovers: Vec<Leftovers>,
    /// All backup directories, with the positions of their records.
    backups: Vec<(u64, Location)>,
}

impl Log {
    fn read(host: &dyn Host, start: u64) -> Result<Self> {
        let (mut log, mut records) = (Self::default(), Vec::<(u64, Record)>::new());
        journal::read(&mut |end| host.entry_before(end), |position, record| {
            if let Record::BackupDirectory(location) = &record {
                log.backups.push((position, location.clone()));
            }
            match record {
                _ if position < start => {}
                Record::Note(note) => log.notes.push(note),
                Record::RolledBack(first, leftovers) => {
                    records.truncate(records.partition_point(|it| it.0 < first));
                    log.leftovers.push(leftovers);
                }
                record => records.push((position, record)),
            }
        })?;
        records.into_iter().for_each(|it| log.changes.apply(it.1));
        Ok(log)
    }

    /// Adds the names that the user has given to output files.
    fn follow_outputs(&mut self, root: &Root) {
        for output in root.outputs.iter().flatten() {
            let recorded = self.changes.claimed().filter(|it| it.1.sharing.is_output);
            let id = recorded
                .filter_map(|it| it.1.id)
                .find(|it| it.is_same_inode(output.id));
            if let Some((id, location)) = id.zip(output.location(root))
                && !self.changes.is_pending(&location)
            {
                self.changes
                    .apply(Record::Found(id, libc::S_IFREG, Some(location)));
            }
        }
    }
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
    /// Returns the files to their state at `checkpoint`, or at the start of the job.
    /// `environment` is that of the program.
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
        let (open, writable) = checkpoint
            .as_ref()
            .map(|it| (it.open, it.writable))
            .unwrap_or_default();
        let snapshot = match &checkpoint {
            Some(it) => it.snapshot,
            None => &Snapshot {
                catalog: Catalog::new(&root, environment),
                ..Snapshot::default()
            },
        };
        let marker = root.history.marker();
        nfs::revalidate_all(
            &root,
            open.iter()
                .copied()
                .chain(snapshot.catalog.files())
                .chain([&marker]),
        );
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
        let (old_path, started_at) = (root.path(), Instant::now());
        let mut attempts = 0..ATTEMPTS_MAX;
        let (log, mut recovery) = loop {
            match attempt(&context, open, started_at) {
                Err(Error::Busy) if attempts.next().is_some() => std::thread::sleep(RETRY_PAUSE),
                Err(Error::Busy) => {
                    let text = "cannot roll back the program's files, because other processes keep \
 changing them; try again, or exempt them with --shared";
                    return Err(Error::Incompatible(text.to_owned()));
                }
                result => break result?,
            }
        };
        let (is_start, mut restored_root) = (checkpoint.is_none(), root.clone());
        if let Some(checkpoint) = checkpoint {
            recovery.refill_outputs(&root, checkpoint.pages)?;
            restored_root.substitutes = recovery.restore_missing(&context, checkpoint.pages)?;
        }

        let scratch_space = snapshot.catalog.scratch_space.clone();
        let mut files = Self::new(Recorder::new(
            restored_root,
            host,
            journal,
            policy,
            scratch_space,
        )?);
        files.root_path = old_path;
        files.publish_root()?;
        recovery.finish(&mut files, policy, &snapshot.catalog);
        files.adopt(snapshot, log)?;
        files.retain_write_ahead_logs(&snapshot.catalog)?;
        if is_start {
            files.add_staged()?;
        }
        files.save_mapped(
            writable.iter().copied(),
            &ChangeSet::default(),
            &Default::default(),
        )?;
        Ok(files)
    }

    /// Takes over the state of the checkpoint, and what the rollbacks to it have left in place.
    fn adopt(&mut self, snapshot: &Snapshot, log: Log) -> Result<()> {
        self.has_protected_mapping = snapshot.has_protected_mapping;
        self.former_paths = snapshot.paths.iter().map(Into::into).collect();
        self.former_paths
            .retain(|it| self.root_path.as_ref().is_some_and(|root| it != root));
        for (position, location) in log.backups {
            match position < snapshot.log_position {
                true => self.recorder.backups.adopt(&self.root, location, position),
                false => crate::backup::delete(&self.root.resolve(&location)),
            }
        }
        let id = |it: &Location| Some(self.root.stat(it).ok()??.id);
        let state = &mut *self.recorder.state();
        state.space.is_cautious = log.notes.iter().any(|it| matches!(it, Note::WritesLost));
        state.anchors = snapshot
            .anchors
            .iter()
            .filter_map(|it| Some((id(it)?.inode, it.clone())))
            .collect();
        state.replays = snapshot
            .replays
            .iter()
            .filter_map(|it| Some((id(&it.0)?, it.clone())))
            .collect();
        state.retained_directories = snapshot.retained_directories.clone();
        for leftovers in log.leftovers {
            state.retained_directories.extend(leftovers.directories);
            for (location, range, checksum) in leftovers.appends {
                let Some(id) = id(&location) else { continue };
                let bytes = match self.root.read(&location, range) {
                    Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Vec::new(),
                    read => read.context(format_args!("read {}", self.root.describe(&location)))?,
                };
                if bytes.is_empty() || crc32fast::hash(&bytes) != checksum {
                    // The log has been rotated.
                    continue;
                }
                state
                    .replays
                    .entry(id)
                    .or_insert((location, Replay::default()))
                    .1
                    .expect(&bytes);
            }
        }
        let is_exempt = |it: &Location| self.recorder.shared_paths.contains(it);
        state.retained_directories.retain(|it| !is_exempt(it));
        state
            .replays
            .keys()
            .for_each(|it| state.neighbors.mark_contended(*it));
        Ok(())
    }
}

/// Undoes the changes since the checkpoint.
///
/// # Errors
/// [`Error::Busy`] if another process has interfered, and the next attempt may succeed.
fn attempt(
    context: &Context<'_>,
    open: &[&Location],
    started_at: Instant,
) -> Result<(Log, Recovery)> {
    let Context {
        root,
        journal,
        policy,
        snapshot,
        ..
    } = *context;
    journal.release();
    journal.flush()?;
    let mut log = Log::read(context.host, snapshot.log_position)?;
    if log.changes.is_forfeited {
        let text = "cannot roll back the program's files, because there was no space to record \
                    their old contents; start over with a new --dir";
        return Err(Error::Incompatible(text.to_owned()));
    }
    log.follow_outputs(root);
    let mut recovery = Recovery::new(context, &log)?;
    let mut scan = Scan::new(root, std::mem::take(&mut log.changes), &recovery, snapshot)?;
    let plan = Plan::new(context, &scan, &recovery)?;
    if plan.may_improve && started_at.elapsed() < IN_USE_TIMEOUT {
        return Err(Error::Busy);
    }
    let mut conflicts = plan.conflicts.clone();
    conflicts.extend(recovery.check(context, &scan, &plan, open)?);
    let must_stop = !conflicts.is_empty() && policy.on_conflict == OnConflict::Stop;
    if must_stop && !Mutant::LateConflict.is_active() {
        return Err(policy.refusal(&conflicts));
    }
    if !conflicts.is_empty() {
        context.host.warn(format!(
            "continuing because of --on-conflict: {}",
            crate::policy::summarize(&conflicts)
        ));
    }
    // A host that refuses the job must not declare the records of another host lost.
    std::mem::take(&mut scan.findings)
        .iter()
        .for_each(|it| journal.append(it));
    recovery.change_host(context, &scan)?;
    if scan.changes.iter().any(|it| it.1.id.is_some()) {
        let (leftovers, backups) = apply::apply(context, scan, plan)?;
        journal.release();
        journal.append(&Record::RolledBack(
            snapshot.log_position,
            leftovers.clone(),
        ));
        journal.sync()?;
        log.leftovers.push(leftovers);
        log.backups
            .extend(backups.into_iter().map(|it| (u64::MAX, it)));
    }
    if must_stop {
        Err(policy.refusal(&conflicts))
    } else {
        Ok((log, recovery))
    }
}
