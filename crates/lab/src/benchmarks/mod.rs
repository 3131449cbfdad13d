//! The benchmarks, one file each, in the order in which issue and documentation list them.

mod access;
mod bank_workload;
mod checkpoint;
mod collections;
mod commit;
mod counters;
mod durable;
pub(crate) mod heap_layout;
mod latency_breakdown;
mod miss;
mod ordered_collections;
mod page_fault;
mod postgres;
mod raytrace;
pub(crate) mod recovery;
mod replication;
mod scan;
mod sequencer;
mod shm_rings;
mod station_startup;
pub(crate) mod team;
pub(crate) mod team_checkpoint;
pub(crate) mod team_vs_threads;
mod wakeup;
mod wal;

use anyhow::Result;

use crate::measurement::Measurement;
use crate::timing::Plan;

/// One benchmark; it may give several figures.
#[derive(Debug)]
pub(crate) struct Benchmark {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) run: fn(&Plan) -> Result<Vec<Measurement>>,
}

/// Each benchmark by its name, its function, and what it measures.
macro_rules! benchmarks {
    ($($name:literal $run:path: $description:literal)+) => {
        /// All of them.
        pub(crate) const BENCHMARKS: &[Benchmark] =
            &[$(Benchmark { name: $name, description: $description, run: $run }),+];
    };
}

benchmarks! {
    "access" access::run: "get and get_mut of cached objects, and a transaction that only reads"
    "collections" collections::run: "maps and counters in the heap, and how rarely stations conflict on them"
    "ordered" ordered_collections::run: "vectors, ordered maps and queues in the heap, against the standard library's"
    "commit" commit::run: "an update transaction, against a raw round trip of the same bytes"
    "parts" latency_breakdown::run: "what a commit costs beside the sockets, part by part"
    "miss" miss::run: "a miss on a page, against a raw round trip with a 4 KiB reply"
    "wake" wakeup::run: "from a commit to the next attempt of a transaction that waits for it"
    "scan" scan::run: "a heap read from first to last, here or not, and one of 16 times the cache"
    "rings" shm_rings::run: "a raw round trip through shared memory"
    "fault-bare" page_fault::run: "page faults on a view of shared pages, by each mechanism, without a message"
    "team" team::run: "faults, barriers and locks of two stations of a team, against a raw round trip"
    "programs" team_vs_threads::run: "whole programs of two stations, against two threads of one process"
    "sequencer" sequencer::run: "the leader's state machine alone, on one processor"
    "counters" counters::run: "increments of random counters by two processes, against Redis"
    "durable" durable::run: "durable commits: one station against its disk, 16 against PostgreSQL"
    "start" station_startup::run: "from the start of a station's process to its first commit"
    "replay" wal::run: "writing the log, and reading it again, by the store alone and by the leader"
    "raytrace" raytrace::run: "the ray tracer with two stations, against one"
    "checkpoint-latency" checkpoint::latency::run: "a bank at work while checkpoints are taken, against between them"
    "checkpoint-bytes" checkpoint::write_amplification::run: "what a checkpoint of 5 % of the heap writes, against the changed pages"
    "checkpoint-speed" checkpoint::throughput::run: "a checkpoint of the whole heap, against O_DIRECT and fdatasync"
    "checkpoint-overhead" checkpoint::overhead::run: "raytrace and bank with a checkpoint each second, against without"
    "station-death" recovery::station_crash::run: "from the kill of a station to its successor's first commit"
    "silence" recovery::task_takeover::run: "from the silence or death of a station to its work on another one"
    "boot" recovery::cluster_restart::run: "from a checkpoint to the first commit, and until the whole heap is read"
    "servers" replication::run: "three page servers with one log: commits, and what the loss of the leader costs"
    "failover" recovery::server_crash::run: "from the kill of the page server until stations commit again"
    "lines-overhead" team_checkpoint::overhead::run: "a team's program with a recovery line each second, against without"
    "lines-stop" team_checkpoint::pause_time::run: "how long a team's workers stop at a cut, and their first stores behind it"
    "lines-speed" team_checkpoint::throughput::run: "a recovery line of the whole memory, against a socket and the disk"
    "lines-death" team_checkpoint::recovery::run: "from the kill of a team's station until all compute again"
}
