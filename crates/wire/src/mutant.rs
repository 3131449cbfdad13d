//! Bugs planted on purpose, each by one condition right beside the rule that it breaks, to see that
//! the oracles notice: mutation testing (DeMillo, Lipton, Sayward, "Hints on test data selection",
//! Computer 1978), with mutants chosen by hand among the mistakes that a maintainer might make.
//!
//! In a release [`triggers`] is the constant `false` and the conditions are gone. A build with debug assertions
//! can plant one bug at a time on a thread; `cargo xtask canaries` tries them all. This is the lowest crate, so
//! that every other one reaches it.

/// Declares the canaries: what each breaks, its name, and how seldom it strikes.
macro_rules! mutants {
    ($($(#[$what:meta])+ $mutant:ident = $name:literal, one in $one_in:literal;)+) => {
        /// A bug to plant.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant {
            $($(#[$what])+ $mutant,)+
        }

        impl Mutant {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$mutant),+];

            /// The name by which a command knows it.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$mutant => $name,)+
                }
            }

            /// A planted bug strikes at one of so many opportunities: a bug that always strikes is
            /// found by any test.
            #[must_use]
            pub const fn one_in(self) -> u64 {
                match self {
                    $(Self::$mutant => $one_in,)+
                }
            }
        }
    };
}

mutants! {
    /// The leader leaves one line read out of the validation.
    SkipReadValidation = "skip-read-line", one in 20;
    /// A line opened for writing and left as it was is not among the lines read.
    DropSilentStores = "drop-silent-stores", one in 3;
    /// A station claims the newest snapshot that has arrived, not the one that it read.
    EarlySnapshot = "early-snapshot", one in 20;
    /// A page missed is brought to a queued commit, beneath the running transaction.
    InstallPastSnapshot = "apply-beneath", one in 20;
    /// A station takes a group of batches for finished before the last one has come.
    ApplyUnfinished = "apply-unfinished", one in 20;
    /// The history serves a page newer than the snapshot that it is said to be at.
    ServeNewer = "serve-newer", one in 20;
    /// In durable mode, a commit counts as logged before it is on disk.
    AckBeforeFsync = "answer-before-log", one in 20;
    /// A station is told that the newest commit is durable before it is on disk.
    EarlyDurable = "early-durable", one in 20;
    /// After a restart that lost answered commits no generation begins: their numbers are used anew.
    ReuseNumber = "reuse-number", one in 3;
    /// The leader serves a page and forgets to write down who holds it.
    ForgetHolder = "forget-holder", one in 20;
    /// The history keeps everything.
    NeverPruneVersions = "keep-history", one in 1;
    /// A page is served as of a snapshot that does not exist yet.
    TrustSnapshot = "trust-snapshot", one in 1;
    /// The leader declares a member dead, but still hears it when it comes back.
    KeepFailedIncarnation = "keep-dead-life", one in 3;
    /// A transaction that began in a life that was dropped goes on in the next one.
    AcceptOldIncarnation = "accept-old-life", one in 1;
    /// A station that has seen the heap before a new generation took commits back is let in with its pages.
    StaleGeneration = "stale-generation", one in 1;
    /// A station whose heap was rolled back keeps its pages in its next life.
    RollbackForgetsCache = "rollback-forgets-cache", one in 1;
    /// Own bytes that were set aside, while changes of others went beneath, are not put back.
    LoseMerge = "lose-merge", one in 20;
    /// A backlog that collapses loses a line.
    LoseCollapsedCacheLine = "lose-collapsed-line", one in 20;
    /// A batch that is being collapsed at its station keeps changes older than a page served later.
    KeepOldChanges = "keep-old-changes", one in 1;
    /// The item that fills a batch is lost.
    DropTail = "drop-tail", one in 20;
    /// A batch says that it completes the stream while more is queued.
    EarlyThrough = "early-through", one in 20;
    /// A commit that was refused is answered as if it were in the heap.
    AcceptRejected = "accept-refused", one in 20;
    /// A request of a pipeline is ordered although the one that it follows was refused.
    FollowRejected = "follow-refused", one in 3;
    /// Own commits count as seen by those that follow although somebody else wrote the line before.
    SkipPipelineValidation = "see-too-much", one in 1;
    /// A transaction begins on unanswered changes although somebody else has changed their lines.
    IgnorePipelineConflict = "ignore-clash", one in 1;
    /// What others change goes over a station's unanswered changes, not beneath them.
    OverwritePending = "apply-over", one in 1;
    /// A commit sent again is answered with the newest number, not its own.
    WrongNumber = "wrong-number", one in 1;
    /// The outcome of a commit is not restored from the log, so the same id can commit again.
    CommitTwice = "commit-twice", one in 3;
    /// The answer to an older question for the newest snapshot is taken for that to the last one.
    StaleLatest = "stale-latest", one in 2;
    /// A station that begins to wait for a change passes over those that are queued already.
    LoseWakeUp = "lose-wake-up", one in 1;
    /// Commits of others do not wait for the holder of the token.
    SkipToken = "skip-token", one in 1;
    /// A record of the log is believed although its checksum fails.
    IgnoreChecksum = "ignore-checksum", one in 1;
    /// An abort leaves a line as the transaction changed it.
    ForgetUndo = "forget-undo", one in 20;
    /// An activity's results are put into the heap although its claim has passed to somebody else.
    RunTwice = "run-twice", one in 1;
    /// An entry of an outbox is delivered before it is durable.
    DeliverEarly = "deliver-early", one in 1;
    /// A block is handed out and not marked, so that it is handed out again.
    DoubleAlloc = "double-alloc", one in 20;
    /// A page about to change is not copied although a checkpoint has yet to collect it.
    ForgetCopy = "forget-copy", one in 20;
    /// A checkpoint is named in the manifest before its image is on disk.
    ManifestBeforeFsync = "manifest-before-fsync", one in 3;
    /// The log behind the older of the two newest checkpoints is removed.
    DropLogEarly = "drop-log-early", one in 1;
    /// What a leader has written counts as being on a majority.
    EarlyQuorum = "early-majority", one in 20;
    /// A page server forgets whom it has voted for when its process ends.
    ForgetVote = "forget-vote", one in 1;
    /// A leader answers although another one may have been elected.
    IgnoreLease = "ignore-lease", one in 1;
    /// A checkpoint is published although its cut may be taken back.
    UncommittedCheckpoint = "uncommitted-checkpoint", one in 1;
    /// Bytes of a page that another server has are taken, whenever they are from.
    TrustFollowerRead = "trust-copies", one in 1;
    /// A station does not hear that its copy of a page is out of date.
    LoseInvalidation = "lose-invalidation", one in 5;
    /// A page whose newest bytes are with a station is served as it was.
    ServeStale = "serve-stale", one in 1;
    /// Commits are undone with their station although others have seen a part of them.
    UndoSeen = "undo-seen", one in 1;
    /// What a station had sent for other stations when its connection broke is not sent again.
    ForgetWriteBack = "forget-changes", one in 1;
    /// A home acknowledges the changes of a page without making them.
    LoseDiff = "lose-diff", one in 20;
    /// A station does not tell of the last page that it wrote.
    DropWriteNotice = "drop-notice", one in 10;
    /// A lock is granted although somebody has it.
    GrantTwice = "grant-twice", one in 5;
    /// A barrier is released although somebody has not come.
    ReleaseEarly = "release-early", one in 10;
    /// A barrier opens although changes are still under way.
    OpenEarly = "open-early", one in 5;
    /// A page is opened to stores before its twin is kept.
    LateTwin = "late-twin", one in 20;
    /// A member does not hear that a page has moved.
    StaleHome = "stale-home", one in 5;
    /// A home forgets who has a copy.
    ForgetReader = "forget-reader", one in 20;
    /// A home answers a fetch of an interval that has not begun there.
    ServeEarly = "serve-early", one in 2;
    /// A home does not send a page anew to who awaits it.
    SkipPush = "skip-push", one in 5;
    /// A sequential page is opened to stores although somebody may have a copy.
    StoreEarly = "store-early", one in 5;
    /// A station says that its copy of a sequential page is gone, and keeps it.
    KeepCopy = "keep-copy", one in 5;
    /// A page that a recovery line has yet to collect changes, and is not copied before.
    SkipCheckpointCopy = "forget-line-copy", one in 5;
    /// What others change behind a barrier is in the line that is cut there.
    LateCheckpointBarrier = "cut-late", one in 1;
    /// A page that has moved here is not among those that have changed since the last line.
    ForgetMigrated = "forget-moved", one in 5;
    /// A station comes to a barrier while a flag that it has raised is still on its way.
    LateFlag = "late-flag", one in 1;
    /// Parts of a team that has ended are taken as a line, although another one has begun.
    AcceptOldEpoch = "old-formation", one in 1;
    /// The leader forgets which line was given up, so that others wait for its missing part.
    ForgetAbortedCheckpoint = "forget-given-up", one in 1;
    /// A page of a recovery line is missing in the log.
    DropCheckpointPage = "forget-line-page", one in 5;
    /// A part that was begun on a connection that broke is gone on with on the next one.
    ResumeShard = "resume-part", one in 1;
    /// What was asked of a line and has not come is not asked again on the next connection.
    ForgetLoad = "forget-load", one in 1;
    /// Nobody is told that a part which broke off does not come.
    ForgetShardAbort = "forget-withdrawal", one in 1;
    /// A line that follows one that was given up leaves out what was in that.
    IgnoreFailedCheckpoint = "forget-lost-line", one in 1;
    /// A page that was overheard is taken by its number, though it may be older than the line.
    TrustSnoopedPage = "trust-number", one in 1;
    /// A worker races, and the log does not say so.
    UnloggedRace = "log-race", one in 1;
    /// A worker that repeats a phase takes a lock as soon as it is free, and not in the order that was logged.
    ReplayOutOfOrder = "receive-out-of-order", one in 1;
    /// A lock goes back before the coordinator is told who has had it.
    LateDeterminant = "note-late", one in 1;
    /// A station gets a lock, and is not told who has had it before.
    GrantWithoutDeterminants = "grant-untold", one in 1;
    /// What a worker has stored since it last met others is forgotten when a station is lost.
    ForgetLastStores = "forget-last-stores", one in 1;
    /// Bytes that were lent are logged although their page has not come.
    LogAbsentPage = "log-absent-page", one in 1;
    /// Workers that have stayed go on while their memory is in the past.
    LiftReplayGuardEarly = "lift-early", one in 1;
    /// A team ignores that the cluster has removed one of its stations.
    IgnoreMembership = "ignore-membership", one in 1;
    /// A silent link between two stations never leads to a verdict.
    IgnoreLinkSilence = "ignore-link-silence", one in 1;
    /// The checkpoint client's connection never times out.
    NoCheckpointTimeout = "no-checkpoint-timeout", one in 1;
    /// The leader serves checkpoint requests of a station that it has removed.
    ServeRemoved = "serve-removed", one in 1;
}

impl Mutant {
    /// Whether it breaks what several page servers have of each other.
    #[must_use]
    pub const fn affects_replication(self) -> bool {
        matches!(
            self,
            Self::EarlyQuorum
                | Self::ForgetVote
                | Self::IgnoreLease
                | Self::UncommittedCheckpoint
                | Self::TrustFollowerRead
        )
    }

    /// Whether it breaks what stations of one team have of each other, or their recovery lines.
    #[must_use]
    pub const fn affects_teams(self) -> bool {
        matches!(
            self,
            Self::LoseDiff
                | Self::DropWriteNotice
                | Self::GrantTwice
                | Self::ReleaseEarly
                | Self::OpenEarly
                | Self::LateTwin
                | Self::StaleHome
                | Self::ForgetReader
                | Self::ServeEarly
                | Self::SkipPush
                | Self::StoreEarly
                | Self::KeepCopy
                | Self::SkipCheckpointCopy
                | Self::LateCheckpointBarrier
                | Self::ForgetMigrated
                | Self::LateFlag
                | Self::AcceptOldEpoch
                | Self::ForgetAbortedCheckpoint
                | Self::DropCheckpointPage
                | Self::ResumeShard
                | Self::ForgetLoad
                | Self::ForgetShardAbort
                | Self::IgnoreFailedCheckpoint
                | Self::TrustSnoopedPage
                | Self::UnloggedRace
                | Self::ReplayOutOfOrder
                | Self::LateDeterminant
                | Self::GrantWithoutDeterminants
                | Self::ForgetLastStores
                | Self::LogAbsentPage
                | Self::LiftReplayGuardEarly
                | Self::IgnoreMembership
                | Self::IgnoreLinkSilence
                | Self::NoCheckpointTimeout
                | Self::ServeRemoved
        )
    }

    /// The canary called `name`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let mut all = Self::ALL.iter().copied();
        all.find(|mutant| mutant.name() == name)
    }
}

/// Whether canaries can be planted in this build.
pub const AVAILABLE: bool = cfg!(debug_assertions);

/// Whether the bug is planted and strikes at this opportunity.
#[cfg(not(debug_assertions))]
#[inline(always)]
#[must_use]
pub const fn triggers(_mutant: Mutant) -> bool {
    false
}

#[cfg(debug_assertions)]
pub use active::{MutantGuard, enable, triggers};

#[cfg(debug_assertions)]
mod active {
    use std::cell::Cell;
    use std::marker::PhantomData;

    use super::Mutant;

    thread_local! {
        /// The bug planted on this thread, and the state of its generator.
        static ACTIVE_MUTANT: Cell<Option<(Mutant, u64)>> = const { Cell::new(None) };
    }

    /// A bug is planted on this thread for as long as this lives.
    #[derive(Debug)]
    #[must_use]
    pub struct MutantGuard(PhantomData<*const ()>);

    /// Plants a bug on this thread; `seed` decides at which opportunities it strikes.
    pub fn enable(mutant: Mutant, seed: u64) -> MutantGuard {
        ACTIVE_MUTANT.set(Some((mutant, seed)));
        MutantGuard(PhantomData)
    }

    impl Drop for MutantGuard {
        fn drop(&mut self) {
            ACTIVE_MUTANT.set(None);
        }
    }

    /// Whether the bug is planted and strikes at this opportunity.
    #[must_use]
    pub fn triggers(mutant: Mutant) -> bool {
        let Some((_, state)) = ACTIVE_MUTANT
            .get()
            .filter(|(enabled, _)| *enabled == mutant)
        else {
            return false;
        };
        let state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        ACTIVE_MUTANT.set(Some((mutant, state)));
        mix(state).is_multiple_of(mutant.one_in())
    }

    /// The output function of SplitMix64 (Steele, Lea, Flood, OOPSLA 2014).
    fn mix(state: u64) -> u64 {
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutant_names_are_unique() {
        for &mutant in Mutant::ALL {
            assert_eq!(Mutant::from_name(mutant.name()), Some(mutant));
        }
    }

    #[cfg(debug_assertions)]
    #[test]
    fn only_the_enabled_mutant_triggers_deterministically() {
        let hits = || {
            let _guard = enable(Mutant::SkipReadValidation, 7);
            assert!((0..1000).all(|_| !triggers(Mutant::DropTail)));
            let hits = (0..1000).map(|_| triggers(Mutant::SkipReadValidation));
            hits.collect::<Vec<_>>()
        };
        let first = hits();
        assert!((20..100).contains(&first.iter().filter(|hit| **hit).count()));
        assert_eq!(first, hits());
        assert!(
            (0..1000).all(|_| !triggers(Mutant::SkipReadValidation)),
            "uprooted"
        );
    }
}
