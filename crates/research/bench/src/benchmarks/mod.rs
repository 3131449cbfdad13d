//! Registry of all benchmarks, in the order in which the documentation lists them.

mod access;
mod applications;
mod bank_workload;
mod checkpoint;
mod collections;
pub(crate) mod counters;
mod durable;
mod executables;
pub(crate) mod heap_layout;
pub(crate) mod latency;
mod postgres;
mod programs;
pub(crate) mod recovery;
mod replication;
mod scan;
mod sequencer;
pub(crate) mod team;
pub(crate) mod team_checkpoint;
pub(crate) mod team_vs_threads;
mod wal;

use anyhow::{Result, ensure};

use crate::measurement::Measurement;
use crate::timing::Plan;

/// A benchmark, which produces one or more measurements.
#[derive(Debug)]
pub(crate) struct Benchmark {
    /// The heading under which the results are listed.
    pub(crate) area: &'static str,
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) run: fn(&Plan) -> Result<Vec<Measurement>>,
}

impl Benchmark {
    /// Returns whether the benchmark takes so long that it runs only if it is named.
    pub(crate) fn is_long(&self) -> bool {
        self.name.starts_with("team-checkpoint-slowdown")
            || self.name.starts_with("executable-scaling")
            || self.name.starts_with("application-")
            || self.name.starts_with("dmtcp-")
            || matches!(
                self.name,
                "executable-speed"
                    | "executable-writes"
                    | "executable-jobs"
                    | "executable-resume"
                    | "executable-host-loss"
            )
    }
}

/// Returns the benchmarks called `names`, or all but the long ones if `names` is empty. A name that
/// no benchmark has selects those that continue it with a hyphen, as `dmtcp` does.
pub(crate) fn select_benchmarks(names: &[String]) -> Result<Vec<&'static Benchmark>> {
    if names.is_empty() {
        return Ok(BENCHMARKS.iter().filter(|it| !it.is_long()).collect());
    }
    let mut selected = Vec::new();
    for name in names {
        let mut found = Vec::from_iter(BENCHMARKS.iter().filter(|it| it.name == name));
        if found.is_empty() {
            let group = format!("{name}-");
            found.extend(BENCHMARKS.iter().filter(|it| it.name.starts_with(&group)));
        }
        ensure!(
            !found.is_empty(),
            "unknown benchmark '{name}': see `plurix-bench list`"
        );
        selected.append(&mut found);
    }
    Ok(selected)
}

/// Defines [`BENCHMARKS`] from areas with entries of the form `"name" function: "description"`.
macro_rules! benchmarks {
    ($($area:literal { $($name:literal $run:path: $description:literal)+ })+) => {
        /// All benchmarks.
        pub(crate) const BENCHMARKS: &[Benchmark] = &[$($(
            Benchmark { area: $area, name: $name, description: $description, run: $run },
        )+)+];
    };
}

benchmarks! {
    "Transactions" {
        "access" access::run: "get and get_mut of cached objects, and read-only transactions"
        "commit" latency::commit: "commit latency vs. a raw round trip of the same size"
        "page-miss" latency::miss: "page miss latency vs. a raw round trip with a 4 KiB reply"
        "sequencer" sequencer::run: "commit throughput of the leader's state machine on one CPU"
        "counters" counters::run: "random counter increments by two processes vs. Redis"
        "durable-commit" durable::run:
            "durable commits: one station vs. the raw disk, 16 vs. PostgreSQL"
        "scan" scan::run: "sequential reads of cached and uncached pages"
        "raytrace" programs::raytrace: "ray tracer speedup on two stations"
        "transactional-jacobi" programs::jacobi: "Jacobi with transactions vs. weak consistency"
    }
    "Collections" {
        "hash-map" collections::run: "heap hash maps and their conflict rate"
    }
    "Teams" {
        "borrow-slice" access::borrow_slice: "borrowing a slice of a region vs. locking a mutex"
        "team-operations" team::run:
            "page faults, barriers and locks between two stations vs. a raw round trip"
        "team-programs" team_vs_threads::run: "whole programs on two stations vs. two threads"
    }
    "Write-ahead log and heap checkpoints" {
        "wal" wal::run: "WAL replay by the store and by the leader"
        "checkpoint-latency" checkpoint::latency::run:
            "transaction latency during vs. between checkpoints"
        "checkpoint-write-amplification" checkpoint::write_amplification::run:
            "write amplification of a checkpoint of 5% of the heap"
        "checkpoint-throughput" checkpoint::throughput::run:
            "full checkpoint throughput vs. O_DIRECT writes"
        "checkpoint-overhead" programs::checkpoint_overhead:
            "slowdown of raytrace and bank with one checkpoint per second"
    }
    "Team checkpoints" {
        "team-checkpoint-slowdown-small" team_checkpoint::cost::slowdown_small:
            "slowdown with default settings at 256 MiB (about a minute; runs only if named)"
        "team-checkpoint-slowdown-large" team_checkpoint::cost::slowdown_large:
            "slowdown with default settings at 2 GiB (5 to 10 minutes; runs only if named)"
        "team-checkpoint-cost" team_checkpoint::cost::default_buffer:
            "added run time and time until a checkpoint is safe vs. O_DIRECT writes"
        "team-checkpoint-memory" team_checkpoint::cost::memory:
            "peak memory of all processes vs. the team's data"
        "team-checkpoint-hosts" team_checkpoint::hosts::run:
            "checkpoint time on four hosts with slow links vs. one central page server"
        "team-checkpoint-every-barrier" team_checkpoint::cost::every_barrier:
            "added run time with a checkpoint of 1% of the pages at every barrier"
    }
    "Unmodified executables" {
        "executable-speed" executables::speed:
            "run time with default checkpoints vs. a native run (6 minutes; runs only if named)"
        "executable-startup" executables::startup: "added start-up and exit time"
        "executable-checkpoints" executables::checkpoints: "longest pause and peak memory with 1 GiB"
        "executable-large" executables::large::run: "pause, time to stop and disk space with 4 GiB"
        "executable-jobs" executables::writes::run_jobs:
            "a build, pipelines and short threads, against native runs (runs only if named)"
        "executable-writes" executables::writes::run:
            "tools that write files and streams (needs Python; runs only if named)"
        "executable-recovery" executables::recovery: "time from a kill until the program computes again"
        "executable-host-loss" executables::host_loss::run:
            "time from a silent host loss until 2 GiB compute again (runs only if named)"
        "executable-sharing" executables::trees::sharing: "checkpoint size and memory of forked readers"
        "executable-tree-pause" executables::trees::pause: "longest pause with 32 processes"
        "executable-threads" executables::threads::run: "OpenMP operations across two stations"
        "executable-resume" executables::resume::incremental:
            "resume of 4 GiB from 50 checkpoints vs. O_DIRECT reads (runs only if named)"
        "executable-scaling-memory" executables::resume::scale_memory:
            "pause, memory and resume with 1 to 16 GiB (runs only if named)"
        "executable-scaling-processes" executables::resume::scale_processes:
            "pause, memory and resume with 10 to 1,000 processes (runs only if named)"
    }
    "Applications on two hosts" {
        "application-xz" applications::catalog::xz:
            "xz -T2 vs. native runs (runs only if named)"
        "application-par2" applications::catalog::par2:
            "par2 create vs. native runs (runs only if named)"
        "application-blastp" applications::catalog::blastp:
            "blastp vs. native runs (runs only if named)"
        "application-hmmsearch" applications::catalog::hmmsearch:
            "hmmsearch vs. native runs (runs only if named)"
        "application-clustal" applications::catalog::clustal:
            "Clustal Omega vs. native runs (runs only if named)"
        "application-bwa" applications::catalog::bwa:
            "bwa mem vs. native runs (runs only if named)"
        "application-numba" applications::catalog::numba:
            "a Numba prange loop vs. native runs (runs only if named)"
        "application-kmeans-32" applications::catalog::kmeans_small:
            "KMeans with 32 dimensions vs. native runs (runs only if named)"
        "application-kmeans-384" applications::catalog::kmeans_large:
            "KMeans with 384 dimensions vs. native runs (runs only if named)"
        "application-gromacs" applications::catalog::gromacs:
            "GROMACS vs. native runs (runs only if named)"
        "application-tealeaf" applications::catalog::tealeaf:
            "TeaLeaf vs. native runs (runs only if named)"
        "application-sparse" applications::catalog::sparse:
            "a sparse iteration vs. native runs (runs only if named)"
    }
    "Comparison with DMTCP" {
        "dmtcp-xz" executables::dmtcp::xz:
            "run time and time to resume of xz (runs only if named)"
        "dmtcp-sparse" executables::dmtcp::sparse:
            "run time and time to resume of a loop over 1% of 1 GiB (runs only if named)"
        "dmtcp-dense" executables::dmtcp::dense:
            "run time and time to resume of a loop over all of 1 GiB (runs only if named)"
        "dmtcp-append" executables::dmtcp::append:
            "run time and time to resume of appends in Python (runs only if named)"
        "dmtcp-sqlite" executables::dmtcp::sqlite:
            "run time and time to resume of SQLite (runs only if named)"
    }
    "Startup and recovery" {
        "station-startup" recovery::station::startup: "time from spawning a station to its first commit"
        "station-crash" recovery::station::crash:
            "time from killing a station to its replacement's first commit"
        "task-takeover" recovery::task_takeover::run:
            "time until a task restarts after its station hangs"
        "team-recovery" team_checkpoint::recovery::run:
            "time from killing a team's station until full speed vs. O_DIRECT reads"
        "server-crash" recovery::server_crash::run:
            "time from killing the page server until stations commit again"
        "cluster-restart" recovery::cluster_restart::run:
            "restart from a checkpoint: time to the first commit, and load rate"
    }
    "Replication" {
        "replication" replication::run:
            "three replicated page servers: commits and leader failover"
    }
}
