//! Joins a cluster with retries, and classifies connection errors as transient or permanent.

use std::time::{Duration, Instant};

use plurix::error::SessionRejection;
use plurix::net::{Address, ConnectError};
use plurix::{Error, ErrorKind, Options, Station};

use crate::pacer::backoff;

/// Minimum delay between two join attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Joins the cluster. Retries until the connect timeout in `options` while the page server is
/// unavailable, and calls `on_wait` with the first such error.
pub fn join(
    address: &Address,
    options: &Options,
    on_wait: impl FnMut(&Error),
) -> Result<Station, Error> {
    join_retrying(address, options, is_unavailable, on_wait)
}

/// Joins a cluster that is expected to be running. A wrong address fails immediately. During a
/// leader election, retries until the connect timeout in `options`.
pub fn join_running(
    address: &Address,
    options: &Options,
    on_wait: impl FnMut(&Error),
) -> Result<Station, Error> {
    let is_electing = |error: &Error| match error.kind() {
        ErrorKind::Connect(cause) => matches!(cause, ConnectError::NotLeader { .. }),
        _ => false,
    };
    join_retrying(address, options, is_electing, on_wait)
}

/// Joins the cluster, and retries after each error that `is_temporary`, until the connect timeout.
/// Calls `on_wait` with the first such error, so that the caller can report why it is waiting.
fn join_retrying(
    address: &Address,
    options: &Options,
    is_temporary: impl Fn(&Error) -> bool,
    mut on_wait: impl FnMut(&Error),
) -> Result<Station, Error> {
    let begin = Instant::now();
    let mut has_reported = false;
    let mut options = options.clone();
    // `join_timeout` limits the retries within `Station::join`. Zero makes it a single attempt, so
    // that this loop sees each error.
    options.join_timeout = Duration::ZERO;
    loop {
        match Station::join(address, options.clone()) {
            Err(error) if is_temporary(&error) && begin.elapsed() < options.connect_timeout => {
                if !has_reported {
                    has_reported = true;
                    on_wait(&error);
                }
                // The pause grows with the time since `begin`.
                std::thread::sleep(backoff(begin).max(RETRY_DELAY));
            }
            result => return result,
        }
    }
}

/// Returns whether the page server is unavailable now but may be available later.
pub fn is_unavailable(error: &Error) -> bool {
    match error.kind() {
        ErrorKind::Connect(error) => error.is_transient(),
        ErrorKind::Refused(rejection) => matches!(rejection, SessionRejection::ShuttingDown),
        _ => false,
    }
}

/// Whether the cluster has a leader that this machine cannot reach.
pub fn is_leader_unreachable(error: &Error) -> bool {
    let cause = match error.kind() {
        ErrorKind::Connect(cause) => Some(cause),
        ErrorKind::ServerUnreachable { last_error, .. } => last_error.downcast_ref(),
        _ => None,
    };
    matches!(cause, Some(ConnectError::NotLeader { leader, .. }) if leader.is_some())
}

/// Returns whether `error` ended only the station's current session, so that the station can rejoin
/// the cluster and continue.
pub fn is_lost_session(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::OutcomeUnknown
            | ErrorKind::NotRun
            | ErrorKind::RolledBack { .. }
            | ErrorKind::Refused(SessionRejection::UnknownIncarnation)
    )
}

/// Returns whether the page server has shut down gracefully.
pub fn is_shutdown(error: &Error) -> bool {
    let kind = error.kind();
    matches!(kind, ErrorKind::Refused(SessionRejection::ShuttingDown))
}
