//! Programs that the heap holds, seen from outside: bringing one, listing them, reading what they print, ending one.

mod arguments;
mod cancel;
mod listing;
mod output;
mod submit;

pub(crate) use arguments::sort_out;
pub(crate) use cancel::{CancelOptions, cancel};
pub(crate) use listing::{ProgramsOptions, programs};
pub(crate) use output::{OutputOptions, output};
pub(crate) use submit::{SubmitOptions, submit};

use plurix::Station;

use crate::contact::Contact;
use crate::join::join_running;

/// A station that looks at programs and works on none.
fn observe(contact: &Contact) -> anyhow::Result<Station> {
    Ok(join_running(&contact.address, &observer_options(contact)?)?)
}

fn observer_options(contact: &Contact) -> anyhow::Result<plurix::Options> {
    let mut options = plurix::Options::default();
    options.observer = true;
    options.credentials = contact.credentials()?;
    Ok(options)
}
