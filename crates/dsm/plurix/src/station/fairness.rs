//! Starvation avoidance. A transaction that conflicts repeatedly requests the priority token from
//! the page server, which lets it commit ahead of other stations.

use std::time::Instant;

use plurix_protocol::Span;
use plurix_protocol::station::State;

use super::Station;
use crate::error::{Error, ErrorKind, Result};

/// The conflict history of one transaction.
#[derive(Debug, Default)]
pub(super) struct Fairness {
    conflicts: u32,
    /// Start of the current attempt. Only measured after the first conflict.
    attempt_start: Option<Instant>,
    /// Duration of the last attempt, including its commit.
    last_duration: Span,
    has_token: bool,
    /// Number of attempts that conflicted despite the token.
    conflicts_with_token: u32,
}

impl Station {
    /// Whether the next attempt should run with the priority token.
    pub(super) fn needs_token(&self, fairness: &Fairness) -> bool {
        fairness.conflicts > 0
            && fairness.conflicts >= self.shared.driver().options.token_after_conflicts
    }

    /// Acquires the priority token if the transaction has conflicted often enough.
    pub(super) fn before_attempt(&mut self, fairness: &mut Fairness) -> Result<()> {
        if fairness.conflicts == 0 {
            return Ok(());
        }
        if self.needs_token(fairness) {
            self.acquire_token(fairness.last_duration)?;
        }
        let driver = self.shared.driver();
        fairness.has_token = driver.machine.has_token();
        fairness.attempt_start = Some(driver.platform.now());
        Ok(())
    }

    fn acquire_token(&mut self, attempt: Span) -> Result<()> {
        let mut driver = self.shared.driver();
        loop {
            driver.wait(None, |machine| matches!(machine.state(), State::Active))?;
            driver.machine.request_token(attempt);
            let waited = driver.wait(None, |machine| {
                machine.has_token() || !matches!(machine.state(), State::Active)
            });
            if waited.is_err() {
                // Release the token, so that other stations do not wait for this station, which is
                // giving up.
                driver.machine.return_token();
                driver.send_pending();
            }
            waited?;
            // If the connection was lost, so was the request, and it must be sent again.
            if driver.machine.has_token() {
                return Ok(());
            }
        }
    }

    /// Releases an unused priority token and counts conflicts. Fails if the transaction has
    /// conflicted too often despite the token.
    pub(super) fn after_attempt(
        &mut self,
        fairness: &mut Fairness,
        is_conflict: bool,
    ) -> Result<()> {
        if fairness.attempt_start.is_none() && !is_conflict {
            return Ok(());
        }
        let mut driver = self.shared.driver();
        if let Some(attempt_start) = fairness.attempt_start.take() {
            let took = driver.platform.now() - attempt_start;
            fairness.last_duration = Span(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        }
        if driver.machine.has_token() {
            driver.machine.return_token();
            driver.send_pending();
        }
        if !is_conflict {
            return Ok(());
        }
        fairness.conflicts += 1;
        if std::mem::take(&mut fairness.has_token) {
            fairness.conflicts_with_token += 1;
            let tries = fairness.conflicts_with_token;
            if tries >= driver.options.token_tries {
                return Err(Error::from(ErrorKind::TooLong {
                    milliseconds: fairness.last_duration.as_millis(),
                    tries,
                }));
            }
        }
        Ok(())
    }
}
