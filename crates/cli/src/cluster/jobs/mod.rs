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
use crate::client::join::{join_running, observer_options};

/// Joins the cluster as an observer, which can read and submit jobs but runs none.
fn join_observer(args: &ConnectArgs) -> anyhow::Result<Station> {
    let options = observer_options(args.credentials()?);
    Ok(join_running(&args.address, &options)?)
}
