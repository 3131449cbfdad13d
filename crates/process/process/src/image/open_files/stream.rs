//! The standard streams that the [`Host`](crate::Host) serves.

use std::os::fd::OwnedFd;

use serde::{Deserialize, Serialize};

use super::{Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result};
use crate::files::FileId;
use crate::tracer::Target;

/// An index into [`Launch::streams`](crate::Launch::streams).
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Stream(usize);

impl Kind for Stream {
    fn matches(file: &OpenFile, process: &Target<'_>) -> Result<bool> {
        Ok(process.streams.contains(&Some(FileId::of(&file.metadata))))
    }

    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let id = Some(FileId::of(&file.metadata));
        let index = process.streams.iter().position(|it| *it == id);
        index.map(Self).map_or_else(|| file.refuse(), Ok)
    }

    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        context.streams[self.0].try_clone().context(RESTORE)
    }
}
