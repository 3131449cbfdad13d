//! The options for a team's checkpoints that `plurix run` and `plurix cluster submit` share.

use std::time::Duration;

use clap::Args;
use plurix::team::{CheckpointPolicy, Schedule};

use crate::UsageError;
use crate::units::{parse_bytes, parse_duration};

/// The value of `--checkpoint-interval` that derives the interval from the cost of a checkpoint.
pub(crate) const AUTO: &str = "auto";

#[derive(Debug, Args)]
pub(crate) struct TeamCheckpointArgs {
    /// With --checkpoint-interval auto, the share of a team's run time that its checkpoints may
    /// take [default: 3%, or more to keep at most 30 minutes of work at risk].
    #[arg(long, global = true, value_name = "PERCENT", value_parser = parse_permille)]
    checkpoint_overhead: Option<u16>,
    /// Mean time between failures of the whole job. With --checkpoint-interval auto, a team then
    /// uses the interval that minimizes its expected run time (Daly's optimum).
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_mtbf)]
    #[arg(conflicts_with = "checkpoint_overhead")]
    mtbf: Option<Duration>,
    /// Memory per station for copies of pages that are modified before a checkpoint has uploaded
    /// them. While it is full, the program waits for the upload [default: the spare memory].
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_buffer_kib)]
    checkpoint_buffer: Option<u32>,
}

impl TeamCheckpointArgs {
    /// Applies the options to `base`, which is `None` if there are no team checkpoints.
    pub(crate) fn apply(
        &self,
        base: Option<CheckpointPolicy>,
    ) -> Result<Option<CheckpointPolicy>, UsageError> {
        let overhead = self.checkpoint_overhead.map(Schedule::OverheadPermille);
        let schedule = overhead.or(self.mtbf.map(Schedule::Mtbf));
        // The option that an error message names.
        let option = if overhead.is_some() {
            "--checkpoint-overhead"
        } else if self.mtbf.is_some() {
            "--mtbf"
        } else if self.checkpoint_buffer.is_some() {
            "--checkpoint-buffer"
        } else {
            return Ok(base);
        };
        let Some(mut policy) = base else {
            return Err(UsageError(format!(
                "{option} requires a team or an executable, and cannot be combined with --model \
                 transactional or --checkpoint none"
            )));
        };
        if schedule.is_some() && matches!(policy.schedule, Schedule::Every(_)) {
            return Err(UsageError(format!(
                "{option} cannot be combined with a fixed checkpoint interval; remove one of them"
            )));
        }
        if self.checkpoint_buffer.is_some() && policy.is_blocking() {
            return Err(UsageError::new(
                "--checkpoint-buffer cannot be combined with --checkpoint blocking, during which \
                 no page is modified; remove one of them",
            ));
        }
        policy.schedule = schedule.unwrap_or(policy.schedule);
        policy.buffer_kib = self.checkpoint_buffer.unwrap_or(policy.buffer_kib);
        Ok(Some(policy))
    }
}

/// Parses `auto` or a fixed interval.
pub(crate) fn parse_schedule(text: &str) -> Result<Schedule, &'static str> {
    match text {
        AUTO => Ok(Schedule::default()),
        _ => (parse_duration(text).map(Schedule::Every))
            .map_err(|_| "expected auto, or a time such as 500ms or 5min"),
    }
}

/// Parses a percentage, with or without the sign, into thousandths.
fn parse_permille(text: &str) -> Result<u16, &'static str> {
    match text.strip_suffix('%').unwrap_or(text).parse::<f64>() {
        Ok(percent @ 0.1..=50.0) => Ok((percent * 10.0).round() as u16),
        _ => Err("expected a percentage from 0.1% to 50%"),
    }
}

fn parse_mtbf(text: &str) -> Result<Duration, &'static str> {
    let mtbf = parse_duration(text).ok().filter(|it| it.as_secs() > 0);
    mtbf.ok_or("expected a time of at least 1s, such as 24h")
}

fn parse_buffer_kib(text: &str) -> Result<u32, &'static str> {
    match parse_bytes(text)? >> 10 {
        kib @ 1024..=0x4000_0000 => Ok(kib as u32),
        _ => Err("expected a size from 1MiB to 1TiB"),
    }
}
