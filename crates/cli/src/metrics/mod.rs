//! What a page server tells a monitoring system: its numbers in Prometheus' text format, over HTTP, on a
//! thread of its own that asks the server's loop when it is asked itself.

mod http;
mod prometheus;

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use plurix::{Monitor, Status};

use crate::UsageError;
use crate::backup::{BackupStatus, SharedBackupStatus};
use http::{NOT_FOUND, OK, Response, UNAVAILABLE};

/// A page server that takes longer to answer is said to be unavailable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub(crate) struct MetricsOptions {
    /// Serve metrics for Prometheus on http://ADDR/metrics; /healthz tells whether the page server lives,
    /// /readyz whether stations can join.
    #[arg(long = "metrics", value_name = "HOST:PORT")]
    address: Option<String>,
    /// Let other machines read the metrics; they are told to whoever asks.
    #[arg(long, requires = "address")]
    metrics_public: bool,
}

impl MetricsOptions {
    /// Begins to serve, if that is wished; returns where. `server` is there when it has read its heap.
    pub(crate) fn serve(
        &self,
        server: Arc<OnceLock<Monitor>>,
        backups: SharedBackupStatus,
    ) -> anyhow::Result<Option<SocketAddr>> {
        let Some(text) = &self.address else {
            return Ok(None);
        };
        let addresses = text.to_socket_addrs();
        let addresses =
            addresses.map_err(|error| UsageError(format!("--metrics {text}: {error}")))?;
        let addresses: Vec<SocketAddr> = addresses.collect();
        let is_local = addresses.iter().all(|address| address.ip().is_loopback());
        if !is_local && !self.metrics_public {
            let message = format!(
                "other machines can reach {text}, and metrics need no secret: give a loopback address \
                 like 127.0.0.1:9100, or --metrics-public"
            );
            return Err(UsageError(message).into());
        }
        let served = TcpListener::bind(&addresses[..]).and_then(|listener| {
            let bound = listener.local_addr()?;
            http::serve(listener, move |path| {
                handle_request(path, server.get(), &backups)
            })?;
            Ok(Some(bound))
        });
        served.with_context(|| format!("cannot serve metrics on {text}"))
    }
}

/// What is at `path`. Whoever watches a page server must let it read its heap, however long that takes.
fn handle_request(path: &str, server: Option<&Monitor>, backups: &Mutex<BackupStatus>) -> Response {
    let path = path.split('?').next().unwrap_or_default();
    if !["/metrics", "/healthz", "/readyz"].contains(&path) {
        let body = "there are /metrics, /healthz and /readyz\n";
        return (NOT_FOUND, body.to_owned());
    }
    let Some(server) = server else {
        let status = if path == "/healthz" { OK } else { UNAVAILABLE };
        return (status, "alive, not ready: the heap is read\n".to_owned());
    };
    match server.status(STATUS_TIMEOUT) {
        None => (UNAVAILABLE, "the page server does not answer\n".to_owned()),
        Some(status) if path == "/metrics" => {
            let backups = backups.lock().unwrap_or_else(PoisonError::into_inner);
            (OK, prometheus::encode(&status, &backups))
        }
        Some(status) if path == "/readyz" && !has_leader(&status) => {
            let text = "alive, not ready: too few page servers are there for one to lead\n";
            (UNAVAILABLE, text.to_owned())
        }
        Some(_) => (OK, "ok\n".to_owned()),
    }
}

/// Whether there is one page server, or one leads.
fn has_leader(status: &Status) -> bool {
    let servers = &status.servers;
    servers.is_empty() || servers.iter().any(|server| server.role == "leader")
}
