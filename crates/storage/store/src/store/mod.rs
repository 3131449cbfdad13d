//! The [`Store`] type, which opens a data directory, replays the WAL, and then appends records and
//! takes checkpoints across terms and generations.

mod checkpoints;
mod space;

use std::fmt::Display;

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::server_membership::HardState;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{ClusterId, CommitNumber, Durability, Generation, Term};

use crate::checkpoint::{self, Checkpoints, RecoveryBase, Skipped};
use crate::disk::Disk;
use crate::error::{AppendError, FileError, StoreError};
use crate::identity::{self, HARD_STATE_FILE, Identity};
use crate::options::Options;
use crate::preamble::Metadata as _;
use crate::replay::{LogReader, Recovered, Stop};
use crate::wal::{LogSpace, Wal};
use crate::{directory, repair, segment};
use space::SpaceMonitor;
pub use space::{CheckpointEstimate, DiskPressure};

/// The persistent storage of a page server. Holds the directory lock until dropped. Dropping the
/// store without appending [`Body::CleanShutdown`] is equivalent to a process crash.
pub struct Store<D: Disk> {
    disk: D,
    options: Options,
    identity: Identity,
    checkpoints: Checkpoints,
    /// Manifests that were skipped when the store was opened.
    skipped: Vec<Skipped>,
    /// Set by the first call to `base`.
    base: Option<RecoveryBase>,
    /// Set once the WAL has been replayed.
    log: Option<Wal<D>>,
    /// Generation that must start before the next commit.
    pending_generation: Option<Generation>,
    is_writable: bool,
    space_monitor: SpaceMonitor,
}

impl<D: Disk> Store<D> {
    /// Opens the store on `disk`, creating it if it does not exist.
    ///
    /// # Errors
    /// Returns [`StoreError`]. Existing data is unchanged in that case.
    pub fn create_or_open(mut disk: D, mut options: Options) -> Result<Self, StoreError> {
        options.check()?;
        let directory = &*disk.directory();
        // Validate the directory before creating the lock file, and again while holding the lock.
        directory::checked_entries(directory)?;
        directory::lock(&mut disk)?;
        let identity = match directory::is_store(&directory::checked_entries(directory)?) {
            true => directory::open_identity(directory, &options)?,
            false => directory::create_identity(directory, &options)?,
        };
        options.cluster = identity.cluster;
        let segments = directory::remove_temp_files(directory)?;
        let (manifest, skipped) = checkpoint::load(directory, identity.cluster)?;
        if segments == 0 && identity.term == Term(0) && manifest.checkpoints.is_empty() {
            directory::create_log(&mut disk, &options)?;
        }
        Ok(Self {
            checkpoints: Checkpoints::new(manifest, &options),
            disk,
            options,
            identity,
            skipped,
            base: None,
            log: None,
            pending_generation: None,
            is_writable: false,
            space_monitor: SpaceMonitor::default(),
        })
    }

    /// Returns the starting point of recovery, which is the latest usable checkpoint.
    pub fn base(&mut self) -> &RecoveryBase {
        self.base.get_or_insert_with(|| {
            let mut base = self.checkpoints.restore(&self.disk);
            base.skipped.splice(0..0, self.skipped.drain(..));
            base
        })
    }

    /// Calls `apply` for each WAL record after the [`base`](Self::base), and prepares the store for
    /// the [`next_term`](Self::next_term).
    ///
    /// Write sets share the buffer of their segment, so retaining one keeps the whole buffer alive.
    ///
    /// # Errors
    /// Returns [`StoreError`]. The caller must then discard the applied records and drop the
    /// store.
    ///
    /// # Panics
    /// If the WAL has already been replayed.
    pub fn replay<E: Display>(
        &mut self,
        apply: impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Recovered, StoreError> {
        self.replay_until(None, apply)
    }

    /// Like [`replay`](Self::replay), but permanently truncates the WAL after `max_records` records
    /// past the base. If the process crashes during this call, it must be repeated with the same
    /// limit.
    pub fn replay_until<E: Display>(
        &mut self,
        max_records: Option<u64>,
        mut apply: impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Recovered, StoreError> {
        assert!(self.log.is_none(), "the log has already been replayed");
        let same_boot = self.identity.boot == self.options.boot;
        self.base();
        let base = self.base.as_ref().expect("set by base() above");
        self.checkpoints.start_new_log(&mut self.disk, base)?;
        if base.starts_new_log() && base.skipped.is_empty() {
            // Remove the WAL segments from before the rollback, in case a crash prevented that.
            self.checkpoints.remove_garbage(&mut self.disk);
        }
        let directory = self.disk.directory();
        let mut reader = LogReader::new(&*directory, self.identity.cluster, base, max_records)?;
        let stop = reader.run(&mut apply)?;
        let hit_limit = stop == Stop::Limit;
        let ended_clean = !hit_limit && reader.ended_clean(self.identity.term);
        let torn = repair::classify_tail(&mut reader, stop, same_boot || ended_clean)?;
        let (records, newest) = (reader.records, reader.newest);
        let (end, segment) = reader.into_end(same_boot);
        let last = end.last;
        let file = repair::truncate(&mut self.disk, &end, &segment, newest, same_boot, hit_limit)?;
        let mut log = Wal::new(file, end, self.options.clone());
        log.ensure_reserve(&mut self.disk);
        if self.options.durability == Durability::Durable {
            // Sync the replayed records, because stations and other page servers may see them from
            // now on.
            log.sync(&mut self.disk).map_err(into_replay_error)?;
        }
        self.log = Some(log);
        let new_generation = self.required_generation(&last, same_boot || ended_clean);
        self.pending_generation = new_generation.filter(|_| !self.options.is_replicated);
        Ok(Recovered {
            last,
            records,
            ended_clean,
            same_boot,
            torn,
            new_generation,
        })
    }

    /// Returns the WAL records that precede the [`base`](Self::base), which lagging followers may
    /// need. They start at the oldest checkpoint whose WAL is still retained. `replayed` is the
    /// number of records after the base. Returns an empty list if the records cannot be read.
    #[must_use]
    pub fn records_before_base(&self, replayed: u64) -> Vec<Record> {
        let newest = self.base.as_ref().and_then(|base| base.checkpoint.as_ref());
        let Some(newest) = newest.filter(|newest| !newest.origin.starts_new_log()) else {
            return Vec::new();
        };
        let directory = self.disk.directory();
        let segments = segment::list(&*directory).unwrap_or_default();
        let first = segments.first().copied().unwrap_or(u64::MAX);
        let (mut earlier, mut starts_new_log) = (None, false);
        let checkpoints = self.checkpoints().iter().rev();
        let older = checkpoints.filter(|it| it.id < newest.id);
        for checkpoint in older.take_while(|it| it.position.segment >= first) {
            earlier = Some(checkpoint.clone());
            starts_new_log = checkpoint.origin.starts_new_log();
            if starts_new_log {
                break;
            }
        }
        if earlier.is_none() && first > 1 {
            return Vec::new();
        }
        let base = RecoveryBase {
            // If segment 1 still exists, read from the first record, unless a rollback started a
            // new WAL.
            checkpoint: earlier.filter(|_| first > 1 || starts_new_log),
            ..RecoveryBase::default()
        };
        let mut records = Vec::new();
        let reader = LogReader::new(&*directory, self.identity.cluster, &base, None);
        let stop = reader.and_then(|mut reader| {
            reader.run(&mut |record: &Record| {
                records.push(record.clone());
                Ok::<(), std::convert::Infallible>(())
            })
        });
        match stop {
            Ok(Stop::End) => records.truncate(records.len().saturating_sub(replayed as usize)),
            _ => records.clear(),
        }
        records
    }

    /// Returns the generation that must start after a WAL that ends with `last`, if any. A required
    /// generation stays pending until its record is durable, which precedes its first commit.
    fn required_generation(&self, last: &Stamp, nothing_lost: bool) -> Option<Generation> {
        let recorded = self.identity.generation;
        let memory = self.identity.durability == Durability::Memory;
        let lost = memory && !nothing_lost && self.had_leader();
        if lost && !mutant::triggers(Mutant::ReuseNumber) {
            // Skip the generation in the identity file too. Commits may have been acknowledged in
            // it, even if the reboot lost the WAL record that started it.
            return Some(recorded.max(last.generation).next());
        }
        (recorded > last.generation).then_some(recorded)
    }

    /// Returns the term for the next leader on this store.
    ///
    /// # Panics
    /// If the WAL has not been replayed.
    #[must_use]
    pub fn next_term(&self) -> Term {
        self.identity.term.max(self.last().term).next()
    }

    /// Loads the Raft hard state. Returns `None` for a standalone page server.
    pub fn hard_state(&self) -> Result<Option<HardState>, StoreError> {
        HardState::load(&*self.disk.directory(), HARD_STATE_FILE)
    }

    /// Durably saves the Raft hard state.
    pub fn save_hard_state(&mut self, hard_state: &HardState) -> Result<(), FileError> {
        self.disk
            .directory()
            .replace(HARD_STATE_FILE, &hard_state.to_bytes())
    }

    /// Converts a replica into a standalone store after its peers are permanently lost. A new
    /// generation is required, because commits that the peers acknowledged may be missing here.
    pub fn make_standalone(&mut self) -> Result<(), FileError> {
        self.replace_identity(Identity {
            generation: self.identity.generation.next(),
            ..self.identity
        })?;
        self.disk.directory().remove(HARD_STATE_FILE)
    }

    /// Returns the latest generation that was started or is due to start on this store.
    #[must_use]
    pub fn newest_generation(&self) -> Generation {
        self.identity.generation.max(self.last().generation)
    }

    /// Prepares the store to [`append`](Self::append) records from a leader whose term has already
    /// started.
    ///
    /// # Panics
    /// If the WAL has not been replayed.
    pub fn start_following(&mut self) -> Result<(), FileError> {
        let identity = Identity {
            term: self.identity.term.max(self.last().term),
            boot: self.options.boot,
            generation: self.newest_generation(),
            durability: self.options.durability,
            ..self.identity
        };
        self.replace_identity(identity)?;
        self.is_writable = true;
        Ok(())
    }

    /// Appends `record` to the WAL, after which it survives a process crash.
    ///
    /// A new term or generation, a membership change and the clean-shutdown record also survive a
    /// power failure, in every durability mode. Appending commits and team checkpoints makes no
    /// system calls, except to wake a thread once per segment.
    ///
    /// # Errors
    /// Returns [`AppendError`]. The record has not taken effect in that case.
    ///
    /// # Panics
    /// In the following cases, each of which would corrupt the WAL:
    /// - A commit or team checkpoint record exceeds [`commit_capacity`](Self::commit_capacity).
    /// - The record is not a valid successor of the last record.
    /// - No term has started, or a commit precedes the pending generation.
    pub fn append(&mut self, record: &Record) -> Result<(), AppendError> {
        let is_control = match record.body {
            Body::Commit { .. }
            | Body::RetainedCommit { .. }
            | Body::TeamCheckpointChunk { .. }
            | Body::TeamCheckpoint { .. } => false,
            Body::Joined(_)
            | Body::Left(_)
            | Body::Term
            | Body::Generation
            | Body::CleanShutdown
            | Body::Servers(_) => true,
        };
        if is_control {
            self.prepare_control_record(record)?;
        }
        assert!(self.is_writable, "a term must start before any append");
        assert!(
            is_control || self.pending_generation.is_none(),
            "generation {:?} must begin before a commit",
            self.pending_generation
        );
        let log = self.log.as_mut().expect("the log must be replayed first");
        log.append(&mut self.disk, record)?;
        if let Body::Generation = record.body {
            self.pending_generation = None;
        }
        match record.body {
            // Sync immediately. A server that lost the membership record in a power failure would
            // assume that it is the only server.
            Body::Generation | Body::CleanShutdown | Body::Servers(_) => self.sync().map(drop),
            _ => Ok(()),
        }
    }

    /// Checks that a control record fits. For a new term or generation, updates the identity file
    /// first, so that a number that other members may have seen is never reused.
    fn prepare_control_record(&mut self, record: &Record) -> Result<(), AppendError> {
        let (bytes, available) = (record.encoded_bytes() as u64, self.control_capacity());
        if bytes > available {
            return Err(AppendError::NoSpace { bytes, available });
        }
        let (generation, term) = (record.stamp.generation, record.stamp.term);
        let identity = match record.body {
            Body::Term => {
                let known = self.identity.generation.max(generation);
                Identity {
                    term,
                    boot: self.options.boot,
                    generation: self.pending_generation.unwrap_or(known),
                    durability: self.options.durability,
                    ..self.identity
                }
            }
            Body::Generation if generation > self.identity.generation => Identity {
                generation,
                ..self.identity
            },
            _ => return Ok(()),
        };
        self.replace_identity(identity)
            .map_err(AppendError::Identity)?;
        self.is_writable |= matches!(record.body, Body::Term);
        Ok(())
    }

    /// Returns the maximum size ([`Record::encoded_bytes`]) of the next commit record.
    #[must_use]
    pub fn commit_capacity(&self) -> u64 {
        self.log().commit_capacity()
    }

    /// Returns the maximum size in bytes of the next control record. This includes a reserve that
    /// commits cannot use.
    #[must_use]
    pub fn control_capacity(&self) -> u64 {
        self.log().control_capacity()
    }

    /// Returns the state of WAL preallocation as of the last [`maintain`](Self::maintain).
    #[must_use]
    pub fn space(&self) -> &LogSpace {
        &self.log().space
    }

    /// Syncs all appended records and returns the latest durable commit.
    ///
    /// # Errors
    /// Returns [`AppendError::Failed`], as do all later calls, because it is unknown whether the
    /// commits since the last successful sync are durable.
    pub fn sync(&mut self) -> Result<CommitNumber, AppendError> {
        let log = self.log.as_mut().expect("the log must be replayed first");
        log.sync(&mut self.disk)
    }

    /// Starts a background sync of all appended records. If a sync is already running, queues
    /// another, which starts when [`poll_sync`](Self::poll_sync) has returned the result of the
    /// first.
    pub fn start_sync(&mut self) -> Result<(), AppendError> {
        let log = self.log.as_mut().expect("the log must be replayed first");
        log.start_sync(&mut self.disk)
    }

    /// Returns the latest durable commit, once for each completed background sync. Cheap to call
    /// when no sync has completed.
    pub fn poll_sync(&mut self) -> Option<Result<CommitNumber, AppendError>> {
        let log = self.log.as_mut().expect("the log must be replayed first");
        log.poll_sync(&mut self.disk)
    }

    /// Returns whether a background sync is running.
    #[must_use]
    pub fn is_syncing(&self) -> bool {
        self.log().syncing.is_some()
    }

    /// Returns the latest commit that is known to survive a power failure.
    #[must_use]
    pub fn synced(&self) -> CommitNumber {
        self.log().end.synced
    }

    /// Waits until all background jobs have finished.
    pub fn drain(&mut self) {
        self.disk.drain();
    }

    /// The stamp of the last record.
    #[must_use]
    pub fn last(&self) -> Stamp {
        self.log().end.last
    }

    /// Returns the cluster that the store belongs to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Returns whether a leader may have acknowledged commits from this store. This is false before
    /// the [first term](Self::next_term) of a new or imported store. No commit can be missing in
    /// that case, even if a [new generation is required](Recovered::new_generation).
    #[must_use]
    pub fn had_leader(&self) -> bool {
        self.identity.had_leader()
    }

    /// Returns the durability guarantee for acknowledged commits.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.options.durability
    }

    fn log(&self) -> &Wal<D> {
        self.log.as_ref().expect("the log must be replayed first")
    }

    fn replace_identity(&mut self, identity: Identity) -> Result<(), FileError> {
        let directory = self.disk.directory();
        directory.replace(identity::NAME, &identity.to_bytes())?;
        self.identity = identity;
        Ok(())
    }
}

fn into_replay_error(error: AppendError) -> StoreError {
    match error {
        AppendError::Failed(error) => error.into(),
        other => unreachable!("a sync can only fail with AppendError::Failed: {other}"),
    }
}
