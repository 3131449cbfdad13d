//! Client commands for jobs: `submit`, `jobs`, `logs` and `cancel`.

mod cancel;
mod listing;
mod logs;
mod submit;

pub(crate) use cancel::{CancelOptions, cancel};
pub(crate) use listing::{EXAMPLES as LIST_EXAMPLES, list_jobs};
pub(crate) use logs::{LogsOptions, logs};
pub(crate) use submit::{SubmitOptions, submit};

use plurix::Station;

use crate::client::args::ConnectArgs;
use crate::client::join::join_running;

/// Joins the cluster as an observer, which can read and submit jobs but runs none.
fn join_observer(args: &ConnectArgs) -> anyhow::Result<Station> {
    Ok(join_running(&args.address, &observer_options(args)?)?)
}

fn observer_options(args: &ConnectArgs) -> anyhow::Result<plurix::Options> {
    let mut options = plurix::Options::default();
    options.observer = true;
    options.credentials = args.credentials()?;
    Ok(options)
}
