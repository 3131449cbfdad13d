//! The store of one page server: opens its directory, replays the log, and is then led through
//! terms and generations.

mod room;

use plurix_wire::canary::{self, Canary};
use plurix_wire::record::{Body, Record, Stamp};
use plurix_wire::servers::Ballot;
use plurix_wire::{CheckpointId, ClusterId, CommitNumber, Durability, Generation, Term};

use crate::ballot;
use crate::checkpoint::{self, Base, Checkpoints, CollectedPage, Cut, PassedOver, StoredPages};
use crate::directory;
use crate::disk::Disk;
use crate::error::{AppendError, CheckpointError, FileError, OpenError, ReplayError, RestoreError};
use crate::identity::{self, Identity};
use crate::log::{Log, Space};
use crate::manifest::Checkpoint;
use crate::options::Options;
use crate::repair;
use crate::replay::{Recovered, Stop, Walk};
use crate::segment;
use room::Room;
pub use room::{Outlook, Pressure};

/// A page server's disk. Locked until dropped; dropping it without the mark of an orderly end
/// ([`Body::Clean`]) is like the death of the process.
pub struct Store<D: Disk> {
    disk: D,
    options: Options,
    identity: Identity,
    checkpoints: Checkpoints,
    /// What is wrong with a manifest that was passed over.
    passed_over: Vec<PassedOver>,
    /// There once it was asked for.
    base: Option<Base>,
    /// There once the log was replayed.
    log: Option<Log<D::File>>,
    /// The generation that must begin before the next commit.
    pending: Option<Generation>,
    leading: bool,
    room: Room,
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
        directory::entries(directory)?;
        directory::lock(&mut disk)?;
        let identity = match directory::is_store(&directory::entries(directory)?) {
            true => directory::existing_identity(directory, &options)?,
            false => directory::create_identity(directory, &options)?,
        };
        let segments = directory::remove_unfinished(directory)?;
        let (manifest, passed_over) = checkpoint::load(directory, identity.cluster)?;
        if segments == 0 && identity.term == Term(0) && manifest.checkpoints.is_empty() {
            directory::create_log(&mut disk, options.shape(identity.cluster).first_segment())?;
        }
        Ok(Self {
            checkpoints: Checkpoints::new(manifest, &options),
            disk,
            options,
            identity,
            passed_over,
            base: None,
            log: None,
            pending: None,
            leading: false,
            room: Room::default(),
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
    pub fn go_back(&mut self, to: Option<CheckpointId>) -> Result<Checkpoint, RestoreError> {
        assert!(self.base.is_none(), "it is decided where to start from");
        let shape = self.options.shape(self.identity.cluster);
        let way = self
            .checkpoints
            .prepare_to_go_back(&mut self.disk, to, &shape)?;
        let cuts = self.checkpoints().iter().map(|known| known.cut.generation);
        let used = cuts.fold(self.identity.generation, Generation::max);
        let identity = Identity {
            generation: used.next(),
            ..self.identity
        };
        self.replace_identity(identity)
            .map_err(RestoreError::Identity)?;
        self.checkpoints.go_back(&mut self.disk, way)
    }

    /// As [`go_back`](Self::go_back), to the newest checkpoint that can be used.
    ///
    /// # Errors
    /// [`RestoreError`]; the heap is then as it was.
    pub fn go_back_whole(&mut self) -> Result<Checkpoint, RestoreError> {
        let known: Vec<_> = self.checkpoints().iter().map(|known| known.id).collect();
        let mut unusable = None;
        for id in known.into_iter().rev() {
            match self.go_back(Some(id)) {
                Err(error @ RestoreError::Unusable { .. }) => {
                    unusable.get_or_insert(error);
                }
                gone => return gone,
            }
        }
        match unusable {
            Some(error) => Err(error),
            None => self.go_back(None),
        }
    }

    /// The checkpoint to start from: the newest that is whole.
    pub fn base(&mut self) -> &Base {
        self.base.get_or_insert_with(|| {
            let mut base = self.checkpoints.restore(&self.disk);
            base.passed_over.splice(0..0, self.passed_over.drain(..));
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

    /// As [`replay`](Self::replay); if the log has more records behind the base than `most`, it ends there from now
    /// on. If the process ends meanwhile, the same is to be done again.
    pub fn replay_until<E>(
        &mut self,
        most: Option<u64>,
        mut apply: impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Recovered, ReplayError>
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        assert!(self.log.is_none(), "the log is replayed once");
        let same_boot = self.identity.boot == self.options.boot;
        self.base();
        let base = self.base.as_ref().expect("asked for above");
        self.checkpoints.begin_log(&mut self.disk, base)?;
        if base.begins_log() && base.passed_over.is_empty() {
            // A crash may have left the log of what was abandoned.
            self.checkpoints.remove_garbage(&mut self.disk);
        }
        let directory = self.disk.directory();
        let mut walk = Walk::new(&*directory, self.identity.cluster, base, most)?;
        let stop = walk.run(&mut apply)?;
        let is_cut = stop == Stop::Cut;
        let verdict = repair::judge(&mut walk, stop, same_boot, self.identity.term)?;
        let (records, bytes, newest) = (walk.records, walk.bytes, walk.newest);
        let (end, segment) = walk.into_end(same_boot);
        let last = end.last;
        let file = repair::cut(&mut self.disk, &end, &segment, newest, same_boot, is_cut)?;
        let mut log = Log::new(file, end, self.options.shape(self.identity.cluster));
        log.ensure_reserve(&mut self.disk);
        if self.options.durability == Durability::Durable {
            // What replay hands out may be shown to others from now on, so it must be on disk.
            log.sync(&mut self.disk).map_err(into_replay_error)?;
        }
        self.log = Some(log);
        let new_generation = self.generation_due(&last, same_boot || verdict.ended_clean);
        self.pending = new_generation.filter(|_| !self.options.is_replicated);
        Ok(Recovered {
            last,
            records,
            bytes,
            ended_clean: verdict.ended_clean,
            same_boot,
            torn: verdict.torn,
            new_generation,
        })
    }

    /// The records before the [`base`](Self::base), as far as the log still has them and a checkpoint says where they
    /// begin, if so many are `behind` it: for other servers, which may lack some. None if they cannot be read.
    #[must_use]
    pub fn records_before_base(&self, behind: u64) -> Vec<Record> {
        let newest = self.base.as_ref().and_then(|base| base.checkpoint.as_ref());
        let Some(newest) = newest.filter(|newest| !newest.origin.begins_log()) else {
            return Vec::new();
        };
        let directory = self.disk.directory();
        let segments = directory.list(segment::DIRECTORY).unwrap_or_default();
        let first = segments.iter().filter_map(|it| segment::index_of(it)).min();
        let first = first.unwrap_or(u64::MAX);
        let mut earlier = None;
        let mut checkpoints = self.checkpoints().iter().rev();
        let mut begins_log = false;
        for checkpoint in checkpoints.by_ref().filter(|it| it.id < newest.id) {
            if checkpoint.position.segment < first {
                break;
            }
            earlier = Some(checkpoint.clone());
            begins_log = checkpoint.origin.begins_log();
            if begins_log {
                break;
            }
        }
        if earlier.is_none() && first > 1 {
            return Vec::new();
        }
        let base = Base {
            // The log has everything from the first record on, unless the heap went back since.
            checkpoint: earlier.filter(|_| first > 1 || begins_log),
            ..Base::default()
        };
        let mut records = Vec::new();
        let walk = Walk::new(&*directory, self.identity.cluster, &base, None);
        let walked = walk.and_then(|mut walk| {
            walk.run(&mut |record: &Record| {
                records.push(record.clone());
                Ok::<(), std::convert::Infallible>(())
            })
        });
        match walked {
            Ok(Stop::End) => records.truncate(records.len().saturating_sub(behind as usize)),
            _ => records.clear(),
        }
        records
    }

    /// The generation to begin after a log that ends with `last`. One that was due stays due until
    /// its record is on disk, which is before its first commit.
    fn generation_due(&self, last: &Stamp, complete: bool) -> Option<Generation> {
        let recorded = self.identity.generation;
        let memory = self.identity.durability == Durability::Memory;
        let lost = memory && !complete && self.was_led();
        if lost && !canary::strikes(Canary::ReuseNumber) {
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
    pub fn ballot(&self) -> Result<Option<Ballot>, OpenError> {
        ballot::load(&*self.disk.directory())
    }

    /// Brings that on disk.
    pub fn cast(&mut self, ballot: &Ballot) -> Result<(), FileError> {
        ballot::save(&*self.disk.directory(), ballot)
    }

    /// Takes the heap of one of several page servers for itself, since the others are gone for good. What they had
    /// answered may be missing here, so a new generation begins.
    pub fn leave_others(&mut self) -> Result<(), FileError> {
        self.replace_identity(Identity {
            generation: self.identity.generation.next(),
            ..self.identity
        })?;
        self.disk.directory().remove(ballot::NAME)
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
    pub fn follow(&mut self) -> Result<(), FileError> {
        let identity = Identity {
            term: self.identity.term.max(self.last().term),
            boot: self.options.boot,
            generation: self.newest_generation(),
            durability: self.options.durability,
            ..self.identity
        };
        self.replace_identity(identity)?;
        self.leading = true;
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
            | Body::Kept { .. }
            | Body::LinePages { .. }
            | Body::RecoveryLine { .. } => false,
            Body::Joined(_)
            | Body::Left(_)
            | Body::Term
            | Body::Generation
            | Body::Clean
            | Body::Servers(_) => true,
        };
        if is_control {
            self.prepare(record)?;
        }
        assert!(self.leading, "a term is begun before anything is logged");
        assert!(
            is_control || self.pending.is_none(),
            "generation {:?} must begin before a commit",
            self.pending
        );
        let log = self.log.as_mut().expect("a term is begun after the replay");
        log.append(&mut self.disk, record)?;
        if let Body::Generation = record.body {
            self.pending = None;
        }
        match record.body {
            // Who has lost the list of servers with its power would take itself for the only one.
            Body::Generation | Body::Clean | Body::Servers(_) => self.sync().map(drop),
            _ => Ok(()),
        }
    }

    /// Checks that there is room for a control record, and notes in the identity what must be known before
    /// the log has it: a term or a generation that somebody may have heard of is never begun again.
    fn prepare(&mut self, record: &Record) -> Result<(), AppendError> {
        let (bytes, room) = (record.encoded_bytes() as u64, self.control_room());
        if bytes > room {
            return Err(AppendError::NoRoom { bytes, room });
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
                    generation: self.pending.unwrap_or(known),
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
        self.leading |= matches!(record.body, Body::Term);
        Ok(())
    }

    /// Bytes ([`Record::encoded_bytes`]) that the next commit may take.
    #[must_use]
    pub fn room(&self) -> u64 {
        self.log().room()
    }

    /// Bytes that the next control record may take: a reserve is kept for them when commits find
    /// no room any more.
    #[must_use]
    pub fn control_room(&self) -> u64 {
        self.log().free()
    }

    /// Whether the log can go on, as of the last [`maintain`](Self::maintain).
    #[must_use]
    pub fn space(&self) -> &Space {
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
    pub fn begin_checkpoint(&mut self, cut: Cut) -> CheckpointId {
        assert_eq!(cut.stamp, self.last(), "the cut is where the log ends");
        let position = self.log().position();
        self.checkpoints.begin(&mut self.disk, cut, position)
    }

    /// Whether a checkpoint is being taken.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.checkpoints.is_running()
    }

    /// How many pages the running checkpoint takes now, so that few wait for the disk.
    #[must_use]
    pub fn checkpoint_room(&self) -> usize {
        self.checkpoints.room()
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
    /// [`poll_sync`](Self::poll_sync). It comes to exist only if its cut `is_final`: no other server's log will take
    /// it back.
    pub fn poll_checkpoint(
        &mut self,
        is_final: bool,
    ) -> Option<Result<Checkpoint, CheckpointError>> {
        let log = self.log.as_mut().expect("the log is replayed first");
        let outcome = self.checkpoints.poll(&mut self.disk, |position| {
            is_final && log.is_synced(position)
        })?;
        if outcome.is_ok() {
            log.forget_before(self.checkpoints.log_needed_from());
            self.checkpoints.remove_garbage(&mut self.disk);
        }
        Some(outcome)
    }

    /// Writes down that `image` is damaged: the next opening passes over every checkpoint made of it,
    /// and starts from an older one and the log behind that. To be called before this process ends,
    /// for it cannot go on with pages that it cannot read.
    pub fn condemn(&mut self, image: CheckpointId) -> Result<(), FileError> {
        self.checkpoints.condemn(&mut self.disk, image)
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
    pub fn was_led(&self) -> bool {
        self.identity.was_led()
    }

    /// What this opening promises for an answered commit.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.options.durability
    }

    fn log(&self) -> &Log<D::File> {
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
