//! What happened in a run, counted: enough to see at a glance whether the edges that the swarm is
//! after were reached at all.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::Serialize;

use crate::named_enum::named;

/// Declares what is counted, and how the counts of several runs are added.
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
/// What happened, counted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
RunStats {
    /// Events of the simulation.
    events: u64,
    /// Transactions begun.
    attempts: u64,
    /// Commits that the leader appended to its log.
    commits: u64,
    /// Commits whose answer reached its program.
    acknowledged: u64,
    /// Transactions that wrote nothing.
    read_only: u64,
    /// Transactions refused for a conflict.
    conflicts: u64,
    /// Transactions refused for want of room in the log.
    log_full: u64,
    /// Transactions that programs aborted.
    aborts: u64,
    /// Accesses to a missing page.
    misses: u64,
    /// Transactions run again because the history did not reach back.
    too_old: u64,
    /// Transactions that ended with their incarnation.
    lost: u64,
    /// Commits that nobody could tell the fate of.
    unknown: u64,
    /// Commits that programs gave up before they were answered.
    abandoned: u64,
    /// Entries of an outbox that were delivered, each time.
    delivered: u64,
    /// Operations on collections that were committed, or only looked, and were not taken back.
    operations: u64,
    /// Faults of all kinds.
    faults: u64,
    /// Faults of each kind.
    faults_by_kind: BTreeMap<&'static str, u64>,
    /// Transactions begun by each kind of script.
    scripts: BTreeMap<&'static str, u64>,
    /// Ends of a leader's process.
    leader_exits: u64,
    /// Crashes of stations.
    crashes: u64,
    /// Stations that ended in order.
    leaves: u64,
    /// Sessions refused because there were as many stations as may be.
    cluster_full: u64,
    /// Flipped bits of the log that a page server noticed.
    bit_flips_detected: u64,
    /// Flipped bits that changed nothing.
    bit_flips_harmless: u64,
    /// What strangers said that the leader refused.
    rogue_requests_rejected: u64,
    /// Bytes sent over all connections.
    bytes: u64,
    /// Histories for which the black-box check found an order.
    histories_valid: u64,
    /// Histories that the black-box check gave up, and which nothing is known of.
    histories_undecided: u64,
    /// Histories that were not judged, because the heap went back.
    histories_rolled_back: u64,
    /// How often each edge was reached.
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
}

named! {
/// An edge of the protocol that a run should reach now and then. One that no seed reaches is not
/// tested, however many seeds pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CoveragePoint {
    /// Those of any cluster.
    CLUSTER {
        /// A batch brought whole lines, because the backlog of deltas had grown too long.
        BacklogCollapsed = "backlog collapsed to lines",
        /// A group did not fit into one batch.
        BatchSplit = "group split over batches",
        /// A batch waited because the connection could take no more.
        WindowFull = "connection full, batch waits",
        /// A page was served as of a snapshot older than its newest bytes.
        OldPageServed = "page served as of the past",
        /// A transaction ran again because the history did not reach back to its snapshot.
        SnapshotTooOld = "snapshot too old, run again",
        /// A station had as many pages as it may have, and gave some up.
        CacheFull = "cache full, pages given up",
        /// A transaction needed more pages than its station may have.
        CacheExceeded = "transaction larger than the cache",
        /// A connection was lost, and the session went on over another one.
        SessionResumed = "session resumed",
        /// A commit was sent a second time.
        CommitRetried = "commit sent again",
        /// A commit was sent a second time when the log had it already, and was answered as committed.
        RetryAnsweredFromOutcomes = "retry answered from outcomes",
        /// A station learned that its incarnation was dropped.
        IncarnationUnknown = "incarnation dropped",
        /// A station learned that commits it had seen were lost.
        RolledBack = "station rolled back",
        /// A station was refused the number of one that is alive.
        StationIdTaken = "number taken",
        /// A station gave up a leader that was silent for too long.
        LeaderTimedOut = "silent leader given up",
        /// A leader found a torn record at the end of its log.
        TornLog = "torn end of the log",
        /// A leader began a generation because commits were lost.
        GenerationRaised = "generation raised",
        /// The heap went back to a checkpoint.
        HeapRolledBack = "heap went back",
        /// A station was lost with commits that nobody else had seen, and nobody else noticed.
        UnobservedCommitsLost = "commits lost with their station",
        /// A station was lost with commits that others had seen a part of.
        ObservedCommitsLost = "commits lost that others had seen",
        /// A commit was refused because the log was full.
        LogFull = "log full, commit refused",
        /// There was not even room for the record of a member's coming or going.
        NoSpaceForMembership = "no room for control records",
        /// A sync in the background was asked for, and told of.
        DurableOnRequest = "durable on request",
        /// An append or a sync failed, and the leader ended.
        LogFailed = "log failed",
        /// A leader could not start because the disk was full or failing.
        LeaderCannotStart = "leader cannot start",
        /// A checkpoint was taken.
        CheckpointTaken = "checkpoint taken",
        /// A checkpoint was not taken, for the disk was full or failed.
        CheckpointFailed = "checkpoint not taken",
        /// The disk was so full that a checkpoint had to come before the log could grow.
        LogYielded = "log yielded to a checkpoint",
        /// A page server started from a checkpoint.
        CheckpointRestored = "started from a checkpoint",
        /// Pages of an old image were carried into a new one.
        PagesRelocated = "pages carried to a new image",
        /// A page of an image turned out to be damaged while the page server ran.
        CheckpointFileDamaged = "damaged image found while running",
    }
    /// Those of several page servers.
    SERVERS {
        /// A page server began to lead.
        Elected = "leader elected",
        /// A page server began anew because another one led.
        Deposed = "leader deposed",
        /// A log was cut, because it went on otherwise than the leader's.
        LogTruncated = "log cut",
        /// A log ended where no other began any more.
        SnapshotTransferred = "heap copied",
        /// A page came from another server than the leader.
        FollowerRead = "page copied",
    }
    /// Those of teams alone.
    TEAM {
        /// A page moved to its sole writer.
        HomeMigrated = "page moved to its writer",
        /// Changes were sent to a page's home.
        DiffsSent = "changes sent home",
        /// A sequential page was asked of a station that did not own it.
        RequestForwarded = "wish passed on to the owner",
        /// A sequential page changed its owner.
        OwnerChanged = "page changed its owner",
        /// A copy of a sequential page had to go.
        CopyInvalidated = "copy dropped for a store",
        /// Somebody had to wait for a page that a worker had just waited for.
        RequestDeferred = "page kept for a moment",
        /// Two pages were stored to at once that others wanted as well.
        PairStored = "two pages stored to at once",
        /// A lock was wanted by somebody else.
        LockRevoked = "lock revoked",
        /// A lock came with pages that others had written.
        GrantWithWriteNotices = "lock came with pages",
        /// The turn of a station was over, and the locks that it had used went on together.
        HoldWindowEnded = "turn passed on",
        /// What was stored without a lock was read by one who had learnt of it under a lock.
        UnlockedWriteObserved = "announcement heeded",
        /// A worker went on because a flag was raised.
        FlagSeen = "flag seen",
        /// A page was asked for by one who had left a barrier, from one who had not.
        FetchBeforeRelease = "page asked for too early",
        /// A page shall be sent anew, unasked, when it is out of date.
        PageSubscribed = "page subscribed to",
        /// It came before its reader had left the barrier.
        PushBeforeRelease = "page sent anew too early",
        /// A team lost a member, and another one began.
        TeamReformed = "team began again",
        /// The workers of a station stayed where they were.
        WorkersNotRolledBack = "workers stayed",
        /// What a worker had stored was taken from its log.
        WriteReplayed = "stored again",
        /// Its history had a lock in the order that was logged.
        LockOrderReplayed = "order followed",
        /// A team went on from a recovery line.
        TeamCheckpointRestored = "team went on from a line",
        /// All parts of a recovery line came together.
        TeamCheckpointTaken = "line taken",
        /// A part of a recovery line was refused.
        ShardRejected = "part of a line refused",
        /// Pages of a recovery line were loaded.
        TeamCheckpointPagesLoaded = "pages of a line loaded",
        /// The page server had heard all pages that a station named pass between stations.
        PagesSnooped = "pages of a line overheard",
        /// A page that went as a datagram had to be sent again.
        DatagramLost = "datagram sent again",
        /// A data race was named.
        RaceDetected = "race named",
        /// A station left its team because the cluster had removed a peer.
        PeerDeclaredFailed = "peer declared failed",
        /// A station found that the cluster had removed it.
        StationFenced = "station fenced",
        /// A station gave up a silent link to a reachable peer.
        LinkStalled = "link stalled",
        /// A station left the cluster because it could not reach a peer.
        StationExcluded = "station excluded",
        /// A checkpoint client closed a connection that was silent or led to a former leader.
        CheckpointConnectionReplaced = "checkpoint connection replaced",
        /// The page server refused a checkpoint request of a removed station.
        RemovedStationRefused = "removed station refused",
    }
}
}
