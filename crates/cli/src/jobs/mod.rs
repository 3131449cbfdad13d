//! Programs that the heap holds, seen from outside: bringing one, listing them, reading what they print, ending one.

mod arguments;
mod cancel;
mod listing;
mod logs;
mod submit;

pub(crate) use arguments::separate_program_args;
pub(crate) use cancel::{CancelOptions, cancel};
pub(crate) use listing::{JobsOptions, list_jobs};
pub(crate) use logs::{LogsOptions, logs};
pub(crate) use submit::{SubmitOptions, submit};

use plurix::Station;

use crate::connect_args::ConnectArgs;
use crate::join::join_running;

/// A station that looks at programs and works on none.
fn join_observer(args: &ConnectArgs) -> anyhow::Result<Station> {
    Ok(join_running(&args.address, &observer_options(args)?)?)
}

fn observer_options(args: &ConnectArgs) -> anyhow::Result<plurix::Options> {
    let mut options = plurix::Options::default();
    options.observer = true;
    options.credentials = args.credentials()?;
    Ok(options)
}
