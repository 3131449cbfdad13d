//! Joining a page server that may be away for a while, and telling a lost session from a lost cause.

use std::time::{Duration, Instant};

use plurix::error::SessionRejection;
use plurix::net::{Address, ConnectError};
use plurix::{Error, ErrorKind, Options, Station};

/// The pause between two attempts to join.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Joins; a page server that is away is waited for, up to the options' patience. `on_wait` hears
/// once why there is a wait.
pub(crate) fn join(
    address: &Address,
    options: &Options,
    on_wait: impl FnMut(&Error),
) -> Result<Station, Error> {
    join_retrying(address, options, is_unavailable, on_wait)
}

/// Joins a cluster that is expected to be running. A wrong address fails immediately, but an
/// election is waited for, up to the options' patience.
pub(crate) fn join_running(address: &Address, options: &Options) -> Result<Station, Error> {
    let is_electing = |error: &Error| {
        matches!(
            error.kind(),
            ErrorKind::Connect(ConnectError::NotLeader { .. })
        )
    };
    join_retrying(address, options, is_electing, report_wait)
}

/// Tells the user why a client is waiting.
pub(crate) fn report_wait(error: &Error) {
    crate::output::eprint_line(format_args!("waiting for the page server: {error}"));
}

fn join_retrying(
    address: &Address,
    options: &Options,
    is_temporary: impl Fn(&Error) -> bool,
    mut on_wait: impl FnMut(&Error),
) -> Result<Station, Error> {
    let begin = Instant::now();
    let mut has_reported = false;
    let mut options = options.clone();
    // This loop does the waiting, so that it can report the reason.
    options.join_timeout = Duration::ZERO;
    loop {
        match Station::join(address, options.clone()) {
            Err(error) if is_temporary(&error) && begin.elapsed() < options.connect_timeout => {
                if !std::mem::replace(&mut has_reported, true) {
                    on_wait(&error);
                }
                std::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
}

/// Whether there is no page server now, though there may be one later.
pub(crate) fn is_unavailable(error: &Error) -> bool {
    match error.kind() {
        ErrorKind::Connect(error) => error.is_transient(),
        ErrorKind::Refused(rejection) => matches!(rejection, SessionRejection::ShuttingDown),
        _ => false,
    }
}

/// Whether the cluster has a leader that this machine cannot reach.
pub(crate) fn is_leader_unreachable(error: &Error) -> bool {
    let cause = match error.kind() {
        ErrorKind::Connect(cause) => Some(cause),
        ErrorKind::ServerUnreachable {
            last_error: last, ..
        } => last.downcast_ref(),
        _ => None,
    };
    matches!(cause, Some(ConnectError::NotLeader { leader, .. }) if leader.is_some())
}

/// Whether only this life of the station is over: a new one can go on with the work.
pub(crate) fn is_lost_session(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::OutcomeUnknown
            | ErrorKind::NotRun
            | ErrorKind::RolledBack { .. }
            | ErrorKind::Refused(SessionRejection::UnknownIncarnation)
    )
}

/// Whether the page server has ended in order.
pub(crate) fn is_shutdown(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Refused(SessionRejection::ShuttingDown)
    )
}
