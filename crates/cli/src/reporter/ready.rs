//! The line that a member prints when it is ready: text for the user, or JSON for a supervisor.

use std::fmt;
use std::net::SocketAddr;

use plurix::{PageServer, Skipped};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::timeline::{Kind, Track};
use crate::timestamp::Timestamp;
use crate::units::{format_bytes, format_seconds, millis};

/// The ready message of a member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "ready")]
pub(crate) enum Ready {
    PageServer(ServerReady),
    /// A store-only page server has found its cluster, and listens at the advertised address.
    Store {
        cluster: String,
        address: String,
    },
    /// A station has joined the cluster.
    Station {
        station: u32,
        incarnation: u64,
    },
}

/// Ready message of a page server that has recovered its heap and is listening.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ServerReady {
    pub(crate) cluster: String,
    pub(crate) term: u64,
    pub(crate) generation: u32,
    pub(crate) commit: u64,
    /// The checkpoint from which recovery started.
    pub(crate) checkpoint: Option<u32>,
    /// Data that recovery could not use, with the reason for each item.
    pub(crate) skipped: Vec<String>,
    pub(crate) records: u64,
    pub(crate) replay_ms: f64,
    pub(crate) heap_bytes: u64,
    pub(crate) is_heap_reduced: bool,
    pub(crate) addresses: Vec<String>,
    /// Description of the torn write that recovery removed from the end of the log.
    pub(crate) torn: Option<String>,
    /// Whether this page server is the leader. Always set for a standalone server.
    pub(crate) is_leader: bool,
    pub(crate) rolled_back: bool,
    /// Commit number that the heap was rolled back to by `--restore`.
    pub(crate) restored: Option<u64>,
    /// Address of the metrics endpoint.
    pub(crate) metrics: Option<String>,
}

impl Ready {
    /// Records in `track` that the process `pid` became ready at `at`.
    pub(crate) fn record(&self, track: &mut Track, pid: u32, at: Timestamp) {
        let name = match self {
            Self::PageServer(server) => format!("term {}", server.term),
            Self::Store { .. } => "store-only".to_owned(),
            // The chaos report also shows the pid.
            Self::Station { .. } => format!("pid {pid}"),
        };
        let mut attributes = json!(self);
        attributes["pid"] = pid.into();
        if let Self::PageServer(server) = self
            && server.rolled_back
        {
            let name = format!("rolled back to commit {}", server.commit);
            track.mark(Kind::Rollback, &name, at, attributes.clone());
        }
        track.switch(Kind::Running, &name, at, attributes);
    }
}

impl ServerReady {
    /// Describes a `server` that has just started, and serves its `metrics` at that address.
    pub(crate) fn new(server: &PageServer, metrics: Option<SocketAddr>) -> Self {
        let started = server.startup_info();
        let skipped = started.skipped_checkpoints.iter();
        Self {
            cluster: started.cluster.to_string(),
            term: started.term.0,
            generation: started.generation.0,
            commit: started.commit.0,
            checkpoint: started.checkpoint.as_ref().map(|it| it.id.0),
            skipped: skipped.map(describe_skipped).collect(),
            records: started.replayed_records,
            replay_ms: millis(started.replay_time),
            heap_bytes: started.heap_bytes,
            is_heap_reduced: started.heap_size_reduced,
            addresses: server.addresses().iter().map(ToString::to_string).collect(),
            torn: started.torn_tail.clone(),
            is_leader: server.is_leader(),
            rolled_back: started.rolled_back,
            restored: started.restored.then_some(started.commit.0),
            metrics: metrics.map(|address| address.to_string()),
        }
    }

    /// Describes how the server has recovered its heap.
    pub(crate) fn replay(&self) -> String {
        let origin = self.checkpoint.map(|id| format!("from checkpoint {id}, "));
        let records = self.records;
        let time = format_seconds(self.replay_ms / 1e3);
        format!(
            "{}replayed {records} records in {time}",
            origin.unwrap_or_default()
        )
    }
}

fn describe_skipped(entry: &Skipped) -> String {
    match entry.checkpoint {
        Some(id) => format!("skipped checkpoint {}: {}", id.0, entry.reason),
        None => entry.reason.clone(),
    }
}

impl fmt::Display for Ready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PageServer(server) => server.fmt(f),
            Self::Store { cluster, address } => write!(
                f,
                "store-only page server ready on {address}: cluster {cluster}"
            ),
            Self::Station {
                station,
                incarnation,
            } => {
                write!(f, "station {station} joined as incarnation i{incarnation}")
            }
        }
    }
}

impl fmt::Display for ServerReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = self.addresses.join(" and ");
        let cluster = &self.cluster;
        let replay = self.replay();
        let heap = format_bytes(self.heap_bytes);
        write!(
            f,
            "page server ready on {addresses}: cluster {cluster}, term {}, generation {}, newest \
             commit {}; {replay}; heap of {heap}",
            self.term, self.generation, self.commit
        )?;
        if !self.is_leader {
            f.write_str("; running as a follower")?;
        }
        if self.is_heap_reduced {
            f.write_str(" (reduced from the default 1 TiB by an address space limit)")?;
        }
        for entry in &self.skipped {
            write!(f, "; {entry}")?;
        }
        if let Some(torn) = &self.torn {
            write!(f, "; truncated an incomplete write: {torn}")?;
        }
        if let Some(commit) = self.restored {
            write!(
                f,
                "; rolled back to commit {commit}, so all stations must rejoin"
            )?;
        } else if self.rolled_back {
            f.write_str("; acknowledged commits may be lost, so all stations must rejoin")?;
        }
        Ok(())
    }
}
