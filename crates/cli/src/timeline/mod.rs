//! Event timelines for `--timeline`, and their output as HTML, SVG or a Chrome trace.
//!
//! ```text
//!  supervisor, members ──events──► Timeline ──┬─► .html  web page with the SVG and the summary
//!                                  (model)    ├─► .svg   chart
//!                                             └─► .json  trace events, for ui.perfetto.dev
//! ```
//!
//! This module does not depend on processes or sockets. The caller assigns events to lanes.

mod chrome;
mod html;
mod layout;
mod model;
mod svg;

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser, ValueParserFactory};

pub(crate) use model::{Kind, Lane, Timeline, Track};

/// Path and format of a timeline's output file.
#[derive(Debug, Clone)]
pub(crate) struct TimelineFile {
    pub(crate) path: PathBuf,
    render: fn(&Timeline) -> String,
}

impl ValueParserFactory for TimelineFile {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        PathBufValueParser::new().try_map(Self::new).into()
    }
}

impl TimelineFile {
    /// Selects the format by the file extension.
    fn new(path: PathBuf) -> Result<Self, &'static str> {
        let render = match path.extension().and_then(|extension| extension.to_str()) {
            Some("json") => chrome::trace,
            Some("html") => html::page,
            Some("svg") => |timeline: &Timeline| svg::render(timeline, svg::WIDTH),
            _ => return Err("expected the extension .html, .svg, or .json for ui.perfetto.dev"),
        };
        Ok(Self { path, render })
    }

    /// Checks that the file is writable, so that a bad path is reported before the run starts.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let path = self.path.display();
        ensure!(!self.path.is_dir(), "{path} is a directory");
        let created = tempfile::tempfile_in(Path::new(".").join(&self.path).with_file_name(""));
        created
            .map(drop)
            .with_context(|| format!("cannot write {path}"))
    }

    pub(crate) fn write(&self, timeline: &Timeline) -> anyhow::Result<()> {
        crate::output::write_file(&self.path, (self.render)(timeline))
    }
}
