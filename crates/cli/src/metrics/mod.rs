//! The page server's HTTP endpoint for Prometheus metrics and health checks. It runs on its own
//! threads, and queries the server's event loop on each request.

mod http;
mod prometheus;

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use plurix::{Monitor, RaftRole, Status};

use crate::UsageError;
use crate::backup::{BackupStatus, SharedBackupStatus};
use crate::threads::lock;
use http::{NOT_FOUND, OK, Response, UNAVAILABLE};

/// A page server that takes longer than this to return its status is reported as unavailable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub(crate) struct MetricsOptions {
    /// Serve Prometheus metrics at http://ADDR/metrics, a liveness check at /healthz, and a
    /// readiness check at /readyz.
    #[arg(long = "metrics", value_name = "HOST:PORT")]
    address: Option<String>,
    /// Allow --metrics on a non-loopback address. The endpoint has no authentication.
    #[arg(long, requires = "address")]
    metrics_public: bool,
}

impl MetricsOptions {
    /// Starts the endpoint if `--metrics` is set, and returns its address. The caller initializes
    /// `server` after the heap has been loaded.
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
                "--metrics {text} is reachable from other machines and has no authentication; use \
                 a loopback address such as 127.0.0.1:9100, or add --metrics-public"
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

/// Returns the response for `path`. `/healthz` succeeds while the heap is loading, so that a
/// liveness probe does not kill a server during a long recovery.
fn handle_request(path: &str, server: Option<&Monitor>, backups: &Mutex<BackupStatus>) -> Response {
    let path = path.split('?').next().unwrap_or_default();
    if !["/metrics", "/healthz", "/readyz"].contains(&path) {
        let body = "not found; available paths: /metrics, /healthz, /readyz\n";
        return (NOT_FOUND, body.to_owned());
    }
    let Some(server) = server else {
        let status = if path == "/healthz" { OK } else { UNAVAILABLE };
        return (status, "alive, not ready: loading the heap\n".to_owned());
    };
    let (code, text) = match server.status(STATUS_TIMEOUT) {
        None => (UNAVAILABLE, "the page server is not responding\n"),
        Some(status) if path == "/metrics" => {
            return (OK, prometheus::encode(status, lock(backups).clone()));
        }
        Some(status) if path == "/readyz" && !has_leader(&status) => {
            let text = "alive, not ready: no quorum of page servers to elect a leader\n";
            (UNAVAILABLE, text)
        }
        Some(_) => (OK, "ok\n"),
    };
    (code, text.to_owned())
}

/// Returns whether the page server is standalone or the cluster has a leader.
fn has_leader(status: &Status) -> bool {
    let servers = &status.servers;
    servers.is_empty() || servers.iter().any(|server| server.role == RaftRole::Leader)
}
