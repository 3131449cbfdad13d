//! The store of one page server: opens its directory, replays the log, and is then led through
//! terms and generations.

mod space;

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::server_membership::HardState;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{CheckpointId, ClusterId, CommitNumber, Durability, Generation, Term};

use crate::checkpoint::{
    self, CheckpointRequest, Checkpoints, CollectedPage, RecoveryBase, Skipped, StoredPages,
};
use crate::directory;
use crate::disk::Disk;
use crate::error::{AppendError, CheckpointError, FileError, OpenError, ReplayError, RestoreError};
use crate::hard_state;
use crate::identity::{self, Identity};
use crate::manifest::Checkpoint;
use crate::options::Options;
use crate::repair;
use crate::replay::{LogReader, Recovered, Stop};
use crate::segment;
use crate::wal::{LogSpace, Wal};
use space::SpaceMonitor;
pub use space::{CheckpointEstimate, DiskPressure};

/// A page server's disk. Locked until dropped; dropping it without the mark of an orderly end
/// ([`Body::CleanShutdown`]) is like the death of the process.
pub struct Store<D: Disk> {
    disk: D,
    options: Options,
    identity: Identity,
    checkpoints: Checkpoints,
    /// What is wrong with a manifest that was passed over.
    skipped: Vec<Skipped>,
    /// There once it was asked for.
    base: Option<RecoveryBase>,
    /// There once the log was replayed.
    log: Option<Wal<D::File>>,
    /// The generation that must begin before the next commit.
    pending_generation: Option<Generation>,
    is_writable: bool,
    space_monitor: SpaceMonitor,
}

impl<D: Disk> Store<D> {
    /// Opens the store on `disk`, or makes a new one where there is none.
    ///
    /// # Errors
    /// [`OpenError`]; nothing that was there is changed then.
    pub fn create_or_open(mut disk: D, options: Options) -> Result<Self, OpenError> {
        options.check()?;
        let directory = &*disk.directory();
        // Once before anything is written there, and once when nobody else can change it.
        directory::checked_entries(directory)?;
        directory::lock(&mut disk)?;
        let identity = match directory::is_store(&directory::checked_entries(directory)?) {
            true => directory::open_identity(directory, &options)?,
            false => directory::create_identity(directory, &options)?,
        };
        let segments = directory::remove_temp_files(directory)?;
        let (manifest, skipped) = checkpoint::load(directory, identity.cluster)?;
        if segments == 0 && identity.term == Term(0) && manifest.checkpoints.is_empty() {
            directory::create_log(
                &mut disk,
                options.segment_config(identity.cluster).first_segment(),
            )?;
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

    /// Takes the heap back to checkpoint `to`, or the newest one: a new checkpoint repeats it, the log
    /// begins anew behind that, and a new generation is due, so that nobody takes what follows for
    /// what was there. After a crash the heap has gone back or is as it was.
    ///
    /// Checkpoints of what is abandoned stay until newer ones take their places.
    ///
    /// # Errors
    /// [`RestoreError`]; the heap is then as it was.
    ///
    /// # Panics
    /// If the [`base`](Self::base) was asked for before.
    pub fn roll_back(&mut self, to: Option<CheckpointId>) -> Result<Checkpoint, RestoreError> {
        assert!(self.base.is_none(), "it is decided where to start from");
        let config = self.options.segment_config(self.identity.cluster);
        let rollback = self
            .checkpoints
            .prepare_rollback(&mut self.disk, to, &config)?;
        let generations = self
            .checkpoints()
            .iter()
            .map(|known| known.stamp.generation);
        let used = generations.fold(self.identity.generation, Generation::max);
        let identity = Identity {
            generation: used.next(),
            ..self.identity
        };
        self.replace_identity(identity)
            .map_err(RestoreError::Identity)?;
        self.checkpoints.commit_rollback(&mut self.disk, rollback)
    }

    /// As [`go_back`](Self::go_back), to the newest checkpoint that can be used.
    ///
    /// # Errors
    /// [`RestoreError`]; the heap is then as it was.
    pub fn roll_back_to_newest_usable(&mut self) -> Result<Checkpoint, RestoreError> {
        let known: Vec<_> = self.checkpoints().iter().map(|known| known.id).collect();
        let mut unusable = None;
        for id in known.into_iter().rev() {
            match self.roll_back(Some(id)) {
                Err(error @ RestoreError::Unusable { .. }) => {
                    unusable.get_or_insert(error);
                }
                result => return result,
            }
        }
        match unusable {
            Some(error) => Err(error),
            None => self.roll_back(None),
        }
    }

    /// The checkpoint to start from: the newest that is whole.
    pub fn base(&mut self) -> &RecoveryBase {
        self.base.get_or_insert_with(|| {
            let mut base = self.checkpoints.restore(&self.disk);
            base.skipped.splice(0..0, self.skipped.drain(..));
            base
        })
    }

    /// Hands out every record behind the [`base`](Self::base) in order, and gets ready for the
    /// [`next_term`](Self::next_term).
    ///
    /// The write sets share the buffer of their segment; a copy that is kept keeps all of it.
    ///
    /// # Errors
    /// [`ReplayError`]; what was handed out must then be thrown away, and the store dropped.
    ///
    /// # Panics
    /// If the log was replayed before.
    pub fn replay<E>(
        &mut self,
        apply: impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Recovered, ReplayError>
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.replay_until(None, apply)
    }

    /// As [`replay`](Self::replay); if the log has more records behind the base than `max_records`, it ends there from now
    /// on. If the process ends meanwhile, the same is to be done again.
    pub fn replay_until<E>(
        &mut self,
        max_records: Option<u64>,
        mut apply: impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Recovered, ReplayError>
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        assert!(self.log.is_none(), "the log is replayed once");
        let same_boot = self.identity.boot == self.options.boot;
        self.base();
        let base = self.base.as_ref().expect("asked for above");
        self.checkpoints.start_new_log(&mut self.disk, base)?;
        if base.starts_new_log() && base.skipped.is_empty() {
            // A crash may have left the log of what was abandoned.
            self.checkpoints.remove_garbage(&mut self.disk);
        }
        let directory = self.disk.directory();
        let mut reader = LogReader::new(&*directory, self.identity.cluster, base, max_records)?;
        let stop = reader.run(&mut apply)?;
        let hit_limit = stop == Stop::Limit;
        let tail = repair::classify_tail(&mut reader, stop, same_boot, self.identity.term)?;
        let (records, bytes, newest) = (reader.records, reader.bytes, reader.newest);
        let (end, segment) = reader.into_end(same_boot);
        let last = end.last;
        let file = repair::truncate(&mut self.disk, &end, &segment, newest, same_boot, hit_limit)?;
        let mut log = Wal::new(
            file,
            end,
            self.options.segment_config(self.identity.cluster),
        );
        log.ensure_reserve(&mut self.disk);
        if self.options.durability == Durability::Durable {
            // What replay hands out may be shown to others from now on, so it must be on disk.
            log.sync(&mut self.disk).map_err(into_replay_error)?;
        }
        self.log = Some(log);
        let new_generation = self.required_generation(&last, same_boot || tail.ended_clean);
        self.pending_generation = new_generation.filter(|_| !self.options.is_replicated);
        Ok(Recovered {
            last,
            records,
            bytes,
            ended_clean: tail.ended_clean,
            same_boot,
            torn: tail.torn,
            new_generation,
        })
    }

    /// The records before the [`base`](Self::base), as far as the log still has them and a checkpoint says where they
    /// begin, if so many are `replayed` it: for other servers, which may lack some. None if they cannot be read.
    #[must_use]
    pub fn records_before_base(&self, replayed: u64) -> Vec<Record> {
        let newest = self.base.as_ref().and_then(|base| base.checkpoint.as_ref());
        let Some(newest) = newest.filter(|newest| !newest.origin.starts_new_log()) else {
            return Vec::new();
        };
        let directory = self.disk.directory();
        let segments = directory.list(segment::DIRECTORY).unwrap_or_default();
        let first = segments.iter().filter_map(|it| segment::index_of(it)).min();
        let first = first.unwrap_or(u64::MAX);
        let mut earlier = None;
        let mut checkpoints = self.checkpoints().iter().rev();
        let mut starts_new_log = false;
        for checkpoint in checkpoints.by_ref().filter(|it| it.id < newest.id) {
            if checkpoint.position.segment < first {
                break;
            }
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
            // The log has everything from the first record on, unless the heap went back since.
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

    /// The generation to begin after a log that ends with `last`. One that was due stays due until
    /// its record is on disk, which is before its first commit.
    fn required_generation(&self, last: &Stamp, nothing_lost: bool) -> Option<Generation> {
        let recorded = self.identity.generation;
        let memory = self.identity.durability == Durability::Memory;
        let lost = memory && !nothing_lost && self.had_leader();
        if lost && !mutant::triggers(Mutant::ReuseNumber) {
            // A generation that was recorded may have answered commits on the boot that ended,
            // although its own record is lost: its name is used up.
            return Some(recorded.max(last.generation).next());
        }
        (recorded > last.generation).then_some(recorded)
    }

    /// The term that a leadership on this store begins.
    ///
    /// # Panics
    /// If the log was not replayed.
    #[must_use]
    pub fn next_term(&self) -> Term {
        self.identity.term.max(self.last().term).next()
    }

    /// What this server must not forget, if it is one of several.
    pub fn hard_state(&self) -> Result<Option<HardState>, OpenError> {
        hard_state::load(&*self.disk.directory())
    }

    /// Brings that on disk.
    pub fn save_hard_state(&mut self, hard_state: &HardState) -> Result<(), FileError> {
        hard_state::save(&*self.disk.directory(), hard_state)
    }

    /// Takes the heap of one of several page servers for itself, since the others are gone for good. What they had
    /// answered may be missing here, so a new generation begins.
    pub fn make_standalone(&mut self) -> Result<(), FileError> {
        self.replace_identity(Identity {
            generation: self.identity.generation.next(),
            ..self.identity
        })?;
        self.disk.directory().remove(hard_state::NAME)
    }

    /// The newest generation that was, or had to be, begun here.
    #[must_use]
    pub fn newest_generation(&self) -> Generation {
        self.identity.generation.max(self.last().generation)
    }

    /// Gets ready to [`append`](Self::append) the records of another server, whose term was begun before.
    ///
    /// # Panics
    /// If the log was not replayed.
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

    /// Stores `record` behind the last one. From then on it survives the death of the process, and a term, a
    /// generation, a list of page servers or the mark of the end also a loss of power, in every durability. For commits and recovery
    /// lines it makes no system call, but for waking a thread once a segment.
    ///
    /// # Errors
    /// [`AppendError`]; the record is then not in force.
    ///
    /// # Panics
    /// If there is less [`room`](Self::room) than a commit or a part of a recovery line takes; if the record may
    /// not follow the last one; if no term was begun, or a commit comes before the generation that is due. Each
    /// would tear the log.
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
        assert!(
            self.is_writable,
            "a term is begun before anything is logged"
        );
        assert!(
            is_control || self.pending_generation.is_none(),
            "generation {:?} must begin before a commit",
            self.pending_generation
        );
        let log = self.log.as_mut().expect("a term is begun after the replay");
        log.append(&mut self.disk, record)?;
        if let Body::Generation = record.body {
            self.pending_generation = None;
        }
        match record.body {
            // Who has lost the list of servers with its power would take itself for the only one.
            Body::Generation | Body::CleanShutdown | Body::Servers(_) => self.sync().map(drop),
            _ => Ok(()),
        }
    }

    /// Checks that there is room for a control record, and notes in the identity what must be known before
    /// the log has it: a term or a generation that somebody may have heard of is never begun again.
    fn prepare_control_record(&mut self, record: &Record) -> Result<(), AppendError> {
        let (bytes, available) = (record.encoded_bytes() as u64, self.control_capacity());
        if bytes > available {
            return Err(AppendError::NoSpace { bytes, available });
        }
        let Stamp {
            generation, term, ..
        } = record.stamp;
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

    /// Bytes ([`Record::encoded_bytes`]) that the next commit may take.
    #[must_use]
    pub fn commit_capacity(&self) -> u64 {
        self.log().commit_capacity()
    }

    /// Bytes that the next control record may take: a reserve is kept for them when commits find
    /// no room any more.
    #[must_use]
    pub fn control_capacity(&self) -> u64 {
        self.log().control_capacity()
    }

    /// Whether the log can go on, as of the last [`maintain`](Self::maintain).
    #[must_use]
    pub fn space(&self) -> &LogSpace {
        self.log().space()
    }

    /// Brings everything appended on disk; returns the newest commit that is there now.
    ///
    /// # Errors
    /// [`AppendError::Failed`], now and ever after: whether the commits since the last success are
    /// on disk is unknown.
    pub fn sync(&mut self) -> Result<CommitNumber, AppendError> {
        let log = self.log.as_mut().expect("the log is replayed first");
        log.sync(&mut self.disk)
    }

    /// Begins to bring everything appended so far on disk, and returns at once. While a sync is
    /// under way, another one is remembered, and begins when [`poll_sync`](Self::poll_sync) has
    /// answered for the first.
    pub fn start_sync(&mut self) -> Result<(), AppendError> {
        let log = self.log.as_mut().expect("the log is replayed first");
        log.start_sync(&mut self.disk)
    }

    /// Returns, once for each sync in the background that has ended, the newest commit that is on
    /// disk now. Costs next to nothing while none has.
    pub fn poll_sync(&mut self) -> Option<Result<CommitNumber, AppendError>> {
        let log = self.log.as_mut().expect("the log is replayed first");
        log.poll_sync(&mut self.disk)
    }

    /// Whether a sync is under way in the background.
    #[must_use]
    pub fn is_syncing(&self) -> bool {
        self.log().is_syncing()
    }

    /// The newest commit known to be on disk: what a loss of power cannot take back.
    #[must_use]
    pub fn synced(&self) -> CommitNumber {
        self.log().synced()
    }

    /// The checkpoints there are, oldest first; the last one is the newest.
    #[must_use]
    pub fn checkpoints(&self) -> &[Checkpoint] {
        &self.checkpoints.manifest().checkpoints
    }

    /// Reads pages as of the newest checkpoint, on any thread.
    #[must_use]
    pub fn stored_pages(&self) -> StoredPages {
        self.checkpoints.stored_pages(&self.disk)
    }

    /// Begins a checkpoint of all that was appended; its pages follow, unless it folds the log.
    ///
    /// # Panics
    /// If one is running, or the cut is not the end of the log.
    pub fn begin_checkpoint(&mut self, request: CheckpointRequest) -> CheckpointId {
        assert_eq!(request.stamp, self.last(), "the cut is where the log ends");
        let position = self.log().position();
        self.checkpoints.begin(&mut self.disk, request, position)
    }

    /// Whether a checkpoint is being taken.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.checkpoints.is_running()
    }

    /// How many pages the running checkpoint takes now, so that few wait for the disk.
    #[must_use]
    pub fn checkpoint_capacity(&self) -> usize {
        self.checkpoints.capacity()
    }

    /// Adds pages, as of the cut, to the running checkpoint. Each comes once.
    ///
    /// # Panics
    /// If none is running, or [`finish_checkpoint`](Self::finish_checkpoint) was called.
    pub fn add_to_checkpoint(&mut self, pages: Vec<CollectedPage>) {
        self.checkpoints.add(&mut self.disk, pages);
    }

    /// Every page of the running checkpoint was added. Its image is completed in the background, the
    /// log is brought on disk through the cut, and then the checkpoint is published.
    ///
    /// # Panics
    /// If none is running, or this was called before.
    pub fn finish_checkpoint(&mut self) -> Result<(), AppendError> {
        self.checkpoints.finish(&mut self.disk);
        self.start_sync()
    }

    /// Lets the running checkpoint go on; returns what became of it, once. The driver also asks for
    /// [`poll_sync`](Self::poll_sync). It comes to exist only if its cut `is_committed`: no other server's log will take
    /// it back.
    pub fn poll_checkpoint(
        &mut self,
        is_committed: bool,
    ) -> Option<Result<Checkpoint, CheckpointError>> {
        let log = self.log.as_mut().expect("the log is replayed first");
        let outcome = self.checkpoints.poll(&mut self.disk, |position| {
            is_committed && log.is_synced(position)
        })?;
        if outcome.is_ok() {
            log.forget_before(self.checkpoints.first_needed_segment());
            self.checkpoints.remove_garbage(&mut self.disk);
        }
        Some(outcome)
    }

    /// Writes down that `file_id` is damaged: the next opening passes over every checkpoint made of it,
    /// and starts from an older one and the log behind that. To be called before this process ends,
    /// for it cannot go on with pages that it cannot read.
    pub fn mark_damaged(&mut self, file_id: CheckpointId) -> Result<(), FileError> {
        self.checkpoints.mark_damaged(&mut self.disk, file_id)
    }

    /// Waits until all work in the background is done.
    pub fn drain(&mut self) {
        self.disk.drain();
    }

    /// The stamp of the last record.
    #[must_use]
    pub fn last(&self) -> Stamp {
        self.log().last()
    }

    /// The cluster whose store this is.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Whether commits may have been answered from this store, as is not so before the
    /// [first term](Self::next_term) of one that is new or imported. If not, none is missing, even
    /// where a [generation must begin](Recovered::new_generation).
    #[must_use]
    pub fn had_leader(&self) -> bool {
        self.identity.had_leader()
    }

    /// What this opening promises for an answered commit.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.options.durability
    }

    fn log(&self) -> &Wal<D::File> {
        self.log.as_ref().expect("the log is replayed first")
    }

    fn replace_identity(&mut self, identity: Identity) -> Result<(), FileError> {
        let directory = self.disk.directory();
        directory.replace(identity::NAME, &identity.encode())?;
        self.identity = identity;
        Ok(())
    }
}

fn into_replay_error(error: AppendError) -> ReplayError {
    match error {
        AppendError::Failed(error) => error.into(),
        other => unreachable!("a sync fails as Failed only: {other}"),
    }
}
