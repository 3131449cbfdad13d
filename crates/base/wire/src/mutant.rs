//! Hand-written mutants that check whether the test oracles detect bugs.
//!
//! Each mutant is a plausible maintainer's mistake, guarded by a condition next to the rule that it
//! breaks (mutation testing: DeMillo, Lipton, Sayward, "Hints on test data selection", Computer
//! 1978).
//!
//! In release builds, [`triggers`] is the constant `false` and the conditions are optimized out. A
//! build with debug assertions can enable one mutant at a time per thread; `cargo xtask mutants`
//! runs them all. The module is in the lowest crate so that all other crates can use it.

/// Declares the mutants by subsystem, each with a description, a name and a trigger rate.
macro_rules! mutants {
    ($($subsystem:ident {
        $($(#[$what:meta])+ $mutant:ident = $name:literal, one in $one_in:literal;)+
    })+) => {
        /// A deliberate bug that a test can enable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant {
            $($($(#[$what])+ $mutant,)+)+
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: &[Self] = &[$($(Self::$mutant,)+)+];

            /// Returns the name used on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$mutant => $name,)+)+
                }
            }

            /// Returns `n` such that the mutant triggers on average once per `n` opportunities. A
            /// bug that always triggers is usually too easy to detect.
            #[must_use]
            pub const fn one_in(self) -> u64 {
                match self {
                    $($(Self::$mutant => $one_in,)+)+
                }
            }

            /// Returns the part of Plurix that the mutant breaks.
            #[must_use]
            pub const fn subsystem(self) -> Subsystem {
                match self {
                    $($(Self::$mutant)|+ => Subsystem::$subsystem,)+
                }
            }
        }
    };
}

/// The part of Plurix that a mutant breaks.
#[derive(Debug, Clone, Copy)]
pub enum Subsystem {
    /// Transactions and their storage.
    Transactions,
    /// Replication between page servers.
    Replication,
    /// Write-invalidate coherence of the heap.
    InvalidateMode,
    /// The team protocols and team checkpoints.
    Teams,
    /// The page coherence of distributed threads.
    Threads,
}

mutants! {
    Transactions {
        /// The leader omits one cache line of the read set from validation.
        SkipReadValidation = "skip-read-validation", one in 20;
        /// A cache line that was opened for writing but not modified is omitted from the read set.
        DropSilentStores = "drop-silent-stores", one in 3;
        /// A station commits with the latest snapshot it has received instead of the one it read.
        EarlySnapshot = "early-snapshot", one in 20;
        /// A fetched page is installed with changes that are newer than the running transaction's
        /// snapshot.
        InstallPastSnapshot = "install-past-snapshot", one in 20;
        /// A station applies an atomic group of update batches before the last one has arrived.
        ApplyUnfinished = "apply-unfinished", one in 20;
        /// The version store serves a page that is newer than the reported snapshot.
        ServeNewer = "serve-newer", one in 20;
        /// In durable mode, a commit is treated as logged before it is on disk.
        AckBeforeFsync = "ack-before-fsync", one in 20;
        /// The leader reports the latest commit as durable before it is on disk.
        EarlyDurable = "early-durable", one in 20;
        /// A restart that lost acknowledged commits starts no new generation, so commit numbers are
        /// reused.
        ReuseNumber = "reuse-number", one in 3;
        /// The leader serves a page without registering the station as a holder.
        ForgetHolder = "forget-holder", one in 20;
        /// The version store is never pruned.
        NeverPruneVersions = "never-prune-versions", one in 1;
        /// The leader serves a page at a snapshot that does not exist yet.
        TrustSnapshot = "trust-snapshot", one in 1;
        /// The leader declares a member failed but accepts its messages when it reconnects.
        KeepFailedIncarnation = "keep-failed-incarnation", one in 3;
        /// A transaction that began in a removed incarnation continues in the next one.
        AcceptOldIncarnation = "accept-old-incarnation", one in 1;
        /// A station that has seen rolled-back commits is admitted with its cached pages.
        StaleGeneration = "stale-generation", one in 1;
        /// A station keeps its cached pages in its next incarnation after a heap rollback.
        RollbackForgetsCache = "rollback-forgets-cache", one in 1;
        /// While its commit is in flight, a station applies remote changes and fails to reapply its
        /// own writes on top.
        LoseMerge = "lose-merge", one in 20;
        /// The leader loses a cache line when it merges the updates queued for a lagging station.
        LoseCollapsedCacheLine = "lose-collapsed-cache-line", one in 20;
        /// When the leader merges the updates queued for a lagging station, it keeps changes that a
        /// newer queued copy of the page supersedes.
        KeepOldChanges = "keep-old-changes", one in 1;
        /// The item that fills a batch of a station's update stream is lost.
        DropTail = "drop-tail", one in 20;
        /// An update batch is marked as the last of its atomic group although more items are
        /// queued.
        EarlyThrough = "early-through", one in 20;
        /// A rejected commit is acknowledged as committed.
        AcceptRejected = "accept-rejected", one in 20;
        /// A pipelined request commits although its predecessor was rejected.
        FollowRejected = "follow-rejected", one in 3;
        /// A pipelined commit passes validation although another station wrote a cache line that it
        /// read.
        SkipPipelineValidation = "skip-pipeline-validation", one in 1;
        /// A transaction begins on top of unacknowledged writes that conflict with a remote commit.
        IgnorePipelineConflict = "ignore-pipeline-conflict", one in 1;
        /// Remote changes overwrite a station's unacknowledged writes.
        OverwritePending = "overwrite-pending", one in 1;
        /// A retransmitted commit is acknowledged with the latest commit number instead of its own.
        WrongNumber = "wrong-number", one in 1;
        /// A commit's outcome is not restored from the WAL, so the same id can commit again.
        CommitTwice = "commit-twice", one in 3;
        /// A station accepts the reply to an earlier request for the latest snapshot as the reply
        /// to its current request.
        StaleLatest = "stale-latest", one in 2;
        /// A station that starts to wait for a change ignores changes that are already queued.
        LoseWakeUp = "lose-wake-up", one in 1;
        /// Other stations' commits do not wait for the holder of the priority token.
        SkipToken = "skip-token", one in 1;
        /// A WAL record is accepted despite a checksum mismatch.
        IgnoreChecksum = "ignore-checksum", one in 1;
        /// An abort fails to restore a modified cache line.
        ForgetUndo = "forget-undo", one in 20;
        /// A station commits a task's results although the task was reassigned to another station.
        RunTwice = "run-twice", one in 1;
        /// An entry of a transactional outbox is delivered before its commit is durable.
        DeliverEarly = "deliver-early", one in 1;
        /// The allocator does not mark a block as used, so the block is allocated twice.
        DoubleAlloc = "double-alloc", one in 20;
        /// Copy-on-write is skipped for a page that a checkpoint has not collected yet.
        ForgetCopy = "forget-copy", one in 20;
        /// A checkpoint is added to the manifest before its file is on disk.
        ManifestBeforeFsync = "manifest-before-fsync", one in 3;
        /// The WAL that follows the second-latest checkpoint is deleted.
        DropLogEarly = "drop-log-early", one in 1;
    }
    Replication {
        /// The leader treats records that it has only written locally as replicated to a quorum.
        EarlyQuorum = "early-quorum", one in 20;
        /// A page server does not persist its vote across a restart.
        ForgetVote = "forget-vote", one in 1;
        /// The leader replies without a valid lease, although another leader may have been elected.
        IgnoreLease = "ignore-lease", one in 1;
        /// A checkpoint is published although its log position is not committed yet.
        UncommittedCheckpoint = "uncommitted-checkpoint", one in 1;
    }
    InvalidateMode {
        /// A station does not receive the invalidation of a cached page.
        LoseInvalidation = "lose-invalidation", one in 5;
        /// The leader serves its stale version of a page that is dirty at a station.
        ServeStale = "serve-stale", one in 1;
        /// A failed station's commits are undone although other stations have seen some of them.
        UndoSeen = "undo-seen", one in 1;
        /// The leader overlooks that other stations can see the writes that a commit sends through.
        HideWriteThrough = "hide-write-through", one in 1;
        /// A station does not retransmit unacknowledged write-backs after reconnecting.
        ForgetWriteBack = "forget-write-back", one in 1;
    }
    Teams {
        /// A home acknowledges a diff without applying it.
        LoseDiff = "lose-diff", one in 20;
        /// A station omits the write notice for the last page that it wrote.
        DropWriteNotice = "drop-write-notice", one in 10;
        /// A station passes on only its own write notices, and not those that it has received.
        DropForeignNotices = "drop-foreign-notices", one in 1;
        /// A lock is granted while it is still held.
        GrantTwice = "grant-twice", one in 5;
        /// A barrier is released before all stations have arrived.
        ReleaseEarly = "release-early", one in 10;
        /// A barrier arrival travels along the tree after a message to the coordinator.
        OvertakingArrival = "overtaking-arrival", one in 1;
        /// Workers leave a barrier while diffs are still in flight.
        OpenEarly = "open-early", one in 5;
        /// A page becomes writable before its twin is created.
        LateTwin = "late-twin", one in 20;
        /// A station is not notified that a page's home has migrated.
        StaleHome = "stale-home", one in 5;
        /// A home omits a reader from a page's copyset.
        ForgetReader = "forget-reader", one in 20;
        /// A page's home answers a fetch for a barrier interval that it has not entered yet.
        ServeEarly = "serve-early", one in 2;
        /// A home does not push an updated page to a subscriber.
        SkipPush = "skip-push", one in 5;
        /// A sequentially consistent page becomes writable while read copies may still exist.
        StoreEarly = "store-early", one in 5;
        /// A station acknowledges the invalidation of a sequentially consistent page but keeps its
        /// copy.
        KeepCopy = "keep-copy", one in 5;
        /// Copy-on-write is skipped for a page that a team checkpoint has not collected yet.
        SkipCheckpointCopy = "skip-checkpoint-copy", one in 5;
        /// A write fault adds pages to a full copy-on-write buffer instead of waiting.
        IgnoreBufferLimit = "ignore-buffer-limit", one in 5;
        /// A team checkpoint includes diffs that were made after its barrier.
        LateCheckpointBarrier = "late-checkpoint-barrier", one in 1;
        /// A page that migrated to a station is not marked as modified since the last team
        /// checkpoint.
        ForgetMigrated = "forget-migrated", one in 5;
        /// A station arrives at a barrier while one of its flag updates is still in flight.
        LateFlag = "late-flag", one in 1;
        /// Shards from an old membership epoch form a team checkpoint after a new epoch has begun.
        AcceptOldEpoch = "accept-old-epoch", one in 1;
        /// The leader forgets that a team checkpoint was aborted, so stations wait for the missing
        /// shard.
        ForgetAbortedCheckpoint = "forget-aborted-checkpoint", one in 1;
        /// A published page of a team checkpoint is omitted from the WAL.
        DropCheckpointPage = "drop-checkpoint-page", one in 5;
        /// A shard upload that was interrupted by a disconnect continues on the next connection.
        ResumeShard = "resume-shard", one in 1;
        /// Outstanding loads from a team checkpoint are not requested again after reconnecting.
        ForgetLoad = "forget-load", one in 1;
        /// A station does not report that its interrupted shard upload was aborted.
        ForgetShardAbort = "forget-shard-abort", one in 1;
        /// A team checkpoint omits the pages of the preceding, aborted checkpoint.
        IgnoreFailedCheckpoint = "ignore-failed-checkpoint", one in 1;
        /// A snooped page is matched by page number only, although it may predate the team
        /// checkpoint.
        TrustSnoopedPage = "trust-snooped-page", one in 1;
        /// Copies of a shard are placed on different stores, but possibly on the same host.
        PlaceOnOneHost = "place-on-one-host", one in 1;
        /// A shard is reported as complete when the first of its stores has acknowledged it.
        AckFirstCopy = "ack-first-copy", one in 1;
        /// A team checkpoint is acknowledged before its manifest is on disk.
        AckUnsyncedManifest = "ack-unsynced-manifest", one in 1;
        /// A stored shard is deleted while its checkpoint waits for the other shards.
        DeletePendingShard = "delete-pending-shard", one in 1;
        /// A shard is deleted although a heap checkpoint refers to it.
        DeleteNeededShard = "delete-needed-shard", one in 1;
        /// A superseded shard is never deleted.
        KeepRetiredShard = "keep-retired-shard", one in 1;
        /// Shards that the latest checkpoint inherited from earlier ones are not re-replicated.
        SkipReReplication = "skip-re-replication", one in 1;
        /// A manifest takes a page from an old shard although a new shard has it.
        PreferOldShard = "prefer-old-shard", one in 5;
        /// A worker's data race is not recorded in the message log.
        UnloggedRace = "unlogged-race", one in 1;
        /// A replaying worker acquires a lock as soon as it is free instead of in the logged order.
        ReplayOutOfOrder = "replay-out-of-order", one in 1;
        /// A lock is returned to the coordinator before the determinants of its acquisitions are
        /// sent.
        LateDeterminant = "late-determinant", one in 1;
        /// A station is granted a lock without the determinants of its earlier acquisitions.
        GrantWithoutDeterminants = "grant-without-determinants", one in 1;
        /// A worker's writes since its last synchronization are not logged when a station fails.
        ForgetLastStores = "forget-last-stores", one in 1;
        /// The message log records bytes that a worker borrowed as written, although their page was
        /// never fetched.
        LogAbsentPage = "log-absent-page", one in 1;
        /// A page is sent to another station although the message log has not copied its stores.
        SendDeferredStore = "send-deferred-store", one in 1;
        /// Surviving workers resume before replay has restored their memory.
        LiftReplayGuardEarly = "lift-replay-guard-early", one in 1;
        /// A team ignores that the cluster has removed one of its stations.
        IgnoreMembership = "ignore-membership", one in 1;
        /// The failure detector never acts on a link between two stations that has gone silent.
        IgnoreLinkSilence = "ignore-link-silence", one in 1;
        /// The checkpoint client's connection never times out.
        NoCheckpointTimeout = "no-checkpoint-timeout", one in 1;
        /// The leader serves checkpoint requests of a station that it has removed.
        ServeRemoved = "serve-removed", one in 1;
    }
    Threads {
        /// A cache copies a recalled page before it write-protects the page.
        CopyBeforeProtect = "copy-before-protect", one in 1;
        /// A cache installs granted pages without first evicting the outdated ones.
        KeepOutdated = "keep-outdated", one in 1;
        /// A cache omits the contents of a page from a supply, because it has leased a copy to the
        /// receiver.
        RelyOnLeasedCopy = "rely-on-leased-copy", one in 1;
        /// A cache forgets a copy that was returned under a lease which has since ended.
        AcceptEndedLease = "accept-ended-lease", one in 1;
        /// A thread waits for a timed push instead of requesting its page.
        AwaitTimedPush = "await-timed-push", one in 1;
        /// A fault before a join is deferred without a time limit.
        DeferUntilArrival = "defer-until-arrival", one in 1;
        /// A cache gives up a page although the page is pinned.
        IgnorePin = "ignore-pin", one in 1;
        /// An owner forgets a copy instead of invalidating it.
        SkipInvalidation = "skip-invalidation", one in 20;
        /// A futex's manager ignores that a node has woken a waiter that it has woken itself.
        LoseCrossedWake = "lose-crossed-wake", one in 1;
        /// A node that stops does not report the futex waits that its requests have ended.
        LoseWakeAtStop = "lose-wake-at-stop", one in 1;
        /// Threads wait at a barrier's manager while another one has entered it through memory.
        MixBarrierPaths = "mix-barrier-paths", one in 1;
        /// A node gives up the page of a futex before its manager has the waiter.
        LateWaiter = "late-waiter", one in 1;
        /// A cache passes ownership on while a checkpoint is finding the owners.
        ServeWhileFrozen = "serve-while-frozen", one in 1;
        /// A page of a snapshot is written or moved before it has been copied.
        WriteBeforeSave = "write-before-save", one in 1;
        /// A time slice defers requests although its node has long been waiting itself.
        DeferWhileStalled = "defer-while-stalled", one in 1;
        /// A node passes its arrival at a barrier on without waiting for its other neighbors.
        ArriveForChildren = "arrive-for-children", one in 1;
        /// A node confirms an invalidation although its children still have copies from it.
        ConfirmForChildren = "confirm-for-children", one in 1;
    }
}

impl Mutant {
    /// Looks up a mutant by its [name](Self::name).
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let mut all = Self::ALL.iter().copied();
        all.find(|mutant| mutant.name() == name)
    }
}

/// Whether mutants can be enabled in this build.
pub const AVAILABLE: bool = cfg!(debug_assertions);

/// Always returns `false`, because mutants require debug assertions.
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
        /// The mutant enabled on this thread, and the state of its random number generator.
        static ACTIVE_MUTANT: Cell<Option<(Mutant, u64)>> = const { Cell::new(None) };
    }

    /// Disables the current thread's mutant when dropped.
    #[derive(Debug)]
    #[must_use]
    pub struct MutantGuard(PhantomData<*const ()>);

    /// Enables `mutant` on this thread. `seed` determines the opportunities at which it triggers.
    pub fn enable(mutant: Mutant, seed: u64) -> MutantGuard {
        ACTIVE_MUTANT.set(Some((mutant, seed)));
        MutantGuard(PhantomData)
    }

    impl Drop for MutantGuard {
        fn drop(&mut self) {
            ACTIVE_MUTANT.set(None);
        }
    }

    /// Returns `true` if `mutant` is enabled on this thread and triggers at this opportunity.
    #[must_use]
    pub fn triggers(mutant: Mutant) -> bool {
        let active = ACTIVE_MUTANT.get();
        let Some((_, state)) = active.filter(|(enabled, _)| *enabled == mutant) else {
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
        // Dropping the guard has disabled the mutant.
        assert!((0..1000).all(|_| !triggers(Mutant::SkipReadValidation)));
    }
}
