//! Oracle: what no honest member says is refused by a typed error; what an honest one says never is.
//!
//! Source: invariant 7 of the design: bad bytes from a peer give a typed error.

use std::fmt::{self, Display};

use plurix_protocol::team::Error;
use plurix_wire::Rank;

use crate::oracle::{Violation, demand};

pub(crate) const ORACLE: &str = "refusals";

/// What comes of something honest must be no error; else `what` tells what was refused.
pub(crate) fn expect_accepted<T, E: Display>(
    result: Result<T, E>,
    context: fmt::Arguments<'_>,
) -> Result<T, Violation> {
    result.map_err(|error| Violation::new(ORACLE, format_args!("{context}: {error}")))
}

/// Somebody said what he must not.
pub(crate) fn expect_rejected(
    from: Rank,
    description: &str,
    result: &Result<(), Error>,
) -> Result<(), Violation> {
    let is_rejected = matches!(result, Err(Error::Violation(sender, _)) if *sender == from);
    demand!(
        is_rejected,
        "{from} said what it must not ({description}), and the answer is {result:?}"
    );
    Ok(())
}
