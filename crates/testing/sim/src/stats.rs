//! Counters and coverage points of a run. They show whether the randomized plans reach the
//! protocol's edge cases.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use crate::named_enum::named;

/// Declares a struct of counters, with an `AddAssign` implementation that sums several runs.
macro_rules! counts {
    ($(#[$meta:meta])* $type:ident { $($(#[$what:meta])+ $field:ident: $kind:ty,)+ }) => {
        $(#[$meta])*
        pub struct $type {
            $($(#[$what])+ pub $field: $kind,)+
        }

        impl AddAssign<&Self> for $type {
            fn add_assign(&mut self, other: &Self) {
                $(self.$field.add(&other.$field);)+
            }
        }
    };
}

counts! {
/// Event and coverage counters of one or more runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
RunStats {
    /// Simulation events processed.
    events: u64,
    /// Transaction attempts started.
    attempts: u64,
    /// Commits that the leader appended to its log.
    commits: u64,
    /// Commits whose acknowledgment reached the program.
    acknowledged: u64,
    /// Transactions that wrote nothing.
    read_only: u64,
    /// Transactions rejected because of a conflict.
    conflicts: u64,
    /// Transactions that programs aborted.
    aborts: u64,
    /// Accesses to a missing page.
    misses: u64,
    /// Transactions aborted because their incarnation ended.
    lost: u64,
    /// Commits whose outcome the station could not determine.
    unknown: u64,
    /// Deliveries of outbox entries, including duplicates.
    delivered: u64,
    /// Collection operations in committed or read-only transactions that were not rolled back.
    operations: u64,
    /// Faults of all kinds.
    faults: u64,
    /// Faults of each kind.
    faults_by_kind: BTreeMap<&'static str, u64>,
    /// Transaction attempts by kind of script.
    scripts: BTreeMap<&'static str, u64>,
    /// Exits and crashes of a page server process.
    leader_exits: u64,
    /// Bytes sent over all connections.
    bytes: u64,
    /// Histories for which the black-box checker found a serial order.
    histories_valid: u64,
    /// Histories for which the black-box checker reached its step limit without a result.
    histories_undecided: u64,
    /// Histories that were not checked because the heap was rolled back.
    histories_rolled_back: u64,
    /// Number of hits per coverage point.
    coverage: BTreeMap<CoveragePoint, u64>,
}
}

trait Count {
    fn add(&mut self, other: &Self);
}

impl Count for u64 {
    fn add(&mut self, other: &Self) {
        *self += other;
    }
}

impl<K: Ord + Copy> Count for BTreeMap<K, u64> {
    fn add(&mut self, other: &Self) {
        for (kind, count) in other {
            *self.entry(*kind).or_default() += count;
        }
    }
}

impl RunStats {
    pub(crate) fn cover(&mut self, point: CoveragePoint) {
        *self.coverage.entry(point).or_default() += 1;
    }

    pub(crate) fn cover_if(&mut self, is_reached: bool, point: CoveragePoint) {
        if is_reached {
            self.cover(point);
        }
    }
}

named! {
/// An edge case of the protocol that some runs should reach. A case that no seed reaches is
/// untested, however many seeds pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CoveragePoint {
    /// The coverage points of a cluster with one page server.
    CLUSTER {
        /// A batch carried whole cache lines because the backlog of deltas had grown too long.
        BacklogCollapsed = "backlog collapsed",
        /// A group of updates did not fit into one batch.
        BatchSplit = "group split over batches",
        /// A batch was delayed because the connection's send window was full.
        WindowFull = "send window full",
        /// A page was served at a snapshot older than its latest version.
        OldPageServed = "old page version served",
        /// A transaction was retried because its snapshot was no longer in the version store.
        SnapshotTooOld = "snapshot too old",
        /// A station reached its cache limit and evicted pages.
        CacheFull = "cache full, pages evicted",
        /// A transaction needed more pages than its station's cache limit.
        CacheExceeded = "transaction larger than cache",
        /// A session was resumed on a new connection.
        SessionResumed = "session resumed",
        /// A commit request was resent.
        CommitRetried = "commit resent",
        /// A commit request was resent after it had been logged, and was acknowledged as committed.
        RetryAnsweredFromOutcomes = "duplicate commit acknowledged",
        /// A station learned that its incarnation was dropped.
        IncarnationUnknown = "incarnation dropped",
        /// A station learned that commits it had seen were lost.
        RolledBack = "station rolled back",
        /// A station was rejected because a live station had the requested ID.
        StationIdTaken = "station ID taken",
        /// A station timed out waiting for the leader.
        LeaderTimedOut = "leader timed out",
        /// A leader found a torn record at the end of its log.
        TornLog = "torn log tail",
        /// A leader started a new generation because commits were lost.
        GenerationRaised = "generation raised",
        /// The heap was rolled back to a checkpoint.
        HeapRolledBack = "heap rolled back",
        /// A station failed and lost commits that no other station had observed, so the other
        /// stations were not affected.
        UnobservedCommitsLost = "unobserved commits lost",
        /// A station failed with commits that other stations had partly observed.
        ObservedCommitsLost = "observed commits lost",
        /// A commit was rejected because the log was full.
        LogFull = "log full, commit rejected",
        /// The log had no space even for a join or leave record.
        NoSpaceForMembership = "no space for membership record",
        /// A station requested that a commit be made durable, and was notified after the log sync.
        DurableOnRequest = "durable on request",
        /// An append or a sync failed, and the leader exited.
        LogFailed = "log failed",
        /// A leader could not start because the disk was full or failing.
        LeaderCannotStart = "leader cannot start",
        /// A checkpoint was taken.
        CheckpointTaken = "checkpoint taken",
        /// A checkpoint failed because the disk was full or returned an error.
        CheckpointFailed = "checkpoint failed",
        /// Disk space was so low that a checkpoint had to complete before the log could grow.
        LogYielded = "log yielded to a checkpoint",
        /// A page server started from a checkpoint.
        CheckpointRestored = "started from a checkpoint",
        /// Pages were relocated from an old checkpoint file into a new one.
        PagesRelocated = "checkpoint pages relocated",
        /// A running page server found a corrupt page in a checkpoint file.
        CheckpointFileDamaged = "damaged checkpoint file found",
    }
    /// The coverage points of replicated page servers.
    SERVERS {
        /// A page server was elected leader.
        Elected = "leader elected",
        /// A page server restarted its core because another server had become leader.
        Deposed = "leader deposed",
        /// A log was truncated because it had diverged from the leader's.
        LogTruncated = "log truncated",
        /// A server was too far behind to catch up from the log, and received a snapshot.
        SnapshotTransferred = "snapshot transferred",
    }
    /// The coverage points that only teams reach.
    TEAM {
        /// A page's home migrated to its sole writer.
        HomeMigrated = "home migrated",
        /// Diffs were sent to a page's home.
        DiffsSent = "diffs sent",
        /// A request for a sequentially consistent page reached a station that was not its owner.
        RequestForwarded = "request forwarded to owner",
        /// Ownership of a sequentially consistent page was transferred.
        OwnerChanged = "ownership transferred",
        /// A cached copy of a sequentially consistent page was invalidated.
        CopyInvalidated = "copy invalidated",
        /// A remote request was deferred because a local worker had just faulted the page in.
        RequestDeferred = "page request deferred",
        /// A single write spanned two pages that other stations were also requesting.
        PairStored = "write spanned two pages",
        /// A lock was revoked because another station requested it.
        LockRevoked = "lock revoked",
        /// A lock grant carried write notices.
        GrantWithWriteNotices = "grant with write notices",
        /// A station's hold window ended, and the locks that it had used were transferred together.
        HoldWindowEnded = "hold window ended",
        /// A worker read data that was written outside a lock, after learning of the write under a
        /// lock.
        UnlockedWriteObserved = "unlocked write observed",
        /// A worker resumed because a flag was set.
        FlagSeen = "flag seen",
        /// A station that had left a barrier requested a page from a station that had not.
        FetchBeforeRelease = "fetch before barrier release",
        /// A station subscribed to update pushes for a page.
        PageSubscribed = "page subscribed to",
        /// An update push arrived before its reader had left the barrier.
        PushBeforeRelease = "push before barrier release",
        /// A team re-formed after a station failed.
        TeamReformed = "team re-formed",
        /// The workers of a surviving station kept their state during recovery.
        WorkersNotRolledBack = "workers not rolled back",
        /// A worker's write was replayed from the message log.
        WriteReplayed = "write replayed",
        /// A lock was acquired in the logged order during replay.
        LockOrderReplayed = "lock order replayed",
        /// A team resumed from a checkpoint.
        TeamCheckpointRestored = "team checkpoint restored",
        /// A team checkpoint was committed.
        TeamCheckpointTaken = "team checkpoint taken",
        /// A shard of a team checkpoint was rejected.
        ShardRejected = "checkpoint shard rejected",
        /// A station's copy-on-write buffer was full.
        CheckpointBufferFull = "copy-on-write buffer full",
        /// A team checkpoint was abandoned, because its stalled upload blocked the workers.
        UploadStalled = "checkpoint upload stalled",
        /// Pages of a team checkpoint were loaded.
        TeamCheckpointPagesLoaded = "team checkpoint pages loaded",
        /// A station retained unchanged pages for local recovery.
        PagesRetained = "unchanged pages retained",
        /// A shard store was ordered to delete a shard.
        ShardDeleted = "shard deleted",
        /// The leader asked the stations to rewrite the live pages of old shards.
        ShardCompacted = "shard compacted",
        /// A shard was copied from one store to another.
        ShardCopied = "shard re-replicated",
        /// The copy of a shard from another store failed.
        ShardCopyFailed = "shard copy failed",
        /// A shard store found a corrupt shard.
        ShardCorrupt = "corrupt shard found",
        /// A station's upload to a shard store, or its read from one, failed.
        StoreFailed = "shard store failed",
        /// A host of shard stores was lost with its disks.
        StoreHostLost = "store host lost",
        /// A team's latest checkpoint lost a shard and was replaced with the previous one.
        CheckpointFellBack = "previous checkpoint restored",
        /// A team could not resume, because faults had destroyed all copies of a shard.
        CheckpointLost = "team checkpoint lost",
        /// A shard store had snooped all pages that a station referenced in its shard.
        PagesSnooped = "checkpoint pages snooped",
        /// A page that was sent as a datagram had to be retransmitted.
        DatagramLost = "datagram retransmitted",
        /// A data race was reported.
        RaceDetected = "data race detected",
        /// A station left its team because the cluster had removed a peer.
        PeerDeclaredFailed = "peer declared failed",
        /// A station found that the cluster had removed it.
        StationFenced = "station fenced",
        /// A station abandoned a silent link to a reachable peer.
        LinkStalled = "link stalled",
        /// A station left the cluster because it could not reach a peer.
        StationExcluded = "station excluded",
        /// A checkpoint client closed a connection that was silent or led to a former leader.
        CheckpointConnectionReplaced = "checkpoint connection replaced",
        /// The page server refused a checkpoint request of a removed station.
        RemovedStationRefused = "removed station refused",
    }
    /// The coverage points of distributed threads.
    THREADS {
        /// A cache requested several pages for one fault.
        PagesPrefetched = "pages prefetched",
        /// A cache requested pages for a later phase.
        PushRequested = "push requested",
        /// A cache forwarded the request of another one.
        OwnerMissed = "probable owner missed",
        /// A node gave up pages for lack of memory.
        PagesEvicted = "pages evicted",
        /// A node passed a copy of a widely read page on to its child.
        CopyRelayed = "copy relayed",
        /// A cache requested write access for a read fault.
        MigratoryPredicted = "migratory page predicted",
        /// A node delayed other nodes with a time slice, or delayed an invalidation.
        NodeDelaying = "node delaying",
        /// A thread read an old value from a page whose invalidation was delayed.
        OutdatedRead = "outdated page read",
        /// A pin was cancelled before its pages had arrived.
        PinCancelled = "pin cancelled",
        /// A thread that waited on a futex was woken.
        WaiterWoken = "futex waiter woken",
        /// A barrier's manager made a thread enter the barrier through memory.
        ArrivalRefused = "barrier arrival refused",
        /// The threads were gathered at home and distributed again.
        ThreadsGathered = "threads gathered",
        /// The threads rolled back to a checkpoint after the loss of a node.
        ThreadsRestored = "threads rolled back",
    }
}
}
