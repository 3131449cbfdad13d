//! Joins a cluster, and reports if that has to wait.

use plurix::net::Address;
use plurix::{Error, Options, Station};
pub(crate) use plurix_launcher::cluster::observer_options;
pub(crate) use plurix_launcher::join::{is_lost_session, is_shutdown, is_unavailable, join};

/// Joins a cluster that is expected to be running. A wrong address fails immediately.
pub(crate) fn join_running(address: &Address, options: &Options) -> Result<Station, Error> {
    plurix_launcher::join::join_running(address, options, report_wait)
}

pub(crate) fn report_wait(error: &Error) {
    crate::output::eprint_line(format_args!("waiting for the page server: {error}"));
}
