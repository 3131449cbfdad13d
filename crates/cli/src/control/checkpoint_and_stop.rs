//! `plurix checkpoint` and `plurix stop`, which send a request to the job's run and await the
//! result.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};

use super::QueryArgs;
use super::status::{Summary, describe_state};
use crate::control_directory::record::{Method, Record, State, describe_transfer, unix_ms};
use crate::control_directory::{Directory, POLL_PERIOD, REQUESTS, request};
use crate::quoting::quote;
use crate::units::format_span;
use crate::{Exit, output};

/// Interval between two reports of a long checkpoint.
const REPORT_PERIOD: Duration = Duration::from_secs(5);
/// Number of ids from which concurrent checkpoint requests choose at random.
const IDS_PER_MS: u64 = 4096;

/// Sends `request` to the run that wrote `first`. Returns the first record for which `is_answered`
/// holds, or in which that run has ended.
fn send(
    directory: &Directory,
    first: &Record,
    request: &str,
    is_answered: impl Fn(&Record) -> bool,
) -> anyhow::Result<Record> {
    let sent = directory.append(REQUESTS, request.as_bytes());
    sent.with_context(|| format!("cannot write to {}", directory.dir.display()))?;
    let mut reported_at = Instant::now();
    loop {
        let record = directory.record()?;
        ensure!(
            record.owner == first.owner,
            "another run has taken over the job; repeat the command"
        );
        if is_answered(&record) || !record.state.is_active() {
            return Ok(record);
        }
        if reported_at.elapsed() >= REPORT_PERIOD {
            reported_at = Instant::now();
            output::eprint_line(match (record.transfer, record.obstacle) {
                (Some(transfer), _) => describe_transfer(transfer),
                (None, Some(cause)) => format!("waiting for a checkpoint: {cause}"),
                (None, None) => "waiting for a checkpoint".to_owned(),
            });
        }
        std::thread::sleep(POLL_PERIOD);
    }
}

/// Requests a checkpoint, and waits until the job's run has stored it.
pub(super) fn checkpoint(options: &QueryArgs) -> anyhow::Result<Exit> {
    let directory = &options.job;
    let not_running =
        |record: &Record| anyhow!("the job is not running: {}", describe_state(record));
    let record = directory.record()?;
    ensure!(record.state.is_active(), not_running(&record));
    match (record.method, &record.obstacle) {
        (Method::None, _) => bail!("the job was started without checkpoints"),
        (Method::Transactions, _) => bail!("the job saves its work continuously"),
        (Method::Checkpoints, Some(cause)) => bail!("no checkpoint is possible: {cause}"),
        (Method::Checkpoints, None) => {}
    }

    // The ids increase, because the record keeps the highest.
    let id = unix_ms() * IDS_PER_MS + plurix_launcher::random() % IDS_PER_MS;
    let is_answered = |record: &Record| record.answers.contains_key(&id);
    let record = send(directory, &record, &request::checkpoint(id), is_answered)?;
    let answer = record
        .answers
        .get(&id)
        .ok_or_else(|| not_running(&record))?;
    if let Some(error) = answer {
        bail!("there is no new checkpoint: {error}");
    }
    let text = format!("checkpoint {} is stored", record.checkpoints);
    let summary = Summary::new(directory, record);
    output::print_result(options.json, &summary, |_| output::print_line(text))
}

#[derive(Debug, clap::Args)]
pub(crate) struct StopOptions {
    #[command(flatten)]
    job: Directory,
    /// Stop the job even if it cannot take a checkpoint now.
    #[arg(long, short)]
    force: bool,
}

/// Stops the job after a final checkpoint. The command fails if work was lost nevertheless.
pub(super) fn stop(options: &StopOptions) -> anyhow::Result<Exit> {
    let directory = &options.job;
    let dir = quote(options.job.dir.as_os_str());
    let mut record = directory.record()?;
    let was_active = record.state.is_active();
    if was_active {
        if let Some(cause) = &record.obstacle
            && !options.force
        {
            bail!(
                "stopping the job would lose {} of work, because no checkpoint is possible: \
                 {cause}; try again later, or use --force",
                format_span(record.at_risk_ms)
            );
        }
        record = send(directory, &record, request::STOP, |_| false)?;
    }
    ensure!(
        record.state != State::Lost || record.hosts.is_empty(),
        "the job's 'plurix run' does not respond, but the job may still run on its hosts; attach \
         to it with 'plurix resume {dir}', and then stop it"
    );
    ensure!(
        record.state != State::Lost || record.owner.exists() != Some(true),
        "the job does not respond; if it is suspended, continue it with SIGCONT or 'scontrol \
         resume', and then stop it"
    );
    let is_saved = record.at_risk_ms == 0 && !matches!(record.state, State::Lost | State::Failed);
    output::print_line(Summary::new(directory, record).headline());
    let is_ok = is_saved || !was_active;
    Ok(if is_ok { Exit::Done } else { Exit::Failed })
}
