//! The page server's `--backup-*` options, which upload its checkpoints to a backup location.

use std::ffi::OsString;
use std::mem::replace;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::Args;
use plurix::{CheckpointStatus, PageServer};
use plurix_backup::{BackupAgent, BackupEvent, BackupOptions, Location};

use crate::checkpoint_format::describe_checkpoint;
use crate::reporter::Reporter;
use crate::reporter::events::MemberEvent;
use crate::threads::lock;
use crate::units::parse_duration;

/// State of the backups, for metrics and operator warnings.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackupStatus {
    /// The newest backup of this heap's current timeline (its history since the last restore) that
    /// had all its objects when the backup location was last listed.
    pub(crate) newest: Option<CheckpointStatus>,
    pub(crate) is_failing: bool,
    /// Number of objects that were uploaded again to repair a retained backup.
    pub(crate) repaired: u64,
    /// Number of retained backups that cannot be repaired.
    pub(crate) incomplete: u64,
    /// Set once the first backup has been reported to the operator.
    pub(crate) has_announced: bool,
}

impl BackupStatus {
    /// Records `event`, and returns a message if it changes something that the operator should
    /// know.
    fn update(&mut self, event: BackupEvent, location: &Location) -> Option<String> {
        match event {
            BackupEvent::Newest(newest) => {
                self.newest = newest.map(|checkpoint| checkpoint.status());
                if self.has_announced {
                    return None;
                }
                let first = describe_checkpoint(self.newest.as_ref()?);
                self.has_announced = true;
                Some(format!(
                    "backed up {first} to {location}; later backups are not logged"
                ))
            }
            BackupEvent::Repaired(count) => {
                self.repaired += count;
                Some(format!(
                    "warning: {count} backup objects were missing from {location} and were \
                     uploaded again; check what deletes them, such as a lifecycle rule"
                ))
            }
            BackupEvent::Incomplete(count) => {
                let previous = replace(&mut self.incomplete, count);
                if count <= previous {
                    return None;
                }
                Some(format!(
                    "warning: {count} older backups in {location} are missing objects that the \
                     page server no longer has, and cannot be restored"
                ))
            }
            BackupEvent::Succeeded if self.is_failing => {
                self.is_failing = false;
                Some(format!("backups to {location} work again"))
            }
            BackupEvent::Failed(error) if !self.is_failing => {
                self.is_failing = true;
                Some(format!(
                    "warning: backups are failing and will be retried: {error}"
                ))
            }
            BackupEvent::Succeeded | BackupEvent::Failed(_) => None,
        }
    }
}

/// Default for how long a backup location may make no progress.
pub(crate) const DEFAULT_TIMEOUT: &str = "20s";

pub(crate) fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    let is_valid = (Duration::from_millis(1)..=Duration::from_secs(86_400)).contains(&timeout);
    if !is_valid {
        return Err("expected 1ms to 24h".into());
    }
    Ok(timeout)
}

pub(crate) type SharedBackupStatus = Arc<Mutex<BackupStatus>>;

#[derive(Debug, Args)]
#[command(next_help_heading = "Backups")]
pub(crate) struct BackupArgs {
    /// Back up checkpoints in the background to s3://BUCKET/PREFIX, file:///PATH, or a path. S3
    /// access is configured by AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY.
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) backup_to: Option<Location>,
    /// Interval between checks for a new checkpoint to back up.
    #[arg(long, global = true, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    backup_interval: Duration,
    /// Number of backups to retain.
    #[arg(long, global = true, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    backup_keep: u32,
    /// Fail a backup attempt if the location makes no progress for this long.
    #[arg(long, global = true, value_name = "TIME", default_value = DEFAULT_TIMEOUT, value_parser = parse_timeout)]
    backup_timeout: Duration,
}

impl BackupArgs {
    /// Returns the location, and the other options as arguments for a page server.
    pub(crate) fn forwarded(&self) -> Option<(String, Vec<OsString>)> {
        let interval = self.backup_interval.as_millis();
        let keep = self.backup_keep;
        let arguments = vec![
            format!("--backup-interval={interval}ms").into(),
            format!("--backup-keep={keep}").into(),
            format!("--backup-timeout={}ms", self.backup_timeout.as_millis()).into(),
        ];
        Some((self.backup_to.as_ref()?.to_string(), arguments))
    }

    /// Starts backing up the checkpoints of `server` in `dir`, if a location is set. A failing
    /// backup is reported once and does not affect the page server.
    pub(crate) fn start(
        &self,
        server: &PageServer,
        dir: &Path,
        reporter: &Reporter,
        status: SharedBackupStatus,
    ) -> anyhow::Result<Option<BackupAgent>> {
        let Some(location) = &self.backup_to else {
            return Ok(None);
        };
        let options = BackupOptions {
            dir: dir.to_owned(),
            location: location.clone(),
            interval: self.backup_interval,
            keep: self.backup_keep as usize,
            timeout: self.backup_timeout,
        };
        let reporter = reporter.clone();
        let location = location.clone();
        let on_event = move |event| {
            let is_warning = !matches!(event, BackupEvent::Newest(_) | BackupEvent::Succeeded);
            if let Some(message) = lock(&status).update(event, &location) {
                if is_warning {
                    reporter.report(MemberEvent::warning(message));
                } else {
                    reporter.notice(message);
                }
            }
        };
        let agent = BackupAgent::start(options, server.shard_reader(), on_event)?;
        Ok(Some(agent))
    }
}
