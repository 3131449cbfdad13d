//! The options `--images…` of a page server: copies of its checkpoints on another machine.

use std::ffi::OsString;
use std::mem::replace;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use plurix::CheckpointStatus;
use plurix_backup::{BackupAgent, BackupEvent, BackupOptions, Location};

use crate::checkpoint::describe_checkpoint;
use crate::member_events::{MemberEvent, Reporter};
use crate::units::parse_duration;

/// What became of the copies, for whoever watches.
#[derive(Debug, Default)]
pub(crate) struct BackupStatus {
    /// The newest backup of this timeline that was complete when the location was last listed.
    pub(crate) newest: Option<CheckpointStatus>,
    pub(crate) is_failing: bool,
    /// Number of objects that were uploaded again.
    pub(crate) repaired: u64,
    /// Number of retained backups that cannot be repaired.
    pub(crate) incomplete: u64,
    pub(crate) has_announced: bool,
}

impl BackupStatus {
    /// Records `notice`, and returns a message if it changes something that the operator should know.
    fn update(&mut self, event: BackupEvent, location: &Location) -> Option<String> {
        match event {
            BackupEvent::Newest(newest) => {
                self.newest = newest.map(|checkpoint| checkpoint.status());
                let first = describe_checkpoint(self.newest.as_ref().filter(|_| !self.has_announced)?);
                self.has_announced = true;
                Some(format!("{first} is copied to {location}; later ones follow"))
            }
            BackupEvent::Repaired(count) => {
                self.repaired += count;
                Some(format!(
                    "warning: {count} backup objects were missing from {location} and were uploaded \
                     again; check what deletes them, such as a lifecycle rule"
                ))
            }
            BackupEvent::Incomplete(count) => (count > replace(&mut self.incomplete, count)).then(|| {
                format!(
                    "warning: {count} older backups in {location} are missing objects that the page \
                     server no longer has, and cannot be restored"
                )
            }),
            BackupEvent::Succeeded => replace(&mut self.is_failing, false)
                .then(|| format!("backups to {location} work again")),
            BackupEvent::Failed(error) => (!replace(&mut self.is_failing, true))
                .then(|| format!("warning: backups are failing and will be retried: {error}")),
        }
    }
}

/// Default for how long a backup location may make no progress.
pub(crate) const DEFAULT_TIMEOUT: &str = "20s";

pub(crate) fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text).map_err(|error| error.to_string())?;
    let valid = Duration::from_millis(1)..=Duration::from_secs(86_400);
    valid
        .contains(&timeout)
        .then_some(timeout)
        .ok_or_else(|| "expected 1ms to 24h".to_owned())
}

pub(crate) type SharedBackupStatus = Arc<Mutex<BackupStatus>>;

#[derive(Debug, Args)]
#[command(next_help_heading = "Copies of checkpoints")]
pub(crate) struct BackupArgs {
    /// Copy checkpoints there, while stations work: s3://BUCKET/PREFIX, file:///PATH, or a path. An object store is
    /// found by AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    #[arg(long, global = true, value_name = "URL")]
    images: Option<Location>,
    /// Look for a new checkpoint to copy so often.
    #[arg(long, global = true, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    images_every: Duration,
    /// Checkpoints that are kept there.
    #[arg(long, global = true, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    images_keep: u32,
    /// Fail a backup attempt if the location makes no progress for this long.
    #[arg(long, global = true, value_name = "TIME", default_value = DEFAULT_TIMEOUT, value_parser = parse_timeout)]
    images_timeout: Duration,
}

impl BackupArgs {
    /// The same options for a page server that a run starts. Each of several has a place of its own for copies.
    pub(crate) fn forwarded_args(&self, server: u32) -> Vec<OsString> {
        let Some(location) = &self.images else {
            return Vec::new();
        };
        let destination = match server {
            0 => location.to_string(),
            server => format!("{location}/server-{server}"),
        };
        let (interval, keep) = (self.images_every.as_millis(), self.images_keep);
        vec![
            format!("--images={destination}").into(),
            format!("--images-every={interval}ms").into(),
            format!("--images-keep={keep}").into(),
            format!("--images-timeout={}ms", self.images_timeout.as_millis()).into(),
        ]
    }

    /// Starts to copy the checkpoints of a page server's directory, if they shall be. What cannot be copied does not
    /// disturb the page server; it is said once.
    pub(crate) fn start(
        &self,
        dir: &Path,
        reporter: &Reporter,
        status: SharedBackupStatus,
    ) -> anyhow::Result<Option<BackupAgent>> {
        let Some(location) = &self.images else {
            return Ok(None);
        };
        let options = BackupOptions {
            dir: dir.to_owned(),
            location: location.clone(),
            interval: self.images_every,
            keep: self.images_keep as usize,
            timeout: self.images_timeout,
        };
        let (reporter, location) = (reporter.clone(), location.clone());
        let on_event = move |event| {
            let mut status = status.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(message) = status.update(event, &location) {
                reporter.report(MemberEvent::notice(format_args!("{message}")));
            }
        };
        Ok(Some(BackupAgent::start(options, on_event)?))
    }
}
