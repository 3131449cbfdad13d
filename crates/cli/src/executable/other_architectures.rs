//! Replaces `unmodified.rs` on architectures that cannot run unmodified executables.

use std::path::{Path, PathBuf};

use plurix::{Station, Transaction};
use plurix_jobs::app::AppError;
use plurix_jobs::unmodified::DirectStreams;
use plurix_jobs::{State, Submission};

use super::{Attachment, StartOptions};

const UNSUPPORTED: &str = "unmodified executables run only on x86-64";

#[derive(Debug)]
pub(crate) enum Unmodified {}

impl Unmodified {
    pub(super) fn prepare(
        _: &mut Submission,
        _: Option<&[u8]>,
        _: Attachment,
        _: &StartOptions,
    ) -> Result<Self, AppError> {
        Err(AppError::Input(UNSUPPORTED.to_owned()))
    }

    pub(super) fn input_file(&self) -> Option<&(PathBuf, u64)> {
        match *self {}
    }

    pub(crate) fn on_create(&self, _: &mut Transaction<'_>, _: u64) -> plurix::Result<()> {
        match *self {}
    }

    pub(super) fn resume(&mut self, _: &mut Station, _: u64, _: &Path) -> Result<(), AppError> {
        match *self {}
    }

    pub(super) fn attach_output(
        &self,
        _: &mut Station,
        _: u64,
        _: State,
    ) -> Result<DirectStreams, AppError> {
        match *self {}
    }

    pub(super) fn forward(&mut self, _: &mut Station, _: u64, _: State) -> Result<(), AppError> {
        match *self {}
    }

    pub(crate) fn upload_all(&mut self, _: &mut Station, _: u64) -> anyhow::Result<()> {
        match *self {}
    }
}

pub(crate) fn run_companion() -> ! {
    crate::output::eprint_line(UNSUPPORTED);
    std::process::exit(plurix_jobs::EXIT_EXCLUDED)
}

pub(crate) fn clean_up(_: &mut Station, _: u64) -> Result<(), AppError> {
    Ok(())
}
