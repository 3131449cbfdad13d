//! Oracle: an invalid message is rejected with a typed error, and a valid message is never
//! rejected.
//!
//! Source: ARCHITECTURE.md, invariant 5: malformed bytes from a peer produce a typed error.

use std::fmt::{Arguments, Display};

use plurix_protocol::team::Error;
use plurix_wire::Rank;
use plurix_wire::message::peer::ToPeer;

use crate::oracle::{Result, Violation, require};

pub(crate) const ORACLE: &str = "rejections";

/// Converts an error from a valid operation into a violation that is prefixed with `context`.
pub(crate) fn expect_accepted<T>(result: Result<T, impl Display>, context: Arguments) -> Result<T> {
    result.map_err(|error| Violation::new(ORACLE, format_args!("{context}: {error}")))
}

/// Checks that an invalid message was rejected as a protocol violation by `from`.
pub(crate) fn expect_rejected(from: Rank, what: &ToPeer, result: &Result<(), Error>) -> Result<()> {
    let is_rejected = matches!(result, Err(Error::Violation(sender, _)) if *sender == from);
    require!(
        is_rejected,
        "an invalid message from {from} ({what:?}) was not rejected: {result:?}"
    );
    Ok(())
}
