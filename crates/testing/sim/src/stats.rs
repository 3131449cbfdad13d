//! Counters and coverage points of a run. They show whether the randomized plans reach the
//! protocol's edge cases.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::AddAssign;

use crate::Mask;
use crate::grouped_enum::grouped;

/// Event and coverage counters of one or more runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunStats {
    /// Simulation events processed.
    pub events: u64,
    /// Commits that the leader appended to its log.
    pub commits: u64,
    /// Faults that became due, including those that the mask omitted.
    pub faults_due: u64,
    /// Injected faults of each kind.
    pub faults: BTreeMap<String, u64>,
    /// Number of hits per coverage point.
    pub coverage: BTreeMap<CoveragePoint, u64>,
}

impl AddAssign<&Self> for RunStats {
    fn add_assign(&mut self, other: &Self) {
        self.events += other.events;
        self.commits += other.commits;
        self.faults_due += other.faults_due;
        for (kind, count) in &other.faults {
            *self.faults.entry(kind.clone()).or_default() += count;
        }
        for (point, count) in &other.coverage {
            *self.coverage.entry(*point).or_default() += count;
        }
    }
}

impl RunStats {
    /// Counts a fault that has become due. Returns its index, unless `mask` omits it.
    pub(crate) fn next_fault(&mut self, mask: &Mask) -> Option<u64> {
        self.faults_due += 1;
        Some(self.faults_due - 1).filter(|index| mask.has_fault(*index))
    }

    pub(crate) fn count_fault(&mut self, kind: impl Debug) {
        *self.faults.entry(format!("{kind:?}")).or_default() += 1;
    }

    pub(crate) fn cover(&mut self, point: CoveragePoint) {
        *self.coverage.entry(point).or_default() += 1;
    }

    pub(crate) fn cover_if(&mut self, is_reached: bool, point: CoveragePoint) {
        if is_reached {
            self.cover(point);
        }
    }
}

grouped! {
/// An edge case of the protocol that some runs should reach. A case that no seed reaches is
/// untested, however many seeds pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CoveragePoint {
    /// The coverage points of a cluster with one page server.
    CLUSTER {
        /// A batch carried whole cache lines because the backlog of deltas had grown too long.
        BacklogCollapsed,
        /// A group of updates did not fit into one batch.
        BatchSplit,
        /// A batch was delayed because the connection's send window was full.
        WindowFull,
        /// A page was served at a snapshot older than its latest version.
        OldPageServed,
        /// A transaction was retried because its snapshot was no longer in the version store.
        SnapshotTooOld,
        /// A station reached its cache limit and evicted pages.
        CacheFull,
        /// A transaction needed more pages than its station's cache limit.
        CacheExceeded,
        /// A session was resumed on a new connection.
        SessionResumed,
        /// A commit request was resent.
        CommitRetried,
        /// A commit request was resent after it had been logged, and was acknowledged as committed.
        RetryAnsweredFromOutcomes,
        /// A station learned that its incarnation was dropped.
        IncarnationUnknown,
        /// A station learned that commits it had seen were lost.
        RolledBack,
        /// A station was rejected because a live station had the requested ID.
        StationIdTaken,
        /// A station timed out waiting for the leader.
        LeaderTimedOut,
        /// A leader found a torn record at the end of its log.
        TornLog,
        /// A leader started a new generation because commits were lost.
        GenerationRaised,
        /// The heap was rolled back to a checkpoint.
        HeapRolledBack,
        /// A station failed and lost commits that no other station had observed, so the other
        /// stations were not affected.
        UnobservedCommitsLost,
        /// A station failed with commits that other stations had partly observed.
        ObservedCommitsLost,
        /// A commit was rejected because the log was full.
        LogFull,
        /// The log had no space even for a join or leave record.
        NoSpaceForMembership,
        /// A station requested that a commit be made durable, and was notified after the log sync.
        DurableOnRequest,
        /// An append or a sync failed, and the leader exited.
        LogFailed,
        /// A leader could not start because the disk was full or failing.
        LeaderCannotStart,
        /// A checkpoint was taken.
        CheckpointTaken,
        /// A checkpoint failed because the disk was full or returned an error.
        CheckpointFailed,
        /// Disk space was so low that a checkpoint had to complete before the log could grow.
        LogYielded,
        /// A page server started from a checkpoint.
        CheckpointRestored,
        /// Pages were relocated from an old checkpoint file into a new one.
        PagesRelocated,
        /// A running page server found a corrupt page in a checkpoint file.
        CheckpointFileDamaged,
        /// The black-box checker found a serial order for a history.
        HistoryValid,
        /// The black-box checker reached its step limit without a result.
        HistoryUndecided,
    }
    /// The coverage points of replicated page servers.
    SERVERS {
        /// A page server was elected leader.
        Elected,
        /// A page server restarted its core because another server had become leader.
        Deposed,
        /// A log was truncated because it had diverged from the leader's.
        LogTruncated,
        /// A server was too far behind to catch up from the log, and received a snapshot.
        SnapshotTransferred,
    }
    /// The coverage points that only teams reach.
    TEAM {
        /// A page's home migrated to its sole writer.
        HomeMigrated,
        /// Diffs were sent to a page's home.
        DiffsSent,
        /// A request for a sequentially consistent page reached a station that was not its owner.
        RequestForwarded,
        /// Ownership of a sequentially consistent page was transferred.
        OwnerChanged,
        /// A cached copy of a sequentially consistent page was invalidated.
        CopyInvalidated,
        /// A remote request was deferred because a local worker had just faulted the page in.
        RequestDeferred,
        /// A single write spanned two pages that other stations were also requesting.
        PairStored,
        /// A lock was revoked because another station requested it.
        LockRevoked,
        /// A lock grant carried write notices.
        GrantWithWriteNotices,
        /// A station's hold window ended, and the locks that it had used were transferred together.
        HoldWindowEnded,
        /// A worker read data that was written outside a lock, after learning of the write under a
        /// lock.
        UnlockedWriteObserved,
        /// A worker resumed because a flag was set.
        FlagSeen,
        /// A station that had left a barrier requested a page from a station that had not.
        FetchBeforeRelease,
        /// A station subscribed to update pushes for a page.
        PageSubscribed,
        /// An update push arrived before its reader had left the barrier.
        PushBeforeRelease,
        /// A team re-formed after a station failed.
        TeamReformed,
        /// The workers of a surviving station kept their state during recovery.
        WorkersNotRolledBack,
        /// A worker's write was replayed from the message log.
        WriteReplayed,
        /// A lock was acquired in the logged order during replay.
        LockOrderReplayed,
        /// A team resumed from a checkpoint.
        TeamCheckpointRestored,
        /// A team checkpoint was committed.
        TeamCheckpointTaken,
        /// A shard of a team checkpoint was rejected.
        ShardRejected,
        /// A station's copy-on-write buffer was full.
        CheckpointBufferFull,
        /// A team checkpoint was abandoned, because its stalled upload blocked the workers.
        UploadStalled,
        /// Pages of a team checkpoint were loaded.
        TeamCheckpointPagesLoaded,
        /// A station retained unchanged pages for local recovery.
        PagesRetained,
        /// A shard store was ordered to delete a shard.
        ShardDeleted,
        /// The leader asked the stations to rewrite the live pages of old shards.
        ShardCompacted,
        /// A shard was copied from one store to another.
        ShardCopied,
        /// The copy of a shard from another store failed.
        ShardCopyFailed,
        /// A shard store found a corrupt shard.
        ShardCorrupt,
        /// A station's upload to a shard store, or its read from one, failed.
        StoreFailed,
        /// A host of shard stores was lost with its disks.
        StoreHostLost,
        /// A team's latest checkpoint lost a shard and was replaced with the previous one.
        CheckpointFellBack,
        /// A team could not resume, because faults had destroyed all copies of a shard.
        CheckpointLost,
        /// A shard store had snooped all pages that a station referenced in its shard.
        PagesSnooped,
        /// A page that was sent as a datagram had to be retransmitted.
        DatagramLost,
        /// A data race was reported.
        RaceDetected,
        /// A station left its team because the cluster had removed a peer.
        PeerDeclaredFailed,
        /// A station found that the cluster had removed it.
        StationFenced,
        /// A station abandoned a silent link to a reachable peer.
        LinkStalled,
        /// A station left the cluster because it could not reach a peer.
        StationExcluded,
        /// A checkpoint client closed a connection that was silent or led to a former leader.
        CheckpointConnectionReplaced,
        /// The page server refused a checkpoint request of a removed station.
        RemovedStationRefused,
    }
    /// The coverage points of distributed threads.
    THREADS {
        /// A cache requested several pages for one fault.
        PagesPrefetched,
        /// A cache requested pages for a later phase.
        PushRequested,
        /// A cache requested pages for the middle of a phase.
        TimedPushRequested,
        /// A cache forwarded the request of another one.
        OwnerMissed,
        /// A node gave up pages for lack of memory.
        PagesEvicted,
        /// A node passed a copy of a widely read page on to its child.
        CopyRelayed,
        /// A cache returned a copy whose lease had expired.
        CopyReturned,
        /// A node delayed other nodes with a time slice, or delayed an invalidation.
        NodeDelaying,
        /// A thread read an old value from a page whose invalidation was delayed.
        OutdatedRead,
        /// A pin was cancelled before its pages had arrived.
        PinCancelled,
        /// A thread that waited on a futex was woken.
        WaiterWoken,
        /// A barrier's manager made a thread enter the barrier through memory.
        ArrivalRefused,
        /// The threads were gathered at home and distributed again.
        ThreadsGathered,
        /// The threads rolled back to a checkpoint after the loss of a node.
        ThreadsRestored,
    }
}
}
